"""Batch size, learning rate and speed-up."""

from collections.abc import Iterator
from typing import Literal

from paceline.costs import learning as costs
from paceline.costs.units import ONE, Count, Number, Seconds, Share
from paceline.plan.calc.registry import Line, entry


@entry(source="counting", leaves_out="the effect on convergence: see `noise-scale`")
def global_batch(workers: Count, local_batch: Count, accumulate: Count = ONE) -> Iterator[Line]:
    """Number of examples in one update."""
    value = costs.global_batch(workers, local_batch, accumulate)
    yield Line("batch", "K b a", f"{workers} × {local_batch} × {accumulate}", value)


@entry(
    source="Goyal et al. 2017, arXiv 1706.02677 (linear); Krizhevsky 2014, arXiv 1404.5997 (sqrt)",
    leaves_out="that both rules end at a batch near the gradient noise scale",
    needs={"step": "warmup_steps", "start": "warmup_steps"},
)
def learning_rate(
    base: Number,
    base_batch: Count,
    batch: Count,
    rule: Literal["linear", "sqrt"] = "linear",
    warmup_steps: Count | None = None,
    step: Count | None = None,
    start: Number = Number(0),  # noqa: B008
) -> Iterator[Line]:
    """Learning rate scaled to a new batch size, with optional linear warm-up."""
    value = costs.scaled_rate(base, base_batch, batch, rule)
    root = "√" if rule == "sqrt" else ""
    yield Line("rate", f"r₀ {root}(B/B₀)", f"{base} × {root}({batch} / {base_batch})", value)
    if warmup_steps is not None:
        at = Count(warmup_steps // 2) if step is None else step
        warmed = costs.warmed_rate(value, at, warmup_steps, start)
        put_in = f"{start} + ({value} − {start}) × min(1, {at} / {warmup_steps})"
        yield Line("rate_at_step", "s + (r − s) min(1, i/W)", put_in, warmed)


@entry(source="definition", leaves_out="that several workers may need more steps to the same loss")
def speedup(one: Seconds, parallel: Seconds, workers: Count | None = None) -> Iterator[Line]:
    """Speed-up, scaling efficiency and overhead from measured times."""
    yield Line("speedup", "T₁ / T_K", f"{one} / {parallel}", costs.speedup(one, parallel))
    if workers is not None:
        value = costs.efficiency(one, parallel, workers)
        yield Line("efficiency", "T₁ / (K T_K)", f"{one} / ({workers} × {parallel})", value)
        if value <= 1:
            lost = costs.overhead(one, parallel, workers)
            yield Line("overhead", "K T_K − T₁ (worker time)", f"{workers} × {parallel} − {one}", lost)


@entry(source="definition", leaves_out="everything but computing")
def ideal_time(one_worker: Seconds, workers: Count) -> Iterator[Line]:
    """Run time with perfect linear scaling."""
    yield Line("time", "T₁ / K", f"{one_worker} / {workers}", costs.ideal_time(one_worker, workers))


@entry(source="Amdahl 1967; Gustafson 1988", leaves_out="communication that grows with the workers")
def amdahl(serial: Share, workers: Count) -> Iterator[Line]:
    """Speed-up with a serial fraction, under strong scaling (Amdahl) and weak scaling (Gustafson)."""
    value = costs.amdahl(serial, workers)
    yield Line("fixed_work", "1 / (s + (1 − s)/K)", f"1 / ({serial} + (1 − {serial}) / {workers})", value)
    grown = costs.gustafson(serial, workers)
    yield Line("growing_work", "K − s (K − 1)", f"{workers} − {serial} × ({workers} − 1)", grown)


@entry(source="McCandlish et al. 2018, arXiv 1812.06162", leaves_out="that the noise scale grows as training goes on")
def noise_scale(
    batch: Number, noise_scale: Number, throughput: Number | None = None, least_steps: Count | None = None
) -> Iterator[Line]:
    """Extra steps and examples that a batch size costs, from the gradient noise scale."""
    more = costs.steps_for_batch(batch, noise_scale, ONE)
    if least_steps is not None:
        value = costs.steps_for_batch(batch, noise_scale, least_steps)
        yield Line("steps", "S (1 + N/B)", f"{least_steps} × (1 + {noise_scale} / {batch})", value)
    yield Line("steps_ratio", "1 + N/B", f"1 + {noise_scale} / {batch}", more)
    if throughput is not None:
        rate = costs.effective_throughput(throughput, batch, noise_scale)
        put_in = f"{throughput} / (1 + {batch} / {noise_scale})"
        yield Line("effective_throughput", "X / (1 + B/N)", put_in, rate)


@entry(
    source="Micikevicius et al. 2018, arXiv 1710.03740, section 3.2", leaves_out="activations beyond float16's range"
)
def loss_scale(gradient: Number, loss_scale: Number | None = None, largest: Number | None = None) -> Iterator[Line]:
    """Effect of a loss scale, and the range of scales that keeps gradients within float16."""
    largest = gradient if loss_scale is None and largest is None else largest
    if loss_scale is not None:
        value = costs.scaled_gradient(gradient, loss_scale)
        yield Line("scaled_gradient", "g S", f"{gradient} × {loss_scale}", value)
    if largest is not None:
        least, most = costs.loss_scale_range(gradient, largest)
        yield Line("least", "2^⌈log₂(2⁻²⁴/g)⌉", f"2^⌈log₂({costs.FP16_LEAST:.3g} / {gradient})⌉", least)
        yield Line("largest", "2^⌊log₂(65504/g)⌋", f"2^⌊log₂(65504 / {largest})⌋", most)
