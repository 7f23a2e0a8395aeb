"""Memory of weights, optimizer state and activations."""

from collections.abc import Iterator
from typing import Literal

from paceline.costs import activations, memory, recompute
from paceline.costs.activations import Recompute
from paceline.costs.memory import Precision
from paceline.costs.units import ONE, Bytes, Count, Flops, Number, Share
from paceline.errors import JobError
from paceline.plan.calc.registry import Line, entry


@entry(source="counting", leaves_out="gradients, optimizer states, activations")
def weights_memory(parameters: Count, bytes_per_parameter: Number = Number(2)) -> Iterator[Line]:  # noqa: B008
    """How much memory the weights take."""
    value = memory.weights(parameters, bytes_per_parameter)
    yield Line("weights", "P b", f"{parameters} × {bytes_per_parameter}", value)


@entry(
    source="Rajbhandari et al. 2020, arXiv 1910.02054, section 3.1", leaves_out="activations, buffers, fragmentation"
)
def training_memory(
    parameters: Count, optimizer: str = "AdamW", precision: Precision = "mixed16", servers: Count = ONE
) -> Iterator[Line]:
    """How much memory weights, gradients, master weights and optimizer states take in training."""
    found = memory.states(parameters, optimizer, precision)
    weight, gradient, master = memory.WIDTHS[precision]
    slots = memory.slots(optimizer)
    state = slots * (master or weight)
    yield Line("weights", "P w", f"{parameters} × {weight}", found.weights)
    yield Line("gradients", "P g", f"{parameters} × {gradient}", found.gradients)
    yield Line("master", "P m", f"{parameters} × {master}", found.master)
    yield Line("optimizer", "P k m", f"{parameters} × {slots} × {master or weight}", found.optimizer)
    each = weight + gradient + master + state
    yield Line("total", "P (w + g + m + k m)", f"{parameters} × {each}", found.total)
    if servers > 1:
        yield Line("per_server", "total / S", f"{found.total} / {servers}", memory.per_server(found.total, servers))


@entry(source="Rajbhandari et al. 2020, arXiv 1910.02054, figure 1", leaves_out="activations, buffers, fragmentation")
def zero(
    parameters: Count, devices: Count, stage: Count, optimizer: str = "AdamW", precision: Precision = "mixed16"
) -> Iterator[Line]:
    """Per-device memory of model state under ZeRO sharding."""
    whole = memory.states(parameters, optimizer, precision)
    found = memory.sharded(whole, devices, stage)
    kinds = ("weights", "gradients", "master", "optimizer")
    first = {"weights": 3, "gradients": 2, "master": 1, "optimizer": 1}
    for kind in kinds:
        size = getattr(found, kind)
        of_all = getattr(whole, kind)
        split = stage >= first[kind]
        yield Line(kind, "M / N" if split else "M", f"{of_all} / {devices}" if split else f"{of_all}", size)
    yield Line("total", "sum", " + ".join(str(getattr(found, kind)) for kind in kinds), found.total)


@entry(
    source="Korthikanti et al. 2022, arXiv 2205.05198, table 2 and section 4.2.3",
    leaves_out="fused attention, which keeps no scores; embeddings; a recomputed layer; other buffers; margins",
    name="activations",
)
def transformer_activations(
    layers: Count,
    hidden: Count,
    heads: Count,
    sequence: Count,
    micro_batch: Count,
    vocabulary: Count | None = None,
    tensor: Count = ONE,
    stages: Count = ONE,
    chunks: Count = ONE,
    sequence_parallel: Literal["no", "yes"] = "no",
    recompute: Recompute = "none",
) -> Iterator[Line]:
    """Activation memory of a 16-bit transformer on the first pipeline stage."""
    each = activations.layer(micro_batch, sequence, hidden, heads, tensor, sequence_parallel == "yes", recompute)
    sbh = f"{sequence} × {micro_batch} × {hidden}"
    if recompute == "full":
        part, part_in = (" / t", f" / {tensor}") if sequence_parallel == "yes" else ("", "")
        yield Line("layer", f"2 s b h{part}", f"2 × {sbh}{part_in}", each)
    else:
        scores = " + 5 a s/h" if recompute == "none" else ""
        number = f" + 5 × {heads} × {sequence} / {hidden}" if recompute == "none" else ""
        outer, outer_in = ("10/t", f"10/{tensor}") if sequence_parallel == "yes" else ("10", "10")
        formula = f"s b h ({outer} + (24{scores})/t)"
        put_in = f"{sbh} × ({outer_in} + (24{number}) / {tensor})"
        yield Line("layer", formula, put_in, each)
    stage = activations.first_stage(each, layers, stages, chunks)
    if chunks > 1:
        put_in = f"{each} × {layers} × (1 + ({stages} − 1) / ({stages} × {chunks}))"
        yield Line("first_stage", "A L (1 + (p − 1)/(p v))", put_in, stage)
    else:
        yield Line("first_stage", "A L", f"{each} × {layers}", stage)
    if vocabulary is not None:
        value = activations.logits(micro_batch, sequence, vocabulary, tensor)
        yield Line("logits", "4 s b V / t", f"4 × {sequence} × {micro_batch} × {vocabulary} / {tensor}", value)
    buffer = activations.attention_buffer(micro_batch, sequence, heads, tensor)
    put_in = f"2 × {heads} × {sequence}² × {micro_batch} / {tensor}"
    yield Line("attention_buffer", "2 a s² b / t", put_in, buffer)


@entry(source="Chen et al. 2016, arXiv 1604.06174", leaves_out="layers of different sizes: see `checkpoint-placement`")
def activation_memory(per_layer: Bytes, layers: Count, checkpoints: Count | None = None) -> Iterator[Line]:
    """Activation memory of identical layers, with optional activation checkpointing."""
    whole = activations.kept(per_layer, layers)
    if checkpoints is None:
        yield Line("kept", "L A", f"{layers} × {per_layer}", whole)
        return
    kept = activations.kept(per_layer, layers, checkpoints)
    yield Line("kept", "c A", f"{checkpoints} × {per_layer}", kept)
    put_in = f"({checkpoints} + ⌈{layers} / {checkpoints}⌉) × {per_layer}"
    yield Line("peak", "(c + ⌈L/c⌉) A", put_in, activations.peak(per_layer, layers, checkpoints))
    yield Line("saved", "1 − kept/(L A)", f"1 − {kept} / {whole}", recompute.saved(whole, kept))
    share = 1 - 1 / checkpoints
    value = recompute.added(Flops(1), Flops(2), Flops(share))
    yield Line("operations", "(3 + (c − 1)/c) / 3", f"(3 + {share:.3g}) / 3", value)


@entry(
    source="Chen et al. 2016, arXiv 1604.06174, by dynamic programming",
    leaves_out="keeping single tensors within a layer; offloading",
)
def checkpoint_placement(
    limit: Bytes,
    inner: tuple[Bytes, ...],
    inputs: tuple[Bytes, ...],
    times: tuple[Number, ...] | None = None,
) -> Iterator[Line]:
    """Activation checkpoints that fit a memory limit with the least recomputation."""
    forward = tuple(Flops(time) for time in ([1.0] * len(inner) if times is None else map(float, times)))
    found = recompute.place(inputs, inner, forward, limit)
    for number, index in enumerate(found.kept):
        yield Line(f"kept_{number}", "index of a layer whose input is kept", str(index), Count(index))
    yield Line("peak", "max(segment + checkpoints up to it)", str(found.peak), found.peak)
    again = float(found.again)
    if not sum(forward):
        raise JobError("times are all 0", "give how long each layer runs forward")
    yield Line(
        "runs_again", "time of all segments but the last / all", f"{again:g} / {sum(forward):g}",
        Share(again / sum(forward)),
    )  # fmt: skip


@entry(source="a stated share; measure it with torch.cuda.memory_stats", leaves_out="overhead beyond that share")
def memory_margin(used: Bytes, margin: Share = Share(0.1)) -> Iterator[Line]:  # noqa: B008
    """Memory to reserve, including fragmentation, workspaces and the CUDA context."""
    yield Line("reserved", "M / (1 − q)", f"{used} / (1 − {margin})", memory.with_margin(used, margin))
