"""A parallelism strategy and its validity rules."""

from dataclasses import dataclass
from itertools import groupby

from paceline.plan.estimate.choices import Recompute, Schedule
from paceline.plan.estimate.task import Task


@dataclass(frozen=True)
class Strategy:
    """Parallelism degrees and related choices. `expert` subdivides the data-parallel devices, `shard` is the ZeRO
    stage, `chunks` counts interleaved model chunks per device, and `layers` lists the sizes of uneven stages."""

    tensor: int = 1
    pipeline: int = 1
    data: int = 1
    context: int = 1
    expert: int = 1
    micro_batch: int = 1
    schedule: Schedule = "1f1b"
    chunks: int = 1
    shard: int = 0
    sequence_parallel: bool = False
    recompute: Recompute = "none"
    layers: tuple[int, ...] = ()

    @property
    def devices(self) -> int:
        return self.tensor * self.pipeline * self.data * self.context

    @property
    def is_sharded_pipeline(self) -> bool:
        """Whether FSDP runs within pipeline stages. It then shards only the blocks, as in `paceline train`."""
        return self.shard == 3 and self.pipeline > 1

    def micro_batches(self, batch: int) -> int:
        """Return the micro-batches per replica for a global batch size."""
        return batch // (self.data * self.micro_batch)

    def __str__(self) -> str:
        parts = [f"tensor {self.tensor}", f"pipeline {self.pipeline}", f"data {self.data}"]
        parts += [f"context {self.context}"] if self.context > 1 else []
        parts += [f"expert {self.expert}"] if self.expert > 1 else []
        if self.pipeline > 1:
            parts.append(self.schedule + (f" x{self.chunks}" if self.chunks > 1 else ""))
        parts += [f"stages of {format_runs(self.layers)} layers"] if self.layers else []
        parts += [f"ZeRO {self.shard}"] if self.shard else []
        parts += ["sequence parallel"] if self.sequence_parallel else []
        parts.append(f"micro-batch {self.micro_batch}")
        parts += [f"{self.recompute} recomputation"] if self.recompute != "none" else []
        return ", ".join(parts)


def format_runs(numbers: tuple[int, ...]) -> str:
    """Format numbers with run-length encoding.

    >>> format_runs((7, 8, 8, 8, 7))
    '7, 3 x 8, 7'
    """
    runs = [(number, len(list(same))) for number, same in groupby(numbers)]
    return ", ".join(f"{count} x {number}" if count > 1 else str(number) for number, count in runs)


def why_invalid(plan: Strategy, task: Task) -> str | None:
    """Return the reason that a strategy is invalid for the task, or None.

    >>> from paceline.plan import describe
    >>> from paceline.plan.estimate.cluster import cluster
    >>> why_invalid(Strategy(tensor=3, data=8), Task(describe("24,2048,16,2048,51200"), 64, cluster("a100", 24)))
    'tensor 3 does not divide 16 heads'
    """
    if plan.devices != task.cluster.devices:
        degrees = f"{plan.tensor} x {plan.pipeline} x {plan.data} x {plan.context}"
        return f"{degrees} is {plan.devices}, not {task.cluster.devices} devices"
    if task.batch % (plan.data * plan.micro_batch):
        return f"data {plan.data} x micro-batch {plan.micro_batch} does not divide a batch of {task.batch}"
    return why_invalid_split(plan, task)


def why_invalid_split(plan: Strategy, task: Task) -> str | None:
    """Like `why_invalid`, but without checking the device count or that the batch divides evenly."""
    shape = task.model.shape
    t = plan.tensor
    c = plan.context
    e = plan.expert
    if shape is None:
        if t * c * e > 1:
            return "only a transformer supports tensor, context or expert parallelism"
        if plan.recompute == "selective":
            return "selective recomputation needs a transformer"
        if plan.schedule == "interleaved":
            return "an interleaved schedule needs equal stages: the model's layers differ"
    else:
        if shape.heads % t:
            return f"tensor {t} does not divide {shape.heads} heads"
        if (shape.kv_heads or shape.heads) % t and t % (shape.kv_heads or shape.heads):
            return f"tensor {t} does not divide {shape.kv_heads} key-value heads"
        for width in (shape.inner, shape.shared_ffn, shape.dense_ffn):
            if width % t:
                return f"tensor {t} does not divide {width} inner channels"
        if shape.sequence % (2 * c) and c > 1:
            return f"context {c} does not divide a sequence of {shape.sequence} in halves"
        if shape.sequence // c % t and plan.sequence_parallel:
            return f"sequence parallelism over {t} does not divide a sequence of {shape.sequence // c}"
        if shape.experts % e:
            return f"expert {e} does not divide {shape.experts} experts"
        if e > 1 and plan.data * c % e:
            return f"expert {e} does not divide data {plan.data} x context {c}"
    return (_why_invalid_stages(plan, task.model.depth) if plan.pipeline > 1 else None) or _why_invalid_combination(
        plan, task
    )


def _why_invalid_stages(plan: Strategy, layers: int) -> str | None:
    p = plan.pipeline
    if not plan.layers:
        if layers % (p * plan.chunks):
            equal = ": an interleaved schedule needs equal ones" if plan.schedule == "interleaved" else ""
            return f"pipeline {p} x {plan.chunks} chunks does not divide {layers} layers{equal}"
    elif len(plan.layers) != p or sum(plan.layers) != layers or min(plan.layers) < 0:
        return f"stages of {format_runs(plan.layers)} layers are not {layers} layers on {p} stages"
    elif plan.schedule == "interleaved":
        return "an interleaved schedule needs equal stages"
    return None


def _why_invalid_combination(plan: Strategy, task: Task) -> str | None:
    t = plan.tensor
    p = plan.pipeline
    batch = task.batch
    if t > task.cluster.per_host:
        return f"tensor {t} is more than the {task.cluster.per_host} devices of a host"
    if plan.recompute == "selective" and task.practice.attention != "plain":
        return "selective recomputation: fused attention keeps no scores that could be left out"
    if plan.sequence_parallel and t == 1:
        return "sequence parallelism without tensor parallelism"
    if (plan.schedule == "interleaved") != (plan.chunks > 1):
        return f"{plan.schedule} with {plan.chunks} chunks"
    if p == 1 and plan.schedule != "1f1b":
        return f"{plan.schedule} without a pipeline"
    if plan.chunks > 1 and plan.micro_batches(batch) % p:
        return f"{plan.micro_batches(batch)} micro-batches are not a multiple of {p} interleaved stages"
    if plan.shard and plan.data * plan.context == 1:
        return f"ZeRO {plan.shard} without data parallelism"
    if plan.shard == 2 and p > 1:
        return "ZeRO 2 under a pipeline: gradients would move for each micro-batch"
    if task.is_for_train and (missing := missing_in_train(plan, task)):
        return f"`paceline train` lacks {missing[0]}"
    if task.is_for_train and plan.shard == 1 and task.cluster.hosts > 1:
        return "`paceline train` lacks ZeRO stage 1 on several hosts"
    return None


def missing_in_train(plan: Strategy, task: Task) -> list[str]:
    """Name the parts of a strategy that `paceline train` cannot run. It runs ZeRO 1 on servers, and ZeRO 3 as FSDP."""
    shape = task.model.shape
    kv_heads, experts = (shape.kv_heads or shape.heads, shape.experts) if shape else (0, 1)
    parts = (
        (plan.context > 1, f"context parallelism of {plan.context}"),
        (plan.expert > 1, f"expert parallelism of {plan.expert}"),
        (plan.schedule == "zero-bubble", "the zero-bubble schedule"),
        (plan.sequence_parallel, "sequence parallelism"),
        (plan.recompute == "selective", "selective recomputation"),
        (plan.shard == 2, "ZeRO stage 2"),
        (plan.shard == 1 and plan.tensor * plan.pipeline > 1, "ZeRO stage 1 for a split model"),
        (kv_heads % plan.tensor, "copies of key-value heads on tensor ranks"),
        (experts > 1 and plan.tensor > 1, "tensor parallelism within experts"),
        (0 in plan.layers, "stages without blocks"),
    )
    return [name for applies, name in parts if applies]
