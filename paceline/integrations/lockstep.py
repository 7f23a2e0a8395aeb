"""Keep the workers of a library's training loop at the same step, and weight their micro-batches.

Training libraries evaluate, log, save and stop by their own step count, so every worker must make the same steps.
"""

from __future__ import annotations

import functools
import socket
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from paceline.errors import DataError, JobError, ModelError, ScriptError, WorkerLost
from paceline.integrations.accumulation import AccumulationDetector
from paceline.integrations.loss_weight import count_targets
from paceline.job import Job
from paceline.log import notice
from paceline.runtime.api.join import join
from paceline.runtime.check.plain_worker import PlainWorker
from paceline.train.worker import Worker

TIMEOUT_S = 1800.0

PADDED = (
    "the labels contain padding (-100), but the loss is not a plain mean cross-entropy, so batches are "
    "weighted by examples. If it is a mean over tokens, call worker.weight(tokens) before the backward pass"
)
LATE_ACCUMULATION = (
    "the script began to accumulate gradients after {steps} steps, so one step weights the workers' batches "
    "only approximately. Later steps are exact. To avoid this, use the library's gradient accumulation setting"
)


@dataclass(frozen=True, slots=True)
class BatchInfo:
    """The size of a micro-batch. A filler, which repeats another worker's batch, has 0 `examples`."""

    examples: int = 1
    is_padded: bool = False


class Lockstep:
    """One worker of a library's training loop. Every worker must make the same calls in the same order."""

    def __init__(self, worker: Worker | None, timeout_s: float = TIMEOUT_S) -> None:
        if worker is not None and not isinstance(worker, Worker | PlainWorker):
            fix = (
                "pass the train function's argument, or the result of paceline.join(). A federation needs a plain loop"
            )
            raise ScriptError(f"Expected a paceline worker, but got a {type(worker).__name__}", fix)
        self.worker = worker = worker or join()
        _check(worker.job)
        self.loop = worker.library_loop()
        self.rank, self.world = worker.rank, worker.world
        self.timeout_s = timeout_s
        self.is_prepared = False
        self.steps = self.backward_passes = 0
        self._optimizers: Sequence[torch.optim.Optimizer] = ()
        self._synchronized_at = 0
        self._batch = BatchInfo()
        self._stated: float | None = None
        self._detector = AccumulationDetector(0)
        self._ungathered_weight: float | None = None
        self._record = worker.record_weight
        hosts = self.gather("start", socket.gethostname())
        self.local_rank = sum(rank < self.rank and host == hosts[self.rank] for rank, host in hosts.items())
        self.node_rank = list(dict.fromkeys(hosts.values())).index(hosts[self.rank])

    def prepare(self, models: Sequence[nn.Module], optimizers: Sequence[torch.optim.Optimizer]) -> list[Any]:
        """Start training together, and return the optimizers that exchange gradients."""
        if self.worker.version >= 0:
            fix = "start one run for each training stage, and prepare all optimizers of a stage in one call"
            raise ModelError("Training was started twice in one run", fix)
        prepared = list(self.worker.prepare(*models, *optimizers)[len(models) :])
        self._detector, self._optimizers = AccumulationDetector(len(prepared)), optimizers
        for index, optimizer in enumerate(prepared):
            optimizer.register_step_post_hook(functools.partial(self._count_step, index))
        self.worker.record_weight = self._state_weight
        self.is_prepared = True
        return prepared

    def _count_step(self, optimizer: int, *_: Any) -> None:
        if self._stated is not None:
            raise DataError("worker.weight() was called after the backward pass", "call it just before each one")
        self.steps += 1
        self._detector.on_step(optimizer)

    @property
    def is_between_steps(self) -> bool:
        """Whether no accumulated gradients wait for a step."""
        groups = [group for index in self._detector.unstepped for group in self._optimizers[index].param_groups]
        return all(parameter.grad is None for group in groups for parameter in group["params"])

    def state_dict(self) -> dict[str, Any]:
        return {"steps": self.steps, "synchronized": self._synchronized_at, "detector": self._detector.state_dict()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.steps, self._synchronized_at = state["steps"], state["synchronized"]
        self._detector.load_state_dict(state["detector"])

    # Collectives ------------------------------------------------------------------------------------------------------

    def gather(self, name: str, value: Any = None) -> dict[int, Any]:
        """Return every worker's `value`, by rank."""
        return self.worker.all_gather(f"{name}, step {self.steps}", value, self.timeout_s)

    def broadcast(self, name: str, value: Any, source: int = 0) -> Any:
        """Return the `value` of worker `source`."""
        values = self.gather(name, value if self.rank == source else None)
        if source not in values:
            fix = "start a new run from the last saved weights"
            raise WorkerLost(f"The others need worker {source} for {name!r}, but it has left the run", fix)
        return value if self.rank == source else values[source]

    def synchronize(self) -> None:
        """Give all workers the same weights. If no step was made since the last call, one worker may call it alone."""
        if self._synchronized_at != self.steps:
            self._synchronized_at = self.steps
            self.worker.synchronize()

    def check_all_present(self) -> None:
        """Wait for the other workers, and warn if the shard of a failed one was not trained on."""
        present = self.gather("end of training data")
        for rank in sorted(set(range(self.world)) - set(present)):
            notice(f"worker {rank} has left the run, and no other worker trains on its share of the data")

    # Weights ----------------------------------------------------------------------------------------------------------

    def begin_batch(self, batch: BatchInfo) -> None:
        """Name the micro-batch that the next losses are computed from."""
        self._batch = batch
        self._detector.on_batch()

    def _state_weight(self, amount: float) -> None:
        self._stated = (self._stated or 0.0) + amount

    def weigh(self, loss: Tensor, accumulation: int | None, window_tokens: float | None = None) -> tuple[float, float]:
        """Add the current micro-batch to the weight of this worker's step.

        Args:
            loss: The micro-batch's loss, before its backward pass.
            accumulation: The number of micro-batches in a step, or None if the script decides when to step.
            window_tokens: The tokens of all these micro-batches, if the library divides a summed loss by them.

        Returns:
            The factor to multiply the loss by, and the weight that was added.
        """
        self._detector.on_backward()
        self.backward_passes += 1
        may_accumulate = self._detector.may_accumulate if accumulation is None else accumulation > 1
        previous, self._ungathered_weight = self._ungathered_weight, None
        is_real = self._batch.examples > 0
        count = self._stated if self._stated is not None else count_targets(loss)
        self._stated = None
        if count is None and window_tokens is not None:
            factor, weight = float(is_real), window_tokens / (accumulation or 1)
        else:
            if count is None and self._batch.is_padded and self.world > 1:
                notice(PADDED)
            weight = float(self._batch.examples if count is None else count * is_real)
            factor = float(weight > 0)
            if may_accumulate and not self.worker.steps_locally:
                # One process takes the mean within each micro-batch and then adds the means. One weight for the whole
                # step cannot express that, so each loss is scaled by its share of the workers' common micro-batch.
                counts, earlier = zip(*self.gather("backward pass", [weight, previous]).values(), strict=True)
                if accumulation is None and len(set(earlier)) > 1:
                    notice(LATE_ACCUMULATION.format(steps=self.steps))
                mean = sum(counts) / len(counts)
                factor, weight = weight / mean if mean else 0.0, mean
            elif not may_accumulate:
                self._ungathered_weight = weight
        self._record(weight)
        return factor, weight


def _own_precision(precision: str) -> str:
    return (
        f"the library manages autocast and loss scaling: use TrainingArguments({precision}=True), "
        f'Accelerator(mixed_precision="{precision}") or Lightning\'s precision="{precision.removeprefix("fp")}-mixed"'
    )


def _check(job: Job) -> None:
    """Raise JobError for settings that need a plain training loop."""
    unsupported = [
        (job.max_workers > job.workers, f"{job.workers} to {job.max_workers} workers", "set a fixed number of workers"),
        (not job.when.in_step, f"when = {job.when}", 'set when = "bsp"; on a slow link, add every = "auto"'),
        (job.exchange.kind == "gossip", 'via = "gossip"', 'set via = "servers" or "allreduce"'),
        (job.accumulate > 1, f"accumulate = {job.accumulate}", "use the library's gradient accumulation setting"),
        (job.parallel.ranks > 1, f"parallel = {job.parallel}", "split the model in a plain loop with worker.prepare()"),
        (job.precision != "fp32", f'precision = "{job.precision}"', _own_precision(job.precision)),
    ]
    for applies, setting, fix in unsupported:
        if applies:
            raise JobError(f"The Hugging Face and Lightning integrations do not support {setting}", fix)
