"""The loaders that `Accelerator.prepare` returns."""

from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch
from accelerate.state import GradientState

from paceline.errors import DataError
from paceline.train.lockstep import (
    BatchInfo,
    EvaluationLoader,
    LoaderWrapper,
    Lockstep,
    LoopCheckpoints,
    RetryDetector,
    ShardedLoader,
)
from paceline.utils.log import notice

BYPASSED = (
    "training does not use the loader that prepare() returned, so every worker trains on the same batches. To skip "
    "batches, call the method accelerator.skip_first_batches(loader, n) instead of the function"
)
CACHED = (
    "training continues after the prepared loader ended, as with itertools.cycle(), so a short last batch "
    "may count too much. Iterate over the loader again instead"
)
OTHER_ORDER = (
    "the loader would continue the epoch of load_state() in another order, and so repeat some examples and omit others",
    "keep the data as it was, and give the sampler no generator of its own",
)


class TrainingLoader(ShardedLoader):
    """A shard of the training data. An iteration that starts with gradients disabled is an evaluation."""

    for_evaluation: EvaluationLoader
    on_replayed_epoch: Callable[[], None]

    def __init__(self, loader: Any, lockstep: Lockstep, split_batches: bool, checkpoints: LoopCheckpoints) -> None:
        super().__init__(loader, lockstep, split_batches)
        self._is_exhausted = self._is_in_pass = False
        self._drawn = 0
        self._saved_order = ""
        self._checkpoints = checkpoints
        self._retries = RetryDetector()
        self.open_pass = checkpoints.batches
        checkpoints.follow(self)

    def state_dict(self) -> dict[str, Any]:
        """Return the epoch of the next batch, and the number of batches before it."""
        if self._is_in_pass and not self._loader.end_of_dataloader:
            order = self.digest if self.sizes[0] is not None else ""  # A stream's digest depends on where it starts.
            return {"epoch": self.epoch, "batches": self._drawn, "seed": self.seed, "order": order}
        return {"epoch": self.epoch + 1, "batches": self.skipped, "seed": self.seed}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Let the next pass continue at a position that `state_dict` has returned."""
        self._checkpoints.check_not_ahead(state["epoch"], state["batches"])
        self.seed = state["seed"]
        self.seek(0, state["epoch"], [])
        self.skipped = state["batches"]
        self._loader.iteration = state["epoch"]
        self._saved_order = state.get("order", "") if self.skipped else ""

    def skip_epoch(self) -> None:
        super().skip_epoch()
        self._loader.iteration += 1  # accelerate passes it to the sampler's set_epoch().

    def expect_forward(self) -> None:
        """Match the next forward pass with the batch that `begin_backward` will take."""
        if self.pending:
            self._lockstep.loop.expect_examples(self.pending[0].examples)

    def begin_backward(self) -> None:
        """Match a backward pass with the oldest batch that had none, or else with the same batch as the last one."""
        if self.pending:
            self._lockstep.begin_batch(self.pending.popleft())
        elif self._is_exhausted:
            if self._lockstep.world > 1:  # Only an average among workers weights a batch by its size.
                notice(CACHED)
            self._lockstep.begin_batch(BatchInfo())
        elif not self._passes and self._lockstep.world > 1:
            notice(BYPASSED)

    def __iter__(self) -> Iterator[Any]:
        lockstep = self._lockstep
        if not torch.is_grad_enabled():
            yield from self.for_evaluation
            return
        if not lockstep.loop.begin_pass():
            return
        self._checkpoints.on_script_pass()
        if self._checkpoints.skip_completed_epoch():
            self.skipped = 0  # The script may have skipped the first batches of this epoch, and not of the next.
            if not self._retries.is_retry():
                self._checkpoints.on_empty_epoch()
                self.on_replayed_epoch()
                return
            while self._checkpoints.skip_completed_epoch():
                pass
        self._is_exhausted = False
        self._is_in_pass = True
        consumed = self._checkpoints.consumed_before_resume()
        self._drawn = self.skipped + (consumed or 0)
        try:
            for batch in _as_active(self, super().__iter__()):
                if lockstep.worker.stopped:
                    break
                lockstep.batch = self.pending[-1]
                lockstep.has_read_in_full = False
                if self._saved_order not in ("", self.digest):
                    raise DataError(*OTHER_ORDER)
                self._drawn += 1
                self._saved_order = ""
                if consumed is not None:
                    yield from self._checkpoints.dummies(batch, consumed, length=self.length_if_known())
                    consumed = None
                self.expect_forward()
                yield batch
        finally:
            self._is_in_pass = False
            lockstep.end_batch()
            lockstep.loop.end_training(is_certain=False)
        self._is_exhausted = True
        lockstep.end_epoch()


class PreparedEvaluationLoader(EvaluationLoader):
    """An evaluation loader that the script iterates itself."""

    def __iter__(self) -> Iterator[Any]:
        return _as_active(self, super().__iter__())


def _as_active(loader: LoaderWrapper, batches: Iterator[Any]) -> Iterator[Any]:
    """Let `gradient_state` name the script's `loader` at each batch, instead of the copy that has read the batch."""
    state = GradientState()

    def replace(old: Any, new: Any) -> None:
        state.dataloader_references = [new if each is old else each for each in state.dataloader_references]

    for batch in batches:
        if (copy := state.active_dataloader) is None or isinstance(copy, LoaderWrapper):  # The copy has ended.
            yield batch
            continue
        vars(loader).update(end_of_dataloader=copy.end_of_dataloader, remainder=copy.remainder)
        replace(copy, loader)
        try:
            yield batch
        finally:
            replace(loader, copy)


class SkippingLoader(LoaderWrapper):
    """Reads the next epoch of the training loader without its first batches."""

    def __init__(self, loader: TrainingLoader, skipped: int) -> None:
        super().__init__(loader, loader._lockstep)
        self._skipped = skipped

    def __len__(self) -> int:
        return len(self._loader) - self._skipped

    def __iter__(self) -> Iterator[Any]:
        self._loader.skipped = self._skipped
        return iter(self._loader)
