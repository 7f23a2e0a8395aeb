"""Per-device memory of each pipeline stage, by category."""

from typing import NamedTuple

from paceline.costs.codecs import FEEDBACK_BYTES
from paceline.plan.estimate.block_time import expert_load
from paceline.plan.estimate.communication_time import BUCKET_BYTES
from paceline.plan.estimate.pipeline_stages import Stage, local_params, make_stages, peak_stages
from paceline.plan.estimate.strategy import Strategy
from paceline.plan.estimate.task import Task
from paceline.plan.models.description import Description
from paceline.plan.models.transformer import Transformer
from paceline.plan.pace import SYNCHRONOUS, Pace

CONTEXT_BYTES = 2e9
"""Memory taken by the driver, libraries and communication buffers before any tensor is allocated."""


class MemoryUse(NamedTuple):
    """Bytes on one device of `stage`. `buffers` are temporaries (gathered weights, logit gradients, attention scores),
    and `margin` allows for fragmentation. `gradients` includes the error feedback of a compressed sum."""

    stage: str
    weights: float
    gradients: float
    master: float
    optimizer: float
    activations: float
    logits: float
    buffers: float
    margin: float
    context: float = CONTEXT_BYTES

    @property
    def total(self) -> float:
        return sum(self[1:])

    def by_kind(self) -> dict[str, float]:
        return {kind: value for kind, value in self._asdict().items() if kind != "stage"}


def memory_use(task: Task, plan: Strategy, pace: Pace = SYNCHRONOUS) -> MemoryUse:
    """Return the fullest stage's memory (activations: Korthikanti et al. 2022; state: Rajbhandari et al. 2020)."""
    return max(
        (stage_memory(task, plan, stage, pace) for stage in peak_stages(task.model, plan)), key=lambda use: use.total
    )


def by_stage(task: Task, plan: Strategy) -> list[MemoryUse]:
    return [stage_memory(task, plan, stage) for stage in make_stages(plan.pipeline, task.model.depth, plan.layers)]


def stage_memory(task: Task, plan: Strategy, stage: Stage, pace: Pace = SYNCHRONOUS) -> MemoryUse:
    on_device = local_params(task.model, plan, stage)
    weight, *others = task.states
    gradient, master, state = (width * on_device.trained for width in others)
    if pace.compresses_sum(plan.shard):
        gradient += FEEDBACK_BYTES * on_device.trained
    whole = on_device.total
    part = on_device.sharded(plan)
    kept, logits, buffers = _activations(task, plan, stage)
    if plan.shard == 3:  # one layer's weights and gradients, and the next one's weights; at most all weights
        if plan.is_sharded_pipeline and task.model.shape:
            largest = (whole - on_device.replicated) / max(1.0, stage.layers)
        else:
            largest = whole * _largest_share(task.model, plan)
        at_once = (2 * weight + gradient) * largest
        buffers += min(at_once, weight * (whole - part))
    elif plan.shard:
        buffers += min(BUCKET_BYTES, (master + state) * (whole - part))
    owned = part if plan.shard else whole
    parts = (
        (part if plan.shard == 3 else whole) * weight, (part if plan.shard >= 2 else whole) * gradient,
        owned * master, owned * state, kept, logits, buffers,
    )  # fmt: skip
    return MemoryUse(stage.name, *parts, margin=sum(parts) * task.margin / (1 - task.margin))


def _largest_share(model: Description, plan: Strategy) -> float:
    """Return the largest layer's fraction of a device's parameters."""
    all_ = max(1.0, float(model.parameters))
    if model.shape is None:
        largest = max((layer.parameters for layer in model.layers), default=0)
    else:
        largest = max(model.block_parameters, model.shape.vocabulary * model.shape.hidden)
    return min(1.0, largest * plan.pipeline / all_)


def _activations(task: Task, plan: Strategy, stage: Stage) -> tuple[float, float, float]:
    """Return the bytes of saved activations, logits and temporaries. With mixed device types a micro-batch may exceed
    an even share of the batch, so at least one is counted."""
    shape = task.model.shape
    flight = in_flight(plan, max(1, plan.micro_batches(task.batch)), stage)
    if shape is None:
        layers = task.model.part(stage.start, stage.end)
        kept = task.kept_bytes(layers) * plan.micro_batch
        if plan.recompute == "full":  # the inputs of √n segments, plus one whole segment
            return (1 + flight) * kept / max(1.0, len(layers) ** 0.5), 0.0, 0.0
        return kept * flight, 0.0, 0.0
    kept = layer_bytes(task, shape, plan, plan.recompute) * stage.layers * flight
    logits = buffers = 0.0
    if stage.last:
        entries = plan.micro_batch * shape.sequence / plan.context * shape.vocabulary / plan.tensor
        logits = task.width * entries
        if not task.practice.fused_loss:  # a 32-bit copy and its gradient
            logits = logits + 4 * entries
            buffers = 4 * entries
    if plan.recompute != "none":
        buffers += layer_bytes(task, shape, plan, "none")
    return kept, logits, buffers


def in_flight(plan: Strategy, m: int, stage: Stage) -> float:
    """Return how many of `m` micro-batches a stage holds activations for at once.

    Zero-bubble holds p on every stage because it defers weight gradients. See section 2.2 of both Narayanan et al. 2021
    (arXiv 2104.04473) and Qi et al. 2024 (arXiv 2401.10241).
    """
    p = plan.pipeline
    v = plan.chunks
    r = stage.number
    by_schedule = {"gpipe": m, "1f1b": p - r, "zero-bubble": p, "interleaved": p + (p - 1 - 2 * r) / v}
    return float(min(m, by_schedule[plan.schedule]))


def layer_bytes(task: Task, shape: Transformer, plan: Strategy, recompute: str) -> float:
    """Return one layer's saved activations per micro-batch and device."""
    t = plan.tensor
    wide = task.width / 2
    tokens = plan.micro_batch * shape.sequence / plan.context
    divided = t if plan.sequence_parallel else 1
    if recompute == "full":
        return 2.0 * tokens * shape.hidden / divided * wide
    kept = sum(part.along / divided + part.inside + expert_load(task, plan) * part.routed for part in shape.kept(t))
    if task.practice.attention == "plain" and recompute == "none":
        kept += 5.0 * shape.heads * shape.sequence / t
    return tokens * kept * wide
