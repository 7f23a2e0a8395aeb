"""Find out which batches the gradients in `.grad` were computed from.

A script never says which batch a backward pass belongs to, and its tensors cannot be traced into the model. The order
of events therefore decides: a backward pass belongs to the batch that the loop has drawn last. If a loop draws several
batches first, each backward pass accounts for one of them.

Hooks on the parameters only count the backward passes. `InFlightBatches`, which owns the history, calls `poll` to read
those counts before it adds a batch, makes a step or answers a question. Optimizers are identified by their index.
"""

import dataclasses
from collections.abc import Sequence

from paceline.train.data.gradient_tracker import GradientTracker


@dataclasses.dataclass(slots=True, eq=False)
class Batch:
    """The record of a batch that the loop has received. It holds none of the batch's data.

    Attributes:
        pass_index: The number of the pass over the loader in which it was drawn.
        size: Its weight in a step if the script states none, which is at first its number of examples.
        grant: The id under which the coordinator has assigned it, until that id is contributed or returned.
        stated_weight: What the script has given `worker.weight` for it, until a step moves that into `size`.
        reached: The optimizers that hold gradients of this batch, and have not stepped on them.
        stepped: The optimizers that have stepped past it, with or without its gradients.
        lost: The optimizers whose next step is void, because this worker timed out and the batch was reassigned.
        count: How many of the loader's batches it stands for. That is several once records are merged, and 0 for a
            placeholder, which stands for data that do not come from the prepared loader.
        is_computed: Whether it had a backward pass, even if those gradients were discarded.
        examples: Its rows of the dataset, which a stated weight does not replace. If they are unknown, `size` counts.
        stated_examples: The rows that a library's loop has reported, until a step moves them into `examples`.
    """

    pass_index: int
    size: float
    grant: int | None = None
    stated_weight: float | None = None
    reached: set[int] = dataclasses.field(default_factory=set)
    stepped: set[int] = dataclasses.field(default_factory=set)
    lost: set[int] = dataclasses.field(default_factory=set)
    count: int = 1
    is_computed: bool = False
    examples: float | None = None
    stated_examples: float | None = None

    @property
    def awaits_step(self) -> bool:
        """Whether an optimizer holds gradients of this batch, and has not stepped past it."""
        return bool(self.reached - self.stepped)

    def can_absorb(self, other: Batch) -> bool:
        """Return whether one record can stand for both, because nothing but their sizes tells them apart."""
        if self.grant is not None or other.grant is not None:
            return False
        return self._state() == other._state()

    def _state(self) -> tuple[object, ...]:
        return self.pass_index, self.reached, self.stepped, self.lost, self.is_computed

    def absorb(self, other: Batch) -> None:
        self.size += other.size
        self.count += other.count
        if other.examples is not None:
            self.examples = (self.examples or 0.0) + other.examples
        if other.stated_weight is not None:
            self.stated_weight = (self.stated_weight or 0.0) + other.stated_weight


class BatchHistory:
    """The batches that may still enter a step, and the optimizers that each one's backward pass has reached.

    Attributes:
        batches: The records, oldest first. There is always one, because a placeholder stands in for a missing loader.
        trackers: Observe the gradients of each optimizer.
        pass_index: The number of the current pass over the loader.
        is_at_batch: Whether the loop is at a batch of a pass that it has neither left nor finished.
        draws_first: Whether the loop has ever drawn several batches, and only then computed them.
    """

    def __init__(self, usual_size: float) -> None:
        self.pass_index = 0
        self.batches = [Batch(self.pass_index, usual_size, count=0)]
        self.trackers: Sequence[GradientTracker] = ()
        self.is_at_batch = False
        self.draws_first = False
        self._usual_size = usual_size
        """The largest size so far, which a placeholder gets."""
        self._backwards_per_batch: dict[int, int] = {}
        """For each optimizer, the backward passes of the last batch that the loop has drawn alone."""
        self._unsaved: set[int] = set()
        """The optimizers that still hold the gradients which they had at the last `mark_save_point`."""

    @property
    def current(self) -> Batch:
        """The batch that the loop has drawn last, or a placeholder."""
        return self.batches[-1]

    @property
    def batches_of_pass(self) -> list[Batch]:
        """The records of the current pass over the loader."""
        return [batch for batch in self.batches if batch.pass_index == self.pass_index]

    def pass_has_gradients(self) -> bool:
        """Return whether an optimizer holds new gradients of a batch of this pass, even of one that it has used."""
        return any(batch.reached for batch in self.batches_of_pass)

    def pass_awaits_step(self) -> bool:
        """Return whether an optimizer holds gradients of a batch of this pass, and has made no step on that batch."""
        return any(batch.awaits_step for batch in self.batches_of_pass)

    def earlier_batch_awaits_step(self) -> bool:
        """Return whether an optimizer holds gradients of a batch before `current`, and has made no step on it."""
        return any(batch.awaits_step for batch in self.batches[:-1])

    def has_batches_drawn_ahead(self) -> bool:
        """Return whether the loop is known to draw several batches before it computes them, and holds some now."""
        return self.draws_first and bool(self.waiting())

    # Drawing batches --------------------------------------------------------------------------------------------------

    def add(self, size: float, grant: int | None, examples: float | None) -> None:
        """Record the loop's next batch. Call `poll` first, or earlier backward passes would count for this batch."""
        if not self.is_at_batch:
            # Of an earlier pass, only batches that have gradients or are yet to be computed can enter a step.
            waiting = self.waiting() if self.draws_first else []
            self.batches = [batch for batch in self.batches if batch.reached or batch in waiting]
        self._merge_neighbours()
        self.batches.append(Batch(self.pass_index, size, grant=grant, examples=examples))
        self.is_at_batch = True
        self._usual_size = max(self._usual_size, size)

    def add_placeholder(self) -> None:
        """Record that the loader is exhausted. Later steps use other data, and get the usual batch size as weight."""
        self.batches.append(Batch(self.pass_index, self._usual_size, count=0))
        self.is_at_batch = False

    def _merge_neighbours(self) -> None:
        """Merge neighbouring records in the same state, which bounds memory if an optimizer rarely steps."""
        merged: list[Batch] = []
        for batch in self.batches:
            if merged and merged[-1].can_absorb(batch):
                merged[-1].absorb(batch)
            else:
                merged.append(batch)
        self.batches = merged

    def waiting(self) -> list[Batch]:
        """Return the batches drawn since the last backward pass or step, newest first."""
        waiting = []
        for batch in reversed(self.batches):
            if batch.is_computed or batch.stepped:
                break
            if batch.count:
                waiting.append(batch)
        return waiting

    # Backward passes --------------------------------------------------------------------------------------------------

    def poll(self) -> None:
        """Attribute new backward passes to batches, and detect gradients that were reset."""
        # One backward pass may reach several optimizers, so all of them must see the same waiting batches.
        waiting = self.waiting()
        for optimizer_index, tracker in enumerate(self.trackers):
            if tracker.were_reset():  # `model.zero_grad()` tells no optimizer.
                self._discard_gradients(optimizer_index)
            backwards = tracker.new_passes()
            if backwards:
                self._attribute(optimizer_index, backwards, waiting)
            if any(optimizer_index in batch.reached for batch in self.batches):
                tracker.remember()
                if not tracker.exist:  # The gradients have arrived and were reset, both since the last poll.
                    self.forget_gradients(optimizer_index)

    def _attribute(self, optimizer_index: int, backwards: int, waiting: Sequence[Batch]) -> None:
        """Assign a number of backward passes to as many waiting batches as they cover, or else to the current one."""
        current = self.current
        has_loader = current.count > 0
        drawn = sum(batch.count for batch in waiting)
        if drawn == 1 and has_loader:
            # A loop may make several backward passes for one batch. They must not pass for several batches later.
            self._backwards_per_batch[optimizer_index] = backwards
        computed = max(1, backwards // self._backwards_per_batch.get(optimizer_index, 1))

        # Too few backward passes after the loader's end mean that it was only read, and the data come from elsewhere.
        reached = _cover_newest(waiting, computed) if has_loader or computed >= drawn else []
        if len(reached) > 1:
            self.draws_first = True
        if reached and not has_loader and current.stated_weight is not None:
            # The script has stated this weight after the loader's end, but for a batch that it had drawn before.
            reached[0].stated_weight = current.stated_weight
            current.stated_weight = None
        for batch in reached or [current]:
            batch.reached.add(optimizer_index)
            batch.is_computed = True

    def forget_gradients(self, optimizer_index: int = 0) -> None:
        """Disregard an optimizer's gradients so far, as after its `zero_grad`."""
        self.trackers[optimizer_index].forget()
        self._discard_gradients(optimizer_index)

    def _discard_gradients(self, optimizer_index: int) -> None:
        self._unsaved.discard(optimizer_index)
        for batch in self.batches:
            batch.reached.discard(optimizer_index)

    def mark_save_point(self) -> None:
        """Record that a checkpoint could be taken now, because an optimizer has stepped.

        Other optimizers may still hold gradients, which no checkpoint contains.
        """
        if len(self.trackers) > 1:
            self.poll()
            self._unsaved = {optimizer_index for batch in self.batches for optimizer_index in batch.reached}

    def take_unsaved(self, optimizer_index: int) -> bool:
        """At an optimizer's step, return whether it uses gradients from before the last `mark_save_point`."""
        is_unsaved = optimizer_index in self._unsaved
        self._unsaved.discard(optimizer_index)
        return is_unsaved

    # Steps ------------------------------------------------------------------------------------------------------------

    def reached_or_current(self, optimizer_index: int) -> list[Batch]:
        """Return the batches of an optimizer's next step, assuming that the current one will be among them."""
        current = self.current
        return [batch for batch in self.batches if optimizer_index in batch.reached or batch is current]

    def used_by_step(self, optimizer_index: int) -> list[Batch]:
        """Return the batches behind an optimizer's gradients, or none if it has no gradients."""
        used = [batch for batch in self.batches if optimizer_index in batch.reached]
        if used or not self.trackers[optimizer_index].exist:
            return used
        # The script has assigned `.grad` without a backward pass, so any batch since the last step may be in it.
        since_step = [batch for batch in self.batches if optimizer_index not in batch.stepped]
        return since_step or [self.current]

    def mark_stepped(self, optimizer_index: int, used: Sequence[Batch]) -> None:
        """Record an optimizer's step on the `used` batches. It has passed over all other earlier ones."""
        # An unused current batch stays as it is, because a loop may draw its next batch before the step.
        for batch in [*self.batches[:-1], *used]:
            batch.reached.discard(optimizer_index)
            batch.stepped.add(optimizer_index)
        self.trackers[optimizer_index].forget()

    def drop_finished(self) -> None:
        """Drop the batches that every optimizer has stepped past. The current one may serve further steps."""
        *earlier, current = self.batches
        unfinished = [batch for batch in earlier if batch.reached or len(batch.stepped) < len(self.trackers)]
        self.batches = [*unfinished, current]


def _cover_newest(waiting: Sequence[Batch], count: int) -> list[Batch]:
    """Return the records of the newest `count` waiting batches. A merged record shrinks to the part that is covered."""
    covered = []
    for batch in waiting:
        if count <= 0:
            break
        share = min(1, count / batch.count)
        batch.size *= share
        if batch.examples:
            batch.examples *= share
        covered.append(batch)
        count -= batch.count
    return covered
