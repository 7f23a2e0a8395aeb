"""FLOPs, utilisation and compute time."""

from collections.abc import Iterator

from paceline.costs import compute as costs
from paceline.costs.compute import Recompute
from paceline.costs.units import ONE, Bytes, BytesPerSecond, Count, Flops, FlopsPerSecond, Seconds, Share
from paceline.plan.calc.registry import Line, entry

HALF = Share(0.5)


@entry(
    source="Narayanan et al. 2021, arXiv 2104.04473, equation 2",
    leaves_out="gated MLPs, grouped queries, an untied head",
)
def gpt_parameters(layers: Count, hidden: Count, vocabulary: Count, sequence: Count) -> Iterator[Line]:
    """Parameter count of a GPT."""
    value = costs.gpt_parameters(layers, hidden, vocabulary, sequence)
    put_in = f"12 × {layers} × {hidden}² + 13 × {layers} × {hidden} + ({vocabulary} + {sequence}) × {hidden}"
    yield Line("parameters", "12 L h² (1 + 13/(12 h) + (V + s)/(12 L h))", put_in, value)


@entry(
    source="Narayanan et al. 2021, arXiv 2104.04473, equation 3; Korthikanti et al. 2022, arXiv 2205.05198, appendix A",
    leaves_out="operations other than matmuls; the causal mask, which could halve attention FLOPs",
    needs={"time": "peak", "peak": "time", "devices": "time"},
)
def gpt_flops(
    batch: Count,
    sequence: Count,
    layers: Count,
    hidden: Count,
    vocabulary: Count,
    recompute: Recompute = "none",
    time: Seconds | None = None,
    devices: Count = ONE,
    peak: FlopsPerSecond | None = None,
) -> Iterator[Line]:
    """FLOPs of one GPT iteration; with --time and --peak, also MFU and HFU."""
    model = costs.gpt_flops(batch, sequence, layers, hidden, vocabulary)
    put_in = (
        f"72 × {batch} × {sequence} × {layers} × {hidden}² × (1 + {sequence} / (6 × {hidden})"
        f" + {vocabulary} / (12 × {layers} × {hidden}))"
    )
    yield Line("model", "72 B s L h² (1 + s/(6 h) + V/(12 L h))", put_in, model)
    yield Line("forward", "model / 3", f"{model} / 3", Flops(model / 3))
    yield Line("backward", "2 model / 3", f"2 × {model} / 3", Flops(2 * model / 3))
    every = costs.gpt_flops(batch, sequence, layers, hidden, vocabulary, recompute)
    if recompute == "full":
        put_in = f"{model} + 24 × {batch} × {sequence} × {layers} × {hidden}² × (1 + {sequence} / (6 × {hidden}))"
        yield Line("executed", "model + 24 B s L h² (1 + s/(6 h))", put_in, every)
    if recompute == "selective":
        put_in = f"{model} + 4 × {batch} × {sequence}² × {layers} × {hidden}"
        yield Line("executed", "model + 4 B s² L h", put_in, every)
    if time is not None and peak is not None:
        for name, work in (("mfu", model), ("hfu", every)):
            put_in = f"{work} / ({devices} × {time} × {peak})"
            yield Line(name, "F / (n t peak)", put_in, costs.utilisation(work, time, peak, devices))


@entry(
    source="Kaplan et al. 2020, arXiv 2001.08361",
    leaves_out="attention matmuls, recomputation",
    needs={"devices": "rate"},
)
def training_flops(
    parameters: Count, tokens: Count, rate: FlopsPerSecond | None = None, devices: Count = ONE
) -> Iterator[Line]:
    """FLOPs of a whole training run; with --rate, also its duration."""
    total = costs.training_flops(parameters, tokens)
    yield Line("total", "6 N D", f"6 × {parameters} × {tokens}", total)
    if rate is not None:
        yield Line("time", "F / (n r)", f"{total} / ({devices} × {rate})", costs.days(total, rate, devices))


@entry(source="Chowdhery et al. 2022, arXiv 2204.02311, appendix B", leaves_out="the causal mask; recomputation")
def mfu(
    parameters: Count,
    layers: Count,
    hidden: Count,
    sequence: Count,
    tokens_per_s: Count,
    peak: FlopsPerSecond,
    devices: Count = ONE,
) -> Iterator[Line]:
    """Model FLOPs utilisation from a measured throughput in tokens per second."""
    each = costs.token_flops(parameters, layers, hidden, sequence)
    yield Line("token", "6 N + 12 L h s", f"6 × {parameters} + 12 × {layers} × {hidden} × {sequence}", each)
    value = costs.utilisation(Flops(each * tokens_per_s), Seconds(1), peak, devices)
    yield Line("mfu", "F x / (n peak)", f"{each} × {tokens_per_s} / ({devices} × {peak})", value)


@entry(source="definition", leaves_out="communication, waiting")
def compute_time(work: Flops, peak: FlopsPerSecond, devices: Count = ONE, reached: Share = HALF) -> Iterator[Line]:
    """Time for a number of FLOPs at a given fraction of peak throughput."""
    value = costs.compute_time(work, peak, devices, reached)
    yield Line("time", "F / (n peak q)", f"{work} / ({devices} × {peak} × {reached})", value)


@entry(source="Williams, Waterman and Patterson 2009", leaves_out="caches, launch latency")
def roofline(work: Flops, moved: Bytes, peak: FlopsPerSecond, bandwidth: BytesPerSecond) -> Iterator[Line]:
    """Minimum time of a compute-bound or memory-bound kernel."""
    value = costs.roofline(work, moved, peak, bandwidth)
    yield Line("time", "max(F/peak, S/bw)", f"max({work} / {peak}, {moved} / {bandwidth})", value)
