"""What a worker has in hand from its loader: which batches its next contribution is made of, and what they weigh."""

from __future__ import annotations

import dataclasses
import itertools
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Protocol

import numpy as np
import torch
from torch import Tensor, nn

from paceline.errors import DataError, ModelError
from paceline.protocol.contributor import Contributor
from paceline.state.tensors import on_gradient
from paceline.watch.records import NOTICE, notice

UNCOUNTED = (
    f"{NOTICE}half or more of the batches had no backward pass of their own before the next step, so they do not count "
    "in its weight. If the loop merges batches or draws them for later steps, call worker.weight(examples) in each step"
)

UNCOUNTED_STEPS = 3
"""The number of steps with uncounted batches before the warning."""


class Tables(Protocol):
    """Sparse tables that one optimizer's updates go with."""

    @property
    def arrivals(self) -> int:
        """How many gradients have come so far."""

    @property
    def has_gradients(self) -> bool:
        """Whether any has come that was not used or forgotten."""


class Count:
    """How many gradients have come. Parameters' hooks hold on to this alone, so that models are freed after a run."""

    def __init__(self) -> None:
        self.value = 0
        self.by_parameter: Counter[int] = Counter()

    def add(self, parameter: Tensor) -> None:
        self.value += 1
        self.by_parameter[id(parameter)] += 1


class Gradients:
    """Those of one optimizer: what backward passes bring to its parameters and sparse tables."""

    def __init__(self, parameters: Iterable[nn.Parameter], tables: Tables) -> None:
        self._parameters, self._tables = list(parameters)[::-1], tables
        self._arrivals, self._seen = Count(), 0
        self._witness: tuple[Tensor, Tensor] | None = None
        self._clipped: tuple[int, tuple[Tensor, Tensor] | None] | None = None
        for parameter in self._parameters:
            on_gradient(parameter, self._arrivals.add)

    @property
    def are_there(self) -> bool:
        """Whether there are any for the next step."""
        return self._find() is not None or self._tables.has_gradients

    def new_passes(self) -> int:
        """Return the number of backward passes that reached them since the last call."""
        before, self._seen = self._seen, self._arrivals.value + self._tables.arrivals
        passes = max(self._arrivals.by_parameter.values(), default=self._seen - before)
        self._arrivals.by_parameter.clear()
        return passes

    def note(self) -> None:
        """Remember one of them, to see later whether they are still there."""
        self._witness = self._find()

    def were_reset(self) -> bool:
        """Whether what was noted was set to None since."""
        if self._witness is None:
            return False
        parameter, gradient = self._witness
        now = parameter.grad
        return now is not gradient and (now is None or not now.requires_grad)

    def clip(self) -> bool:
        """The script clips them. Whether it has done so before, for the same step."""
        before = self.check_clipped()
        self._clipped = self._arrivals.value, self._find()
        return before

    def check_clipped(self) -> bool:
        """Whether they were clipped, and are still there. Raises ModelError when more were added since: the average
        over workers is clipped once, as it is made."""
        if self._clipped is None:
            return False
        arrivals, witness = self._clipped
        if witness is None or witness[0].grad is not witness[1]:
            return False
        if arrivals != self._arrivals.value:
            raise ModelError(
                "a backward pass added to gradients that were clipped for the same step",
                "clip once, after the last backward pass before optimizer.step()",
            )
        return True

    def forget(self) -> None:
        """What has come so far is of no use any more."""
        self._witness = self._clipped = None
        self.new_passes()

    def _find(self) -> tuple[Tensor, Tensor] | None:
        return next(((p, p.grad) for p in self._parameters if p.grad is not None), None)


@dataclasses.dataclass(slots=True, eq=False)
class Batch:
    """A batch that was handed out in pass `turn` over the loader: its `size`; what `worker.weight` said of it; its
    grant, until a contribution or the ledger has that. By part: in whose next step it is, as a backward pass `reached`
    it; who has `stepped` since it came; and whose next step on it is in vain, as it is another worker's by now: this
    one was taken for lost."""

    turn: int
    size: float
    grant: int | None = None
    said: float | None = None
    reached: set[int] = dataclasses.field(default_factory=set)
    stepped: set[int] = dataclasses.field(default_factory=set)
    lost: set[int] = dataclasses.field(default_factory=set)
    count: int = 1
    """How many of the loader's batches this stands for: several once merged, and 0 for data from elsewhere."""
    is_computed: bool = False
    """Whether it had a backward pass, even if those gradients were discarded."""


class Drawn:
    """Follows batches from the loader into the worker's contributions.

    A batch is part of an optimizer's step when gradients arrived there after it was drawn, and before the next one was
    or the optimizer stepped. So a batch may be passed over, several may make one step, and one may make several, of one
    optimizer or of several: the first one takes its grant. Gradients that came without a backward pass are of all
    batches since the last step. A step without any gradient weighs nothing.

    A loop may also draw several batches before it computes any. Then each backward pass accounts for one of them.
    """

    def __init__(self, place: Contributor | None = None) -> None:
        self.grants: list[int] = []
        """Of the next contribution."""
        self.unused: list[int] = []
        """Grants of batches that were passed over."""
        self.last = False
        """Whether no batch follows at present: an accumulation window closes here."""
        self.is_measuring = False
        """Whether the loop is at a batch that was drawn where gradients are off, and that every worker has."""
        self._place = place or Contributor()
        self._is_open = False
        self.steps = 0
        """How many an optimizer has made, on batches."""
        self._has_contributed = False
        self._turn = 0
        self._usual = 1.0
        self._batches = [Batch(self._turn, self._usual, count=0)]
        self._passes_per_batch: dict[int, int] = {}
        self._draws_first = False
        self._is_weighted = False
        self._uncounted_steps = self._uncounted_surplus = 0
        self._parts: Sequence[Gradients] = ()

    def watch(self, parts: Sequence[Gradients]) -> None:
        """Look there for gradients from now on, of each optimizer."""
        self._parts = parts

    @property
    def stopped(self) -> bool:
        """Whether training has ended for this worker: no batch follows."""
        return self._place.stopped

    @stopped.setter
    def stopped(self, stopped: bool) -> None:
        self._place.stopped = stopped

    # The loader's side ------------------------------------------------------------------------------------------------

    def begin(self) -> None:
        """A pass over the loader begins."""
        self._has_contributed = False
        self._turn += 1

    def pass_over(self) -> tuple[int, ...]:
        """The grants of batches that the last steps left out."""
        grants, self.unused = tuple(self.unused), []
        return grants

    def let_go(self) -> tuple[int, ...]:
        """The grants of all batches that are in no contribution: the ledger will have them back."""
        grants = [batch.grant for batch in self._batches if batch.grant is not None]
        for batch in self._batches:
            batch.grant = None
        return (*self.pass_over(), *grants)

    def add(self, size: float, grant: int | None) -> None:
        """A batch is handed out."""
        self._look()
        if not self._is_open:
            waiting = self._waiting() if self._draws_first else []
            self._batches = [batch for batch in self._batches if batch.reached or batch in waiting]
        self._join_old()
        self._batches.append(Batch(self._turn, size, grant))
        self._is_open, self.is_measuring = True, False
        self._usual = max(self._usual, size)

    def end(self) -> None:
        """The pass was left; the last batch may still be worked on."""
        self._is_open = False

    def run_out(self) -> None:
        """The pass is over. What is worked on from now on comes from elsewhere: it is taken for the usual size."""
        self._look()
        self._batches.append(Batch(self._turn, self._usual, count=0))
        self._is_open = False

    @property
    def is_used(self) -> bool:
        """Whether any batch since `begin` is in a contribution, or will be in the next one."""
        self._look()
        return self._has_contributed or any(batch.reached and batch.turn == self._turn for batch in self._batches)

    @property
    def has_short_window(self) -> bool:
        """Whether the loop draws its batches first, and holds some that it will compute once the loader has ended."""
        return self.is_used and self._draws_first and bool(self._waiting())

    @property
    def has_rest(self) -> bool:
        """Whether backward passes ran since `begin` whose gradients are in no step."""
        self._look()
        return any(batch.reached - batch.stepped for batch in self._batches if batch.turn == self._turn)

    @property
    def in_hand(self) -> bool:
        """Whether the loop is at a batch, or has a step to make of earlier ones."""
        self._look()
        return self._is_open or any(batch.reached - batch.stepped for batch in self._batches[:-1])

    # The worker's side ------------------------------------------------------------------------------------------------

    def say(self, amount: float) -> None:
        """The batch in hand weighs so much; amounts add up."""
        self._is_weighted = True
        self._batches[-1].said = (self._batches[-1].said or 0.0) + amount

    def forget(self, part: int = 0) -> None:
        """An optimizer's gradients so far are of no use any more."""
        self._parts[part].forget()
        for batch in self._batches:
            batch.reached.discard(part)

    def weigh(self, part: int = 0) -> float:
        """An optimizer steps: what the batches weigh that its gradients are of. Raises DataError where all workers have
        the same ones, and ModelError where they were clipped too early."""
        self._parts[part].check_clipped()
        if self.is_measuring:
            raise DataError(
                "a step with a batch that was drawn where gradients are off, and there every worker has the whole data",
                "begin the loop over the loader where gradients are on",
            )
        self._look()
        used = [batch for batch in self._batches if part in batch.reached]
        if not used and self._parts[part].are_there:
            used = [batch for batch in self._batches if part not in batch.stepped] or self._batches[-1:]
        self._has_contributed = self._has_contributed or any(batch.turn == self._turn for batch in used)
        self.steps += bool(used)
        weight, is_said = _weight(used), any(batch.said is not None for batch in used)
        for batch in used:
            if is_said:
                batch.size, batch.said = batch.said or 0.0, None
            if batch.grant is not None:
                self.grants.append(batch.grant)
                batch.grant = None
        self._check_uncounted(used)
        self._step_past(part, used)
        return weight

    def _check_uncounted(self, used: Sequence[Batch]) -> None:
        """Warn if most batches seem to be skipped: autograd cannot tell skipped batches from concatenated ones."""
        earlier = [batch for batch in self._batches[:-1] if batch not in used]
        uncounted = sum(batch.count for batch in earlier if not (batch.reached or batch.stepped))
        self._uncounted_steps += bool(uncounted)
        self._uncounted_surplus += uncounted - sum(batch.count for batch in used if not batch.stepped)
        if self._uncounted_steps >= UNCOUNTED_STEPS and self._uncounted_surplus >= 0 and not self._is_weighted:
            notice(UNCOUNTED)

    def _step_past(self, part: int, used: Sequence[Batch]) -> None:
        """What no optimizer has use for is passed over, and forgotten once all have stepped."""
        *earlier, last = self._batches
        for batch in [*earlier, *used]:
            batch.reached.discard(part)
            batch.stepped.add(part)
        for batch in earlier:
            if batch.grant is not None and not batch.reached:
                self.unused.append(batch.grant)
                batch.grant = None
        self._batches = [b for b in earlier if b.reached or len(b.stepped) < len(self._parts)] + [last]
        self._parts[part].forget()

    def _join_old(self) -> None:
        """Make one of neighbours that no contribution will tell apart: an optimizer may not step for long."""
        joined: list[Batch] = []
        for batch in self._batches:
            before = joined[-1] if joined else None
            if before is None or batch.grant is not None or before.grant is not None or _state(before) != _state(batch):
                joined.append(batch)
                continue
            before.size += batch.size
            before.count += batch.count
            if batch.said is not None:
                before.said = (before.said or 0.0) + batch.said
        self._batches = joined

    def foresee(self, part: int = 0) -> float:
        """During a backward pass: what the batches of an optimizer's step weigh, if none follows."""
        return _weight([batch for batch in self._batches if part in batch.reached or batch is self._batches[-1]])

    def lose(self) -> None:
        """This worker was taken for lost: all that it has in hand is others' by now."""
        self.let_go()
        self.clear()
        for batch in self._batches:
            batch.lost = set(range(len(self._parts)))

    def is_lost(self, part: int = 0) -> bool:
        """Whether an optimizer's step under way is in vain: it is made of what is others' by now."""
        self._look()
        return any(part in b.lost for b in self._batches if part in b.reached or b is self._batches[-1])

    def drop(self, part: int = 0) -> tuple[int, ...]:
        """The step was in vain. The grants of those of its batches that are still this worker's."""
        self.forget(part)
        for batch in self._batches:
            batch.lost = batch.lost - {part} if self._is_open else set()
        return self.let_go()

    def clear(self) -> None:
        """The contribution is made."""
        self.grants = []

    def _look(self) -> None:
        """Note where gradients have come to since the last batch or step, and whether earlier ones are still there:
        they may have been set to None since."""
        waiting = self._waiting()
        for part, gradients in enumerate(self._parts):
            if gradients.were_reset():
                for batch in self._batches:
                    batch.reached.discard(part)
            if passes := gradients.new_passes():
                self._attribute(part, passes, waiting)
            if any(part in batch.reached for batch in self._batches):
                gradients.note()
                if not gradients.are_there:
                    self.forget(part)

    def _waiting(self) -> list[Batch]:
        """Return the batches drawn since the last backward pass or step, newest first."""
        fresh = itertools.takewhile(lambda batch: not (batch.is_computed or batch.stepped), reversed(self._batches))
        return [batch for batch in fresh if batch.count]

    def _attribute(self, part: int, passes: int, waiting: Sequence[Batch]) -> None:
        """Assign backward passes to all waiting batches if there are enough of them, and otherwise to the newest."""
        last, drawn = self._batches[-1], sum(batch.count for batch in waiting)
        if drawn == 1 and last.count:
            self._passes_per_batch[part] = passes
        left = max(1, passes // self._passes_per_batch.get(part, 1))
        reached = []
        if last.count or left >= drawn:  # otherwise the loader was only read, and the data come from elsewhere
            for batch in waiting:
                if left > 0:
                    batch.size *= min(1, left / batch.count)
                    reached.append(batch)
                    left -= batch.count
        self._draws_first = self._draws_first or len(reached) > 1
        if reached and not last.count:
            reached[0].said, last.said = reached[0].said if last.said is None else last.said, None
        for batch in reached or [last]:
            batch.reached.add(part)
            batch.is_computed = True


def _state(batch: Batch) -> tuple[object, ...]:
    return batch.turn, batch.reached, batch.stepped, batch.lost, batch.is_computed


def _weight(batches: Sequence[Batch]) -> float:
    """Together: what was said of them, or else their sizes."""
    said = [batch.said for batch in batches if batch.said is not None]
    return float(sum(said or [batch.size for batch in batches]))


def size_of(batch: Any, examples: int | None = None) -> int:
    """How many examples a batch has: those that were put into it, unless fewer were left; or else the first dimension
    of its first tensor, or 1.

    >>> size_of({"x": torch.zeros(5, 3), "y": torch.zeros(5)})
    5
    >>> size_of([torch.zeros(7, 4)], examples=4)  # the second dimension is the batch
    4
    """
    shape = _shape(batch)
    if not shape:
        return examples or 1
    return shape[0] if examples is None else examples if examples in shape else min(examples, shape[0])


def _shape(batch: Any) -> tuple[int, ...] | None:
    """Of the first tensor or array with a dimension (in sequences and mappings, nested)."""
    if isinstance(batch, torch.Tensor | np.ndarray):
        return tuple(batch.shape) or None
    if isinstance(batch, Mapping):
        batch = batch.values()
    elif not isinstance(batch, list | tuple):
        return None
    parts: Iterable[Any] = batch
    return next((shape for part in parts if (shape := _shape(part)) is not None), None)
