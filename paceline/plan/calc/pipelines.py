"""Pipeline parallelism."""

from collections.abc import Iterator

from paceline.costs import learning
from paceline.costs import pipeline as costs
from paceline.costs.pipeline import Schedule
from paceline.costs.units import ONE, Count, Ratio, Seconds, Share
from paceline.plan.calc.registry import Line, entry


@entry(
    source="Huang et al. 2019, arXiv 1811.06965", leaves_out="transfers between stages, uneven stages, recomputation"
)
def pipeline(stages: Count, micro_batches: Count, stage_time: Seconds) -> Iterator[Line]:
    """How long micro-batches take through a pipeline of equal stages, and how busy the stages are."""
    s = stages
    m = micro_batches
    yield Line("time", "(m + s − 1) t", f"({m} + {s} − 1) × {stage_time}", costs.time_s(s, m, stage_time))
    yield Line("speedup", "m s / (m + s − 1)", f"{m} × {s} / ({m} + {s} − 1)", costs.speedup(s, m))
    yield Line("utilisation", "m / (m + s − 1)", f"{m} / ({m} + {s} − 1)", costs.utilisation(s, m))


@entry(source="Huang et al. 2019, arXiv 1811.06965, for uneven stages", leaves_out="transfers between stages")
def uneven_pipeline(micro_batches: Count, stage_times: tuple[Seconds, ...]) -> Iterator[Line]:
    """Time of a pipeline with uneven stages, and the gain from balancing them."""
    value = costs.uneven_time(micro_batches, stage_times)
    every = Seconds(sum(stage_times))
    worst = max(stage_times)
    yield Line("time", "Σ t + (m − 1) max t", f"{every} + ({micro_batches} − 1) × {worst}", value)
    even = Seconds(every / len(stage_times))
    balanced = costs.time_s(Count(len(stage_times)), micro_batches, even)
    yield Line("balanced", "(m + s − 1) Σt/s", f"({micro_batches} + {len(stage_times)} − 1) × {even}", balanced)
    one = Seconds(micro_batches * every)
    yield Line("speedup", "m Σt / time", f"{one} / {value}", learning.speedup(one, value))
    busy = costs.uneven_utilisation(micro_batches, stage_times)
    yield Line("utilisation", "m Σt / (s time)", f"{one} / ({len(stage_times)} × {value})", busy)


@entry(
    source="Narayanan et al. 2021, arXiv 2104.04473, section 2.2; Qi et al. 2024, arXiv 2401.10241, table 2",
    leaves_out="transfers between stages, uneven stages",
)
def pipeline_bubble(
    stages: Count,
    micro_batches: Count,
    schedule: Schedule = "1f1b",
    chunks: Count = ONE,
    forward: Seconds = Seconds(1),  # noqa: B008
    backward: Seconds = Seconds(2),  # noqa: B008
) -> Iterator[Line]:
    """Bubble of a pipeline schedule: idle time relative to compute time."""
    value = costs.bubble(stages, micro_batches, schedule, chunks, forward, backward)
    p = stages
    m = micro_batches
    if schedule == "interleaved":
        yield Line("bubble", "(p − 1)/(v m)", f"({p} − 1) / ({chunks} × {m})", value)
    elif schedule == "zero-bubble":
        half = Seconds(backward / 2)
        idle = f"({p} − 1) × ({forward} + {half}) − (min({m}, {p}) − 1) × {half}"
        put_in = f"({idle}) / ({m} × ({forward} + {half} + {half}))"
        yield Line("bubble", "((p − 1)(f + b) − (min(m, p) − 1) w)/(m (f + b + w))", put_in, value)
    else:
        yield Line("bubble", "(p − 1)/m", f"({p} − 1) / {m}", value)
    more = f"{float(value):.4g}"
    time = Seconds(m * (forward + backward) * (1 + value))
    yield Line("time", "m (f + b)(1 + bubble)", f"{m} × ({forward} + {backward}) × (1 + {more})", time)
    yield Line("speedup", "p / (1 + bubble)", f"{p} / (1 + {more})", Ratio(p / (1 + value)))
    yield Line("utilisation", "1 / (1 + bubble)", f"1 / (1 + {more})", Share(1 / (1 + value)))
