"""Per-device time of a layer, embedding or head, including tensor, context and expert communication."""

from collections.abc import Sequence
from dataclasses import dataclass

from paceline.costs import memory
from paceline.plan.estimate import communication_time
from paceline.plan.estimate.cluster import LAUNCH_S, exposed_s
from paceline.plan.estimate.strategy import Strategy
from paceline.plan.estimate.task import Task
from paceline.plan.models.description import Layer
from paceline.plan.models.transformer import Transformer

BACKWARD_SCORES = 1.6
"""Softmax and dropout move 8 bytes in backward for every 5 in forward."""

FLASH_BACKWARD = 2.5
"""Fused attention recomputes its scores: backward has five matmuls and forward has two."""


@dataclass(frozen=True)
class BlockTime:
    """Time of one micro-batch in one block on one device. `exchange_s` is all exposed communication within the stage;
    `forward_comm_s` is its share in the forward pass."""

    forward_s: float
    backward_s: float
    recompute_s: float = 0.0
    exchange_s: float = 0.0
    forward_comm_s: float = 0.0

    @property
    def total_s(self) -> float:
        return self.forward_s + self.backward_s + self.recompute_s + self.exchange_s


def layer(task: Task, shape: Transformer, plan: Strategy) -> BlockTime:
    """Estimate one transformer layer."""
    t = plan.tensor
    cluster = task.cluster
    tokens = plan.micro_batch * shape.sequence / plan.context
    h = shape.hidden
    linear = sum(_matmul_s(task, tokens, *matrix) for matrix in shape.projections(t))
    linear += _mlp_s(task, shape, plan, tokens)
    attention_s, attention_back_s = _attention_s(task, shape, plan)
    dropout = 3.5 if shape.dropout else 2.5
    inner = (expert_load(task, plan) * shape.experts_per_token * shape.inner + shape.shared_ffn) / t
    x = tokens * h / (t if plan.sequence_parallel else 1)
    moves = [
        2 * x, 2 * x, 2 * tokens * (shape.queries / t + shape.keys_and_values(t)), shape.matrices * tokens * inner,
        dropout * x, dropout * x,
    ]  # fmt: skip
    if shape.experts > 1:  # tokens are copied into their experts' order, and back
        moves += [2 * expert_load(task, plan) * shape.experts_per_token * x] * 2
    moved_s = sum(cluster.moved_s(task.width * elements) for elements in moves)
    forward_s = linear + attention_s + moved_s
    backward_s = 2 * linear + attention_back_s + 2 * moved_s
    if task.practice.accumulates and task.width < 4:  # read and write 32 bits instead of writing 16
        backward_s += 6 * _layer_parameters(shape, plan) / cluster.memory_bytes_per_s
    forward_comm_s, backward_comm_s = _exchange_s(task, shape, plan, tokens, linear, (attention_s, attention_back_s))
    recompute_s = 0.0
    if plan.recompute == "full":
        recompute_s = forward_s
    elif plan.recompute == "selective" and task.practice.attention == "plain":
        recompute_s = attention_s
    exchange_s = forward_comm_s * (2 if plan.recompute == "full" else 1) + backward_comm_s
    return BlockTime(forward_s, backward_s, recompute_s, exchange_s, forward_comm_s)


def _matmul_s(task: Task, m: float, k: float, n: float, count: float = 1.0) -> float:
    return task.cluster.product_s(m, k, n, task.cluster.flops_per_s(task.dtype), count, task.width)


def _mlp_s(task: Task, shape: Transformer, plan: Strategy, tokens: float) -> float:
    into = 2 if shape.gated else 1
    h = shape.hidden
    local = shape.experts / plan.expert
    rows = expert_load(task, plan) * tokens * shape.experts_per_token / local
    inner = shape.inner / plan.tensor
    seconds = into * _matmul_s(task, rows, h, inner, local) + _matmul_s(task, rows, inner, h, local)
    if shape.shared_ffn:
        inner = shape.shared_ffn / plan.tensor
        seconds += into * _matmul_s(task, tokens, h, inner) + _matmul_s(task, tokens, inner, h)
    return seconds


def _attention_s(task: Task, shape: Transformer, plan: Strategy) -> tuple[float, float]:
    """Return forward and backward time. Fused attention skips masked scores; plain attention materializes all."""
    b = plan.micro_batch
    s = shape.sequence
    own = s / plan.context
    if task.practice.attention != "plain":
        work = b * own * s * (shape.queries + shape.outputs) / plan.tensor * (shape.seen if shape.causal else 2)
        seconds = work / task.cluster.attention_flops_per_s(task.practice.attention, task.dtype)
        return seconds, FLASH_BACKWARD * seconds
    count = b * shape.heads / plan.tensor
    key = shape.queries / shape.heads
    value = shape.outputs / shape.heads
    products = _matmul_s(task, own, key, s, count) + _matmul_s(task, own, s, value, count)
    scores = count * own * s
    moved = task.cluster.moved_s(2 * task.width * scores) + task.cluster.moved_s((2 * task.width + 1) * scores)
    return products + moved, 2 * products + BACKWARD_SCORES * moved


def _exchange_s(
    task: Task, shape: Transformer, plan: Strategy, tokens: float, linear: float, attention_s: tuple[float, float]
) -> tuple[float, float]:
    """Return exposed forward and backward communication. Tensor-parallel collectives may overlap with matmuls, ring
    attention overlaps with attention, and expert all-to-alls are fully exposed."""
    cluster = task.cluster
    t = plan.tensor
    payload = task.width * tokens * shape.hidden
    forward_comm_s = 2 * tensor_s(task, plan, payload)
    if task.practice.tensor_overlap:
        forward_comm_s = exposed_s(forward_comm_s, linear)
    backward_comm_s = forward_comm_s
    if plan.expert > 1:
        sent = expert_load(task, plan) * payload * shape.experts_per_token / (t if plan.sequence_parallel else 1)
        experts_s = 2 * communication_time.all_to_all_s(
            cluster, sent, communication_time.strided(cluster, plan.expert, t)
        )
        forward_comm_s += experts_s
        backward_comm_s += experts_s
    if plan.context > 1:
        keys = task.width * plan.micro_batch * shape.sequence * shape.keys_and_values(t)
        ring_s = communication_time.ring_pass_s(cluster, keys, communication_time.strided(cluster, plan.context, t))
        forward_comm_s += exposed_s(ring_s, attention_s[0])
        backward_comm_s += exposed_s(2 * ring_s, attention_s[1])
    return forward_comm_s, backward_comm_s


def tensor_s(task: Task, plan: Strategy, nbytes: float) -> float:
    """Time a tensor-parallel all-reduce. Sequence parallelism splits it into a reduce-scatter and an all-gather."""
    ranks = communication_time.strided(task.cluster, plan.tensor)
    if plan.sequence_parallel:
        return 2 * communication_time.gather_s(task.cluster, nbytes, ranks)
    return communication_time.reduce_s(task.cluster, nbytes, ranks)


def expert_load(task: Task, plan: Strategy) -> float:
    """Return the busiest device's expert tokens relative to the mean, capped by the expert-parallel degree."""
    return min(task.expert_load, float(plan.expert))


def _layer_parameters(shape: Transformer, plan: Strategy) -> float:
    attention = sum(inputs * outputs for inputs, outputs in shape.projections(plan.tensor))
    channels = (shape.shared_ffn + shape.inner * shape.experts / plan.expert) / plan.tensor
    return attention + shape.matrices * shape.hidden * channels


def head(task: Task, shape: Transformer, plan: Strategy) -> BlockTime:
    """Estimate the logits matmul and the 32-bit loss. A sharded vocabulary adds one activation collective and three
    per-token all-reduces: max logit, target logit, sum of exponentials (Shoeybi et al. 2019, arXiv 1909.08053)."""
    tokens = plan.micro_batch * shape.sequence / plan.context
    v = shape.vocabulary / plan.tensor
    product_s = _matmul_s(task, tokens, shape.hidden, v)
    loss_s = task.cluster.moved_s((task.width + 8) * tokens * v)
    once_s = tensor_s(task, plan, task.width * tokens * shape.hidden)
    if task.practice.tensor_overlap:
        once_s = exposed_s(once_s, product_s)
    ranks = communication_time.strided(task.cluster, plan.tensor)
    exchange_s = once_s + 3 * communication_time.reduce_s(task.cluster, 4 * tokens, ranks)
    return BlockTime(product_s + loss_s, 2 * product_s + loss_s, exchange_s=exchange_s)


def embedding(task: Task, shape: Transformer, plan: Strategy) -> BlockTime:
    """Estimate the lookup and its backward pass. Tensor parallelism shards the rows and reduces the outputs."""
    tokens = plan.micro_batch * shape.sequence / plan.context
    nbytes = task.width * tokens * shape.hidden
    moved_s = task.cluster.moved_s(2 * nbytes)
    return BlockTime(moved_s, moved_s, exchange_s=tensor_s(task, plan, nbytes))


def generic_layers(task: Task, plan: Strategy, layers: Sequence[Layer]) -> BlockTime:
    """Estimate layers of a non-transformer model from their FLOPs and activation traffic."""
    cluster = task.cluster
    flops = sum(layer.flops * layer.repeated for layer in layers)
    work_s = flops * plan.micro_batch / cluster.flops_per_s(task.dtype)
    moved_s = cluster.moved_s(2 * task.kept_bytes(layers) * plan.micro_batch) + LAUNCH_S * sum(
        x.repeated for x in layers
    )
    recompute_s = work_s + moved_s if plan.recompute == "full" else 0.0
    return BlockTime(work_s + moved_s, 2 * (work_s + moved_s), recompute_s)


def optimizer_bytes(task: Task) -> float:
    """Return an update's memory traffic per parameter: four passes over the 32-bit gradient (norm, scale, update,
    zero), a read and a write of the 32-bit weight and each state, and a write of any 16-bit weight."""
    return 4 * 4 + 8 + 8 * memory.slots(task.optimizer) + (2 if task.width < 4 else 0)
