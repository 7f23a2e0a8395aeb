"""Keep the workers of a library's training loop at the same step, and weight their micro-batches."""

import functools
import itertools
import math
import weakref
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from paceline.errors import DataError
from paceline.train.base_worker import BaseWorker
from paceline.train.checks.loss_reduction import count_targets
from paceline.train.library_loop import RunLoop
from paceline.train.lockstep.accumulation import AccumulationDetector
from paceline.train.lockstep.peers import TIMEOUT_S, Peers
from paceline.train.lockstep.process_group import provide_process_group
from paceline.train.patches import clipping
from paceline.train.resume import object_registry
from paceline.utils.log import notice

PADDED = (
    "the labels contain padding (-100), but the loss is not a plain mean cross-entropy, so batches are "
    "weighted by examples. If it is a mean over tokens, call worker.weight(tokens) before the backward pass"
)
LATE_ACCUMULATION = (
    "the script began to accumulate gradients after {steps} steps, so one step weights the workers' batches only "
    "approximately. Use the library's gradient accumulation setting"
)
PLAIN_BACKWARD = (
    "a plain backward() cannot weigh batches of unequal size over several micro-batches or fsdp ranks, so this step "
    "differs from one process. Call self.manual_backward(loss)"
)
PARTIAL_CLIPPING = (
    "the loss has parameters that are not clipped, so each gradient is sent a second time to find the model's norm. "
    "For faster steps, turn clipping off, or make these parameters a part of the model"
)


@dataclass(frozen=True, slots=True)
class BatchInfo:
    """The size of a micro-batch, and the `length` of its loader if that is known.

    A filler, which repeats another worker's batch, has 0 `examples`. `number` counts an `epoch`'s batches from 1.
    """

    examples: int = 1
    is_padded: bool = False
    length: int = 0
    epoch: int = 0
    number: int = 0


class Lockstep(Peers):
    """One process of a library's training loop.

    Attributes:
        batch: The current micro-batch.
        evaluated: The `EvaluationBatch` that is being computed, if any.
        has_read_in_full: Whether all workers have just evaluated all of the same data.
        on_training: Gets True when a training phase begins, and False when it has ended.
    """

    def __init__(self, worker: BaseWorker, timeout_s: float = TIMEOUT_S) -> None:
        super().__init__(worker, timeout_s)
        self.backward_passes = 0
        self.batch = BatchInfo()
        self.evaluated: Any = None
        self.on_training: Callable[[bool], object] = lambda _: None
        self.has_read_in_full = self._has_process_group = False
        self._optimizers: Sequence[torch.optim.Optimizer] = ()
        self._loss_parameters = nn.ParameterList()
        self._synchronized_at = 0
        self._stated: float | None = None
        self._is_counted = False
        self._detector = AccumulationDetector(0)
        self._ungathered_weight: float | None = None
        self._unweighed: dict[int, list[int] | None] = {}
        """The sizes of each optimizer's batches since its last step, or None once `weigh` has seen one of them."""
        self._largest_batch = 0
        self._prepared: list[Any] = []
        self._ever_prepared = weakref.WeakSet[torch.optim.Optimizer]()
        self._allowing_plain_backward = weakref.WeakSet[torch.optim.Optimizer]()

    @property
    def is_prepared(self) -> bool:
        return bool(self._prepared)

    def steps_with(self, optimizer: torch.optim.Optimizer) -> bool:
        """Return whether `prepare` has returned this optimizer."""
        return optimizer in self._ever_prepared

    def prepare(self, models: Sequence[nn.Module], optimizers: Sequence[torch.optim.Optimizer]) -> list[Any]:
        """Start training together, and return the optimizers that exchange gradients.

        Parameters that only the optimizers hold, such as those of a loss, are trained as a further model. Each call
        starts a training phase.
        """
        self.loop.begin_training()
        self.on_training(True)
        inside = {parameter for model in models for parameter in model.parameters()}
        stepped = [p for each in optimizers for group in each.param_groups for p in group["params"]]
        self._loss_parameters = nn.ParameterList(p for p in stepped if isinstance(p, nn.Parameter) and p not in inside)
        models = [*models, *([self._loss_parameters] if self._loss_parameters else [])]
        self._prepared = list(self.worker.prepare(*models, *optimizers)[len(models) :])
        self._detector = AccumulationDetector(len(optimizers))
        self._optimizers = optimizers
        self._unweighed = {}
        self._ungathered_weight = None
        for optimizer in itertools.filterfalse(self.steps_with, self._prepared):
            optimizer.register_step_post_hook(self._count_step)
            self._ever_prepared.add(optimizer)
        self.worker.record_weight = self._state_weight
        return list(self._prepared)

    def keep(self, *things: Any) -> None:
        """Save schedulers and loss scalers in paceline's checkpoints. None is ignored."""
        for each in filter(None, things):
            object_registry.register(each)

    def _count_step(self, optimizer: torch.optim.Optimizer, *_: Any) -> None:
        if self._stated is not None:
            raise DataError("worker.weight() was called after the backward pass", "call it just before each one")
        self.steps += 1
        self._detector.on_step(self._prepared.index(optimizer))

    @property
    def is_between_steps(self) -> bool:
        """Whether no accumulated gradients wait for a step."""
        if self.loop.has_deferred_gradients:
            return False
        groups = [group for index in self._detector.unstepped for group in self._optimizers[index].param_groups]
        return all(parameter.grad is None for group in groups for parameter in group["params"])

    def state_dict(self) -> dict[str, Any]:
        return {"steps": self.steps, "synchronized": self._synchronized_at, "detector": self._detector.state_dict()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.steps = state["steps"]
        self._synchronized_at = state["synchronized"]
        self._detector.load_state_dict(state["detector"])

    def synchronize(self) -> None:
        """Give all workers the same weights. If no step was made since the last call, one worker may call it alone."""
        if self._synchronized_at != self.steps:
            self._synchronized_at = self.steps
            self.worker.synchronize()

    def end_epoch(self) -> None:
        """Synchronize, and wait for the others, which warns if a failed worker's shard was not trained on."""
        self.synchronize()
        present = self.gather("end of training data")
        for rank in sorted({rank % self.worker.job.workers for rank in range(self.world) if rank not in present}):
            notice(f"worker {rank} has left the run, and no other worker trains on its share of the data")

    def end_training(self) -> None:
        """Note that the library has made its last step. Another machine's failure then no longer fails the run."""
        self.loop.end_training(is_certain=True)
        if self.steps:
            self.on_training(False)

    @property
    def saved_global_batch(self) -> int | None:
        """The examples in a global batch of the checkpoint that is being resumed, if there is one that knows them."""
        if not (isinstance(self.loop, RunLoop) and self.loop.state.is_replaying):
            return None
        saved = self.loop.state.replay.position.get("library", {})
        _items, examples = saved.get("sizes", (None, None))
        return None if examples is None else int(examples)

    def provide_process_group(self) -> None:
        """Let `torch.distributed` reach all data ranks. A second call does nothing."""
        if not self._has_process_group:
            self._has_process_group = True
            provide_process_group(self)

    # Clipping ---------------------------------------------------------------------------------------------------------

    def clip_grad_norm_(self, parameters: Iterable[Tensor], max_norm: float, norm_type: float = 2.0) -> Tensor:
        """Clip the averaged gradient. After the step, the returned tensor holds that gradient's norm."""
        given = [parameters] if isinstance(parameters, Tensor) else list(parameters)
        leaves_out_loss = bool(self._loss_parameters) and not set(self._loss_parameters) <= set(given)
        is_partial = leaves_out_loss and max_norm < math.inf
        if not is_partial or self.world == 1 or self.worker.job.parallel.ranks > 1 or self.worker.steps_locally:
            return clipping.clip_grad_norm_(given, max_norm, norm_type)
        notice(PARTIAL_CLIPPING)  # An exchange clips all parameters of an optimizer, or none.
        self.worker.average_gradients()
        return clipping.plain_clip_grad_norm_(given, max_norm, norm_type)

    def clip_grad_value_(self, parameters: Iterable[Tensor], clip_value: float) -> None:
        """Clamp the averaged gradient."""
        clipping.clip_grad_value_(parameters, clip_value)

    # Weights ----------------------------------------------------------------------------------------------------------

    def begin_batch(self, batch: BatchInfo) -> None:
        """Name the micro-batch that the next losses are computed from."""
        self.batch = batch
        self._is_counted = False
        self.has_read_in_full = False
        self.worker.is_filler = not batch.examples
        self.loop.expect_examples(batch.examples)
        self._detector.on_batch()
        self._largest_batch = max(self._largest_batch, batch.examples)
        for index, sizes in self._unweighed.items():
            if sizes is not None:
                self._unweighed[index] = [*(sizes if _has_gradients(self._prepared[index]) else ()), batch.examples]
        if batch.number:
            self.loop.begin_batch(batch.epoch, batch.number / batch.length if batch.length else None)

    def end_batch(self) -> None:
        """Record that the loop is no longer at a batch, which may have been a filler."""
        self.batch = BatchInfo()
        self.worker.is_filler = False
        self.loop.expect_examples(None)

    def allow_plain_backward(self) -> None:
        """Weigh the steps whose backward passes the library has not seen. Call this after `prepare`."""
        self._unweighed = {index: [] for index in range(len(self._prepared))}
        for optimizer in self._prepared:
            if optimizer not in self._allowing_plain_backward and hasattr(optimizer, "step_checks"):
                self._allowing_plain_backward.add(optimizer)
                optimizer.step_checks.append(functools.partial(self._weigh_plain_backward, optimizer))

    def _weigh_plain_backward(self, optimizer: torch.optim.Optimizer) -> None:
        if optimizer not in self._prepared or not self._unweighed:
            return
        index = self._prepared.index(optimizer)
        sizes = self._unweighed.get(index)
        self._unweighed[index] = []
        if sizes is None or self._is_counted or not _has_gradients(optimizer):
            return
        sizes = sizes or [self.batch.examples]  # This is a further step on one batch.
        self.backward_passes += 1
        stated = self._stated
        self._stated = None
        if stated is None:
            self.loop.record_unweighted(sum(sizes))
        else:
            self.loop.record_batch(stated * any(sizes), sum(sizes), self.batch.length)
        is_uneven = min(sizes) < self._largest_batch if self.worker.job.parallel.fsdp > 1 else len(set(sizes)) > 1
        if is_uneven and self.world > 1:
            notice(PLAIN_BACKWARD)

    def _state_weight(self, amount: float) -> None:
        self._stated = (self._stated or 0.0) + amount

    def weigh(
        self, loss: Tensor, accumulation: int | None, window_tokens: float | None = None, window_scale: float = 1.0
    ) -> tuple[float, float]:
        """Add the current micro-batch to the weight of this worker's step.

        Args:
            loss: The micro-batch's loss, before its backward pass.
            accumulation: The number of micro-batches in a step, or None if the script decides when to step.
            window_tokens: The tokens of all these micro-batches, if the library divides a summed loss by them.
            window_scale: The factor for such a loss, if `window_tokens` is the mean over the workers.

        Returns:
            The factor to multiply the loss by, and the weight that was added.
        """
        self._detector.on_backward()
        self._unweighed = dict.fromkeys(self._unweighed)
        self.backward_passes += 1
        may_accumulate = self._detector.may_accumulate if accumulation is None else accumulation > 1
        previous = self._ungathered_weight
        self._ungathered_weight = None
        is_real = self.batch.examples > 0
        # Nothing is averaged with the one worker of several machines, and another of them may still compute the count.
        needs_count = not self.worker.job.backend.acts_as_one_process
        count = self._stated if self._stated is not None or not needs_count else count_targets(loss)
        self._stated = None
        if count is None and window_tokens is not None:
            factor = is_real * window_scale
            weight = window_tokens / (accumulation or 1)
        else:
            if count is None and self.batch.is_padded and self.world > 1:
                notice(PADDED)
            weight = float(self.batch.examples if count is None else count * is_real)
            factor = float(weight > 0)
            if may_accumulate and self.world > 1 and not self.worker.steps_locally:
                # One process takes the mean within each micro-batch and then adds the means. One weight for the whole
                # step cannot express that, so each loss is scaled by its share of the workers' common micro-batch.
                counts, earlier = zip(*self.gather("backward pass", [weight, previous]).values(), strict=True)
                if accumulation is None and len(set(earlier)) > 1:
                    notice(LATE_ACCUMULATION.format(steps=self.steps))
                mean = sum(counts) / len(counts)
                factor = weight / mean if mean else 0.0
                weight = mean
            elif not may_accumulate:
                self._ungathered_weight = weight
        self.loop.record_batch(weight, 0 if self._is_counted else self.batch.examples, self.batch.length)
        self._is_counted = True
        return factor, weight


def _has_gradients(optimizer: torch.optim.Optimizer) -> bool:
    return any(p.grad is not None for group in optimizer.param_groups for p in group["params"])
