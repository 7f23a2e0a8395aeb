"""Track which batches a worker's next contribution was computed from, and their weight.

A grant is the id under which the batch dispatcher assigned a batch.
"""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Sequence, Sized
from typing import Any

from torch import Tensor

from paceline.errors import DataError
from paceline.log import notice
from paceline.model import trees
from paceline.protocol.worker.requests import WorkerProtocol
from paceline.train.data.gradient_tracker import GradientTracker

UNCOUNTED = (
    "half or more of the batches had no backward pass of their own, so they do not count in their step's weight. If "
    "the loop merges batches or draws them ahead, call worker.weight(examples)"
)
UNSIZED = (
    "a batch holds no tensor or array that tells its size, so it counts as one example. If batches differ in size, "
    "call worker.weight(examples) for each"
)

UNCOUNTED_STEPS = 3
"""The number of steps with uncounted batches before the warning."""


@dataclasses.dataclass(slots=True, eq=False)
class Batch:
    """A batch that the loop has received. It holds its `grant` until that is contributed or returned.

    The sets hold optimizers: those that its backward pass `reached`, those that have `stepped` since it was drawn, and
    those whose next step is `lost` because this worker timed out and the batch was reassigned.
    """

    pass_index: int
    size: float
    grant: int | None = None
    stated_weight: float | None = None
    reached: set[int] = dataclasses.field(default_factory=set)
    stepped: set[int] = dataclasses.field(default_factory=set)
    lost: set[int] = dataclasses.field(default_factory=set)
    count: int = 1
    """How many of the loader's batches this stands for: several once merged, and 0 for data from elsewhere."""
    is_computed: bool = False
    """Whether it had a backward pass, even if those gradients were discarded."""
    examples: float | None = None
    """Its rows of the dataset, which a stated weight does not replace. If they are unknown, its weight counts."""
    stated_examples: float | None = None


class InFlightBatches:
    """Follows batches from the loader into the worker's contributions.

    A batch belongs to an optimizer's step if gradients arrived after it was drawn, and before the next batch or step. A
    loop may therefore skip a batch, accumulate several, or use one in several steps, of which the first takes the
    grant. Gradients that were assigned without a backward pass cover all batches since the last step. A step without
    gradients has weight 0. If a loop draws several batches first, each backward pass accounts for one of them.
    """

    def __init__(self, contributor: WorkerProtocol | None = None, usual_size: float = 1.0) -> None:
        self.grants: list[int] = []
        """Grants of the next contribution."""
        self.unused: list[int] = []
        """Grants of skipped batches."""
        self.is_last = False
        """Whether no batch follows for now, so that an accumulation window must close."""
        self.is_in_window = False
        """Whether `worker.accumulate` has begun a step that needs further micro-batches."""
        self.is_evaluating = False
        """Whether the current batch was drawn with gradients disabled, and is therefore not sharded."""
        self.is_filler = False
        """Whether the current batch belongs to another worker, so that no stated weight counts."""
        self.is_batch_used = True
        """Whether the current batch has had a step, or a backward pass through `SyncBatchNorm`."""
        self.library_examples: int | None = None
        """The rows of the batch that a library's loop computes. A filler has 0."""
        self._contributor = contributor or WorkerProtocol()
        self._is_open = False
        self.steps = 0
        """The number of optimizer steps that used a batch."""
        self.examples = 0.0
        """The rows of the dataset behind the last result of `take_weight`."""
        self.sizes: set[float] = set()
        """The batch sizes behind that result. It is empty if the script stated the weight."""
        self.used_unsaved_gradients = False
        """Whether that step used gradients from before a point at which a checkpoint could have been taken."""
        self._unsaved: set[int] = set()
        """The optimizers that still hold the gradients which they had at the last such point."""
        self._has_contributed = False
        self._steps_at_batch: int | None = None
        """The value of `steps` when the loop received its last batch in this pass."""
        self._pass_index = 0
        self._usual_size = usual_size
        self._batches = [Batch(self._pass_index, self._usual_size, count=0)]
        self._passes_per_batch: dict[int, int] = {}
        self._draws_first = False
        self.is_weighted = self._is_unsized = False
        self._has_rows = True
        """Whether the last batch's size was counted, and not assumed."""
        self._uncounted_steps = self._uncounted_surplus = 0
        self._trackers: Sequence[GradientTracker] = ()

    def watch(self, trackers: Sequence[GradientTracker]) -> None:
        """Set the gradient tracker of each optimizer."""
        self._trackers = trackers

    @property
    def stopped(self) -> bool:
        """Whether training has ended for this worker: no batch follows."""
        return self._contributor.stopped

    @stopped.setter
    def stopped(self, stopped: bool) -> None:
        self._contributor.stopped = stopped

    # The loader's side ------------------------------------------------------------------------------------------------

    def begin_pass(self) -> None:
        self._has_contributed, self._steps_at_batch = False, None
        self._pass_index += 1

    @property
    def is_between_steps(self) -> bool:
        """Whether the loop has received no batch since its last complete step, or since the start of the pass."""
        return self.steps != self._steps_at_batch and not self.is_in_window

    def mark_save_point(self) -> None:
        """Record that a checkpoint could be taken now, because an optimizer has stepped. Others may not have."""
        if len(self._trackers) > 1:
            self._poll_gradients()
            self._unsaved = {optimizer_index for batch in self._batches for optimizer_index in batch.reached}

    def pop_skipped_grants(self) -> tuple[int, ...]:
        grants, self.unused = tuple(self.unused), []
        return grants

    def release_grants(self) -> tuple[int, ...]:
        """Remove and return all grants that are in no contribution."""
        grants = [batch.grant for batch in self._batches if batch.grant is not None]
        for batch in self._batches:
            batch.grant = None
        return (*self.pop_skipped_grants(), *grants)

    def from_leader(self, value: Any) -> Any:
        """Return the value of the worker's first rank."""
        return value

    def pool(self, place: str, extra: Any = None) -> list[Any]:
        """Let the ranks of a split worker share what they have observed. Return each rank's `extra`."""
        return [extra]

    def receive(self, batch: Any, examples: int | None, grant: int | None, order_digest: str) -> Any:
        """Record a batch of the source, and return the batch for the loop."""
        self.add(self.size_of(batch, examples), grant)
        return batch

    def size_of(self, batch: Any, examples: int | None) -> int:
        """Count a batch's examples, and remember for the next step if that was impossible."""
        self._has_rows = examples is not None or trees.first_shape(batch) is not None
        if not self._has_rows and isinstance(batch, Sized) and not isinstance(batch, Tensor | str):
            self._is_unsized |= len(batch) > 1
        return trees.count_examples(batch, examples)

    def align(self, batch: Any) -> Any:
        """Return the batch that the ranks of a split worker share, for a loader that a library reads."""
        return batch

    def after_batch(self) -> None:
        """Record that the loop asks for another batch."""

    def add(self, size: float, grant: int | None) -> None:
        """Record a batch that the loop is about to receive."""
        self._poll_gradients()
        if self._steps_at_batch is not None and self.is_between_steps:
            self.mark_save_point()
        if not self._is_open:
            waiting = self._waiting() if self._draws_first else []
            self._batches = [batch for batch in self._batches if batch.reached or batch in waiting]
        self._merge_old()
        self._batches.append(Batch(self._pass_index, size, grant, examples=size if self._has_rows else None))
        self._is_open, self.is_evaluating, self._steps_at_batch = True, False, self.steps
        self._usual_size, self.is_batch_used = max(self._usual_size, size), False

    def leave_pass(self) -> None:
        """Record that the loop has left the pass. It may still compute the last batch."""
        self._is_open = False

    def finish_pass(self) -> None:
        """Record that the loader is exhausted. Later steps use other data, and get the usual batch size as weight."""
        self._poll_gradients()
        self._batches.append(Batch(self._pass_index, self._usual_size, count=0))
        self._is_open = False
        self.is_filler = False

    @property
    def is_used(self) -> bool:
        """Whether any batch of this pass is in a contribution, or will be in the next one."""
        self._poll_gradients()
        return self._has_contributed or any(
            batch.reached and batch.pass_index == self._pass_index for batch in self._batches
        )

    @property
    def has_short_window(self) -> bool:
        """Whether the loop draws its batches first, and holds some that it will compute once the loader has ended."""
        return self.is_used and self._draws_first and bool(self._waiting())

    @property
    def has_unused_gradients(self) -> bool:
        """Whether this pass computed gradients that no step has used."""
        self._poll_gradients()
        return any(batch.reached - batch.stepped for batch in self._batches if batch.pass_index == self._pass_index)

    @property
    def has_pending_work(self) -> bool:
        """Whether the loop is at a batch, or has yet to step on earlier ones."""
        self._poll_gradients()
        return self._is_open or any(batch.reached - batch.stepped for batch in self._batches[:-1])

    # The worker's side ------------------------------------------------------------------------------------------------

    def add_weight(self, amount: float) -> None:
        """Add to the stated weight of the current batch."""
        self.is_weighted = True
        amount = 0.0 if self.is_filler else amount
        self._batches[-1].stated_weight = (self._batches[-1].stated_weight or 0.0) + amount

    def add_examples(self, examples: float) -> None:
        """Add to the rows of the current step, for a loader that a library reads."""
        self._batches[-1].stated_examples = (self._batches[-1].stated_examples or 0.0) + examples

    @property
    def has_stated_weight(self) -> bool:
        """Whether the script has given the current batch a weight that no step has used."""
        return self._batches[-1].stated_weight is not None

    @property
    def current_weight(self) -> float:
        """The weight of the current batch, as far as it is known."""
        if self.library_examples is None or self.has_stated_weight:
            return _weight(self._batches[-1:])
        return self.library_examples

    def forget(self, optimizer_index: int = 0) -> None:
        """Disregard an optimizer's gradients so far."""
        self._trackers[optimizer_index].forget()
        self._discard_gradients(optimizer_index)

    def _discard_gradients(self, optimizer_index: int) -> None:
        self._unsaved.discard(optimizer_index)
        for batch in self._batches:
            batch.reached.discard(optimizer_index)

    def take_weight(self, optimizer_index: int = 0) -> float:
        """Record an optimizer step, add its batches to `grants`, and return their weight."""
        self._trackers[optimizer_index].check_clipped()
        self.is_batch_used = True
        if self.is_evaluating:
            raise DataError(
                "optimizer.step() used a batch that was drawn with gradients disabled, and is therefore not sharded",
                "start the training loop outside torch.no_grad()",
            )
        self._poll_gradients()
        used = [batch for batch in self._batches if optimizer_index in batch.reached]
        if not used and self._trackers[optimizer_index].exist:
            used = [batch for batch in self._batches if optimizer_index not in batch.stepped] or self._batches[-1:]
        self._has_contributed = self._has_contributed or any(batch.pass_index == self._pass_index for batch in used)
        self.steps += bool(used)
        self.used_unsaved_gradients = optimizer_index in self._unsaved
        self._unsaved.discard(optimizer_index)
        weight, is_stated = _weight(used), any(batch.stated_weight is not None for batch in used)
        self.sizes = set() if is_stated else {batch.size / batch.count for batch in used if batch.count}
        for batch in used:
            if is_stated:
                batch.size, batch.stated_weight = batch.stated_weight or 0.0, None
            if batch.stated_examples is not None:
                batch.examples, batch.stated_examples = batch.stated_examples, None
            if batch.grant is not None:
                self.grants.append(batch.grant)
                batch.grant = None
        drawn = _examples([batch for batch in self._batches if batch.count and optimizer_index not in batch.stepped])
        self.examples = weight if weight == drawn else _examples(used)  # a loop that merges batches states their rows
        if self._is_unsized and not self.is_weighted:
            notice(UNSIZED)
        self._check_uncounted(used)
        self._step_past(optimizer_index, used)
        return weight

    def _check_uncounted(self, used: Sequence[Batch]) -> None:
        """Warn if most batches seem to be skipped: autograd cannot tell skipped batches from concatenated ones."""
        earlier = [batch for batch in self._batches[:-1] if batch not in used]
        uncounted = sum(batch.count for batch in earlier if not (batch.reached or batch.stepped))
        self._uncounted_steps += bool(uncounted)
        self._uncounted_surplus += uncounted - sum(batch.count for batch in used if not batch.stepped)
        if self._uncounted_steps >= UNCOUNTED_STEPS and self._uncounted_surplus >= 0 and not self.is_weighted:
            notice(UNCOUNTED)

    def _step_past(self, optimizer_index: int, used: Sequence[Batch]) -> None:
        """Mark unused batches as skipped, and drop those that every optimizer has stepped past."""
        *earlier, last = self._batches
        for batch in [*earlier, *used]:
            batch.reached.discard(optimizer_index)
            batch.stepped.add(optimizer_index)
        for batch in earlier:
            if batch.grant is not None and not batch.reached:
                self.unused.append(batch.grant)
                batch.grant = None
        self._batches = [b for b in earlier if b.reached or len(b.stepped) < len(self._trackers)] + [last]
        self._trackers[optimizer_index].forget()

    def _merge_old(self) -> None:
        """Merge neighbouring batches in the same state, which bounds memory if an optimizer rarely steps."""
        joined: list[Batch] = []
        for batch in self._batches:
            before = joined[-1] if joined else None
            if before is None or batch.grant is not None or before.grant is not None or _state(before) != _state(batch):
                joined.append(batch)
                continue
            before.size += batch.size
            before.count += batch.count
            if batch.examples is not None:
                before.examples = (before.examples or 0.0) + batch.examples
            if batch.stated_weight is not None:
                before.stated_weight = (before.stated_weight or 0.0) + batch.stated_weight
        self._batches = joined

    def expected_weight(self, optimizer_index: int = 0) -> float:
        """During a backward pass, return the step's weight if no further batch follows."""
        return _weight(
            [batch for batch in self._batches if optimizer_index in batch.reached or batch is self._batches[-1]]
        )

    def pending_weight(self) -> float:
        """After a backward pass, return the weight of the batches whose gradients wait for a step."""
        self._poll_gradients()
        return _weight([batch for batch in self._batches if batch.reached] or self._batches[-1:])

    def mark_lost(self) -> None:
        """Record that this worker timed out, and that its batches were reassigned."""
        self.release_grants()
        self.clear()
        for batch in self._batches:
            batch.lost = set(range(len(self._trackers)))

    def is_lost(self, optimizer_index: int = 0) -> bool:
        """Return whether the optimizer's current step uses reassigned batches."""
        self._poll_gradients()
        return any(
            optimizer_index in b.lost for b in self._batches if optimizer_index in b.reached or b is self._batches[-1]
        )

    def drop(self, optimizer_index: int = 0) -> tuple[int, ...]:
        """Discard the step, and return the grants that this worker still held."""
        self.forget(optimizer_index)
        for batch in self._batches:
            batch.lost = batch.lost - {optimizer_index} if self._is_open else set()
        return self.release_grants()

    def clear(self) -> None:
        """Forget the grants of a finished contribution."""
        self.grants = []

    def _poll_gradients(self) -> None:
        """Attribute new gradients to batches, and detect gradients that were reset."""
        waiting = self._waiting()
        for optimizer_index, gradients in enumerate(self._trackers):
            if gradients.were_reset():
                self._discard_gradients(optimizer_index)
            if passes := gradients.new_passes():
                self._attribute(optimizer_index, passes, waiting)
            if any(optimizer_index in batch.reached for batch in self._batches):
                gradients.remember()
                if not gradients.exist:
                    self.forget(optimizer_index)

    def _waiting(self) -> list[Batch]:
        """Return the batches drawn since the last backward pass or step, newest first."""
        fresh = itertools.takewhile(lambda batch: not (batch.is_computed or batch.stepped), reversed(self._batches))
        return [batch for batch in fresh if batch.count]

    def _attribute(self, optimizer_index: int, passes: int, waiting: Sequence[Batch]) -> None:
        """Assign backward passes to all waiting batches if there are enough of them, and otherwise to the newest."""
        last, drawn = self._batches[-1], sum(batch.count for batch in waiting)
        if drawn == 1 and last.count:
            self._passes_per_batch[optimizer_index] = passes
        left = max(1, passes // self._passes_per_batch.get(optimizer_index, 1))
        reached = []
        if last.count or left >= drawn:  # otherwise the loader was only read, and the data come from elsewhere
            for batch in waiting:
                if left > 0:
                    batch.size *= min(1, left / batch.count)
                    batch.examples = batch.examples and batch.examples * min(1, left / batch.count)
                    reached.append(batch)
                    left -= batch.count
        self._draws_first = self._draws_first or len(reached) > 1
        if reached and not last.count:
            reached[0].stated_weight, last.stated_weight = (
                reached[0].stated_weight if last.stated_weight is None else last.stated_weight,
                None,
            )
        for batch in reached or [last]:
            batch.reached.add(optimizer_index)
            batch.is_computed = True


def _state(batch: Batch) -> tuple[object, ...]:
    return batch.pass_index, batch.reached, batch.stepped, batch.lost, batch.is_computed


def _examples(batches: Sequence[Batch]) -> float:
    return float(sum(batch.size if batch.examples is None else batch.examples for batch in batches))


def _weight(batches: Sequence[Batch]) -> float:
    """Sum the stated weights, or the sizes if no weight was stated."""
    stated = [batch.stated_weight for batch in batches if batch.stated_weight is not None]
    return float(sum(stated or [batch.size for batch in batches]))
