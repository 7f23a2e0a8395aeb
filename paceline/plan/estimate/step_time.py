"""Estimate the time of a whole training step, by category."""

import functools
from collections.abc import Callable, Sequence
from operator import attrgetter
from typing import Any, NamedTuple, cast

from paceline.costs import codecs, pipeline
from paceline.costs.units import Count, Seconds
from paceline.plan.estimate import block_time
from paceline.plan.estimate import communication_time as comm
from paceline.plan.estimate.block_time import BlockTime
from paceline.plan.estimate.cluster import exposed_s
from paceline.plan.estimate.pipeline_stages import LocalParams, Stage, max_local_params, peak_stages
from paceline.plan.estimate.strategy import Strategy
from paceline.plan.estimate.task import Task
from paceline.plan.models.description import Layer
from paceline.plan.pace import SYNCHRONOUS, Pace


class StepTime(NamedTuple):
    """Breakdown of a step's time. `tensor_s`, `pipeline_s` and `data_s` are exposed communication within a stage,
    between stages and between replicas. `head_s` covers embedding and head, `wait_s` waiting for stragglers, and
    `tied_s` the all-reduce of a tied embedding."""

    compute_s: float
    recompute_s: float = 0.0
    tensor_s: float = 0.0
    head_s: float = 0.0
    pipeline_s: float = 0.0
    bubble_s: float = 0.0
    data_s: float = 0.0
    optimizer_s: float = 0.0
    wait_s: float = 0.0
    tied_s: float = 0.0

    @property
    def total_s(self) -> float:
        return sum(self)

    @property
    def busy_s(self) -> float:
        """The slowest stage's own work, excluding idle time, the update and gradient synchronization."""
        return self.total_s - self.bubble_s - self.data_s - self.optimizer_s - self.wait_s - self.tied_s

    def by_kind(self) -> dict[str, float]:
        """Return the non-zero times by category."""
        return {name.removesuffix("_s"): seconds for name, seconds in self._asdict().items() if seconds}


class StageTime(NamedTuple):
    """A stage's time per micro-batch: `layers` blocks, embedding and head (`ends_s`), and sending (`hop_s`)."""

    block: BlockTime
    layers: float
    ends_s: float
    hop_s: float = 0.0

    @property
    def total_s(self) -> float:
        return self.layers * self.block.total_s + self.ends_s + self.hop_s


def cached_by[Method: Callable[..., Any]](*names: str) -> Callable[[Method], Method]:
    """Cache an estimator method by the named strategy fields and its other arguments."""
    parts = attrgetter(*names)

    def add(method: Method) -> Method:
        @functools.wraps(method)
        def call(estimator: StepEstimator, plan: Strategy, *rest: Any) -> Any:
            key = (method, parts(plan), *rest)
            found = estimator.cache.get(key)
            if found is None:
                found = estimator.cache[key] = method(estimator, plan, *rest)
            return found

        return call  # type: ignore[return-value]

    return add


class StepEstimator:
    """Estimates step times for one task, caching terms that strategies share."""

    def __init__(self, task: Task) -> None:
        self.task = task
        self.cluster = task.cluster
        self.practice = task.practice
        self.cache: dict[tuple[object, ...], Any] = {}

    @cached_by("tensor", "context", "expert", "micro_batch", "sequence_parallel", "recompute")
    def blocks(self, plan: Strategy) -> tuple[BlockTime, BlockTime, BlockTime]:
        """Return the times of a layer, the embedding and the head. A non-transformer counts as one layer."""
        task = self.task
        shape = self.task.model.shape
        none = BlockTime(0.0, 0.0)
        if shape is None:
            return block_time.generic_layers(task, plan, task.model.layers), none, none
        ends = (block_time.embedding(task, shape, plan), block_time.head(task, shape, plan))
        return block_time.layer(task, shape, plan), *ends

    def step(self, plan: Strategy, pace: Pace = SYNCHRONOUS) -> StepTime:
        """Estimate one step of a valid strategy."""
        return self.total_step(plan, plan.micro_batches(self.task.batch), self.slowest(plan), self._mean_s(plan), pace)

    def total_step(
        self,
        plan: Strategy,
        m: int,
        slowest: StageTime,
        mean_s: float,
        pace: Pace = SYNCHRONOUS,
        held: LocalParams | None = None,
        mean_hop_s: float | None = None,
    ) -> StepTime:
        """Combine stage times into a step of `m` micro-batches: Σ t + (m − 1) max t.

        `mean_s` and `mean_hop_s` are the mean layer and send times per stage; the latter defaults to the slowest
        stage's. `held` is the parameters to synchronize and update, by default the largest stage's.
        """
        block, layers, ends_s, hop_s = slowest
        data_s = self._data_s(plan, pace, block, layers, m, held)
        if plan.is_sharded_pipeline:  # each micro-batch waits for its weights, also while the pipeline fills
            mean_s += data_s / m
            data_s += self._replicated_s(plan, pace, held)
        times = StepTime(
            compute_s=m * layers * (block.forward_s + block.backward_s),
            recompute_s=m * layers * block.recompute_s,
            tensor_s=m * layers * block.exchange_s,
            head_s=m * ends_s,
            pipeline_s=m * hop_s,
            bubble_s=self._bubble_s(plan, m, mean_s, hop_s if mean_hop_s is None else mean_hop_s),
            data_s=data_s,
            optimizer_s=self._optimizer_s(plan, held),
            tied_s=self._tied_s(plan),
        )
        if not self.cluster.jitter:
            return times
        own = plan.devices // plan.data
        return times._replace(wait_s=pace.wait_s(times.total_s, self.cluster.jitter, plan.data, own))

    def slowest(self, plan: Strategy) -> StageTime:
        block, first, last = self.blocks(plan)
        p = plan.pipeline
        shape = self.task.model.shape
        if p == 1:
            return StageTime(block, shape.layers if shape else 1, first.total_s + last.total_s)
        if plan.layers:
            return self._slowest_of_uneven(plan)
        assert shape is not None
        return StageTime(block, shape.layers / p, max(first.total_s, last.total_s), self._hop_s(plan))

    @cached_by("tensor", "pipeline", "context", "expert", "micro_batch", "sequence_parallel", "recompute", "layers")
    def _slowest_of_uneven(self, plan: Strategy) -> StageTime:
        return max(
            (self.stage(plan, each) for each in peak_stages(self.task.model, plan)), key=lambda each: each.total_s
        )

    def stage(self, plan: Strategy, stage: Stage) -> StageTime:
        """Estimate one pipeline stage, including its sends."""
        block, first, last = self.blocks(plan)
        model = self.task.model
        if model.shape is not None:
            ends_s = stage.first * first.total_s + stage.last * last.total_s
            return StageTime(block, stage.layers, ends_s, self._hop_s(plan))
        part = model.part(stage.start, stage.end)
        return StageTime(
            block_time.generic_layers(self.task, plan, part), 1, 0.0, 0.0 if stage.last else self.sent_s(plan, part)
        )

    @cached_by("tensor", "pipeline", "context", "expert", "micro_batch", "sequence_parallel", "recompute", "layers")
    def unevenness_s(self, plan: Strategy) -> float:
        """Return an upper bound on the time per micro-batch that rebalancing the stages could save."""
        block, first, last = self.blocks(plan)
        slowest = self.slowest(plan)
        least_s = self._mean_s(plan) + (first.total_s + last.total_s) / plan.pipeline
        if shape := self.task.model.shape:
            least_s = max(least_s, (shape.layers // plan.pipeline + 1) * block.total_s) + slowest.hop_s
        return max(0.0, slowest.total_s - least_s)

    def _mean_s(self, plan: Strategy) -> float:
        """Return the mean layer time per stage and micro-batch."""
        shape = self.task.model.shape
        return (shape.layers if shape else 1) / plan.pipeline * self.blocks(plan)[0].total_s

    def sent_s(self, plan: Strategy, part: Sequence[Layer]) -> float:
        """Time sending the outputs of these non-transformer layers and receiving their gradients."""
        nbytes = part[-1].sent_bytes * self.task.width / self.task.model.width * plan.micro_batch if part else 0.0
        return 2 * self._to_next_stage_s(plan, nbytes) if nbytes else 0.0

    def _bubble_s(self, plan: Strategy, m: int, mean_s: float, hop_s: float) -> float:
        """Return a stage's idle time. Zero-bubble defers weight gradients, which are half of backward.

        Under FSDP they already hide the transfers, so they cannot fill the bubble as well.
        """
        if plan.pipeline == 1:
            return 0.0
        if plan.schedule != "zero-bubble" or plan.is_sharded_pipeline:
            return self._idle(plan, m) * m * (mean_s + hop_s)
        block = self.blocks(plan)[0]
        backward = Seconds(mean_s * block.backward_s / block.total_s)
        times = (Seconds(mean_s + hop_s - backward), backward)
        return pipeline.bubble(Count(plan.pipeline), Count(m), plan.schedule, Count(1), *times) * m * (mean_s + hop_s)

    @cached_by("pipeline", "chunks")
    def _idle(self, plan: Strategy, m: int) -> float:
        return float(pipeline.bubble(Count(plan.pipeline), Count(m))) / plan.chunks

    @cached_by("pipeline", "chunks", "tensor", "data", "context", "micro_batch")
    def _hop_s(self, plan: Strategy) -> float:
        """Time sending activations forward and gradients back, once per chunk."""
        shape = self.task.model.shape
        if plan.pipeline == 1 or shape is None:
            return 0.0
        payload = self.task.width * plan.micro_batch * shape.sequence / plan.context * shape.hidden / plan.tensor
        return 2 * plan.chunks * self._to_next_stage_s(plan, payload)

    def _to_next_stage_s(self, plan: Strategy, nbytes: float) -> float:
        """Time a send between the most distant adjacent stages, which limit the whole pipeline."""
        stage = plan.devices // plan.pipeline
        if plan.devices <= self.cluster.per_host:
            return self.cluster.inner.transfer_s(nbytes)
        return comm.send_s(self.cluster, nbytes, stage if plan.devices > self.cluster.group_devices else 0)

    @cached_by("tensor", "pipeline", "data", "context")
    def _tied_s(self, plan: Strategy) -> float:
        """Time the all-reduce of a tied embedding between the first and last stage: two half-size sends."""
        shape = self.task.model.shape
        if plan.pipeline == 1 or shape is None or not shape.tied:
            return 0.0
        nbytes = self._gradient_width * shape.vocabulary * shape.hidden / plan.tensor
        return 2 * self._to_next_stage_s(plan, nbytes / 2)

    @property
    def _gradient_width(self) -> int:
        return 4 if self.practice.accumulates else self.task.width

    def _data_s(
        self, plan: Strategy, pace: Pace, block: BlockTime, layers: float, m: int, held: LocalParams | None
    ) -> float:
        """Return the mean exposed data-parallel communication per step. It overlaps with the layers' total time,
        including their exposed communication, so that the same compute does not hide two transfers."""
        if plan.data * plan.context == 1:
            return 0.0
        forward_s = layers * (block.forward_s + block.forward_comm_s)
        backward_s = layers * block.total_s - forward_s
        if pace.placement == "dedicated":
            return self._exposed(self._servers_s(plan, pace, held), forward_s + backward_s)
        if pace.compresses_sum(plan.shard):
            terms_s, after_s = self._compressed_sum_s(plan, pace, held)
            return self._exposed(terms_s, backward_s) + after_s
        gradients_s, weights_s = self._rings_s(plan, pace, layers, held)
        if plan.shard == 0:
            return self._exposed(2 * gradients_s, backward_s)
        if plan.shard == 1:
            return self._exposed(gradients_s, backward_s) + self._exposed(weights_s, forward_s)
        if plan.shard == 2:
            return m * self._exposed(gradients_s, backward_s) + self._exposed(weights_s, forward_s)
        again = self.practice.gathers - 1 if plan.recompute == "full" else 1
        return m * (self._exposed(weights_s, forward_s) + self._exposed(gradients_s + again * weights_s, backward_s))

    @cached_by("tensor", "pipeline", "data", "context", "expert", "shard", "layers")
    def _rings_s(self, plan: Strategy, pace: Pace, layers: float, held: LocalParams | None) -> tuple[float, float]:
        """Time the gradient reduce-scatter and the weight all-gather. Context and data ranks are placed next to tensor
        ranks, and expert replicas further apart. ZeRO-3 sends layer by layer; other stages send buckets."""
        count = plan.data * plan.context
        held = held or max_local_params(self.task.model, plan)
        cluster = self.cluster
        flat = self.practice.flat
        t = plan.tensor
        dense = comm.strided(cluster, count, t)
        copies = comm.strided(cluster, count // plan.expert, t * plan.expert)

        def gather_s(width: float) -> float:
            at_once = max(1.0, layers if plan.shard == 3 else held.total * width / comm.BUCKET_BYTES)
            dense_s = comm.gather_s(cluster, held.dense * width / at_once, dense, flat)
            return (
                at_once * (dense_s + comm.gather_s(cluster, held.expert * width / at_once, copies, flat)) / pace.every
            )

        sent = 1.0 if plan.shard == 3 else held.trained
        return gather_s(pace.coded_bytes(self._gradient_width) * held.trained), gather_s(self.task.width * sent)

    @cached_by("tensor", "pipeline", "data", "context", "expert", "layers")
    def _compressed_sum_s(self, plan: Strategy, pace: Pace, held: LocalParams | None) -> tuple[float, float]:
        """Time a compressed sum: the transfers that can overlap the last backward pass, and all else."""
        held = held or max_local_params(self.task.model, plan)
        elements = round(held.total * held.trained)
        nbytes = min(codecs.dense(Count(elements), cast(codecs.Codec, pace.codec)), elements * self._gradient_width)
        ranks = comm.strided(self.cluster, plan.data * plan.context, plan.tensor)
        terms_s, sums_s = comm.compressed_sum_s(self.cluster, nbytes, ranks)
        # The codec reads each gradient and one residual, and writes the other residual and the sum.
        coding_s = self.cluster.moved_s(elements * (2 * self._gradient_width + codecs.FEEDBACK_BYTES))
        return terms_s / pace.every, (sums_s + coding_s) / pace.every

    @cached_by("tensor", "pipeline", "data", "context", "expert", "layers")
    def _replicated_s(self, plan: Strategy, pace: Pace, held: LocalParams | None) -> float:
        """Time the all-reduce of the gradients that FSDP does not shard, which follows the last micro-batch."""
        held = held or max_local_params(self.task.model, plan)
        ranks = comm.strided(self.cluster, plan.data * plan.context, plan.tensor)
        nbytes = pace.coded_bytes(self._gradient_width) * held.replicated
        return comm.reduce_s(self.cluster, nbytes, ranks, self.practice.flat) if nbytes else 0.0

    def _servers_s(self, plan: Strategy, pace: Pace, held: LocalParams | None) -> float:
        """Time a push to and a pull from dedicated servers."""
        cluster = self.cluster
        held = held or max_local_params(self.task.model, plan)
        away = cluster.group_devices if cluster.devices > cluster.group_devices else 0
        width = pace.coded_bytes(self._gradient_width) + self.task.width
        return comm.send_s(cluster, width * held.total * held.trained, away) / pace.every

    def _exposed(self, transfer_s: float, compute_s: float) -> float:
        return exposed_s(transfer_s, compute_s) if self.practice.data_overlap else transfer_s

    @cached_by("tensor", "pipeline", "data", "context", "expert", "shard", "layers")
    def _optimizer_s(self, plan: Strategy, held: LocalParams | None) -> float:
        held = held or max_local_params(self.task.model, plan)
        owned = held.sharded(plan) if plan.shard else held.total
        return self.cluster.moved_s(block_time.optimizer_bytes(self.task) * owned * held.trained)
