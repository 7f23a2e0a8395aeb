"""Deduplicate the edits that scripts make to the weights or optimizer state between steps.

Every worker runs the script, but a statement that edits weights must take effect once: the first worker's edit wins.
A statement is identified by the steps before it and the edits since the last step. Workers may take unequal numbers of
steps in an epoch, and a script may count steps per epoch or over the whole run. Two counts are therefore kept: a
*common* count, which is equalised at the end of each epoch, and each worker's *local* count.
"""

from dataclasses import dataclass, field

HISTORY_SIZE = 1000
"""The number of edit points that are remembered."""

LATE_EDIT_WARNING = (
    "workers have taken different numbers of steps, so an edit of the model was applied once, too early for some of "
    "them. Reset the counter that triggers it every epoch"
)

MISSED_EDIT_WARNING = (
    "only some workers edited the model or optimizer state, so the others computed one gradient from the old "
    "weights. Make the same edit on every worker, whatever its rank or batch"
)

EditPoint = tuple[int, int]
"""A point in a script: the steps before it, and the edits since the last step."""


@dataclass(slots=True)
class ScriptProgress:
    """One worker's position in its script. `steps` is the common count, and `edits` counts edits since the last step.
    `last_edit_step` is the local step of the last edit within an epoch."""

    steps: int
    is_late: bool
    local_steps: int = 0
    edits: int = 0
    last_edit_step: int = -2
    between_epochs: bool = False


@dataclass(slots=True)
class EditTracker:
    """Decides which edits to apply. After an edit, the `stale` workers need all weights, including frozen ones."""

    scripts: dict[int, ScriptProgress] = field(default_factory=dict)
    stale: set[int] = field(default_factory=set)
    accepted: int = 0
    saw_late_edit: bool = False
    saw_missed_edit: bool = False
    _by_common_step: dict[EditPoint, set[int]] = field(default_factory=dict)
    """The workers that have made each edit."""
    _by_local_step: dict[EditPoint, set[int]] = field(default_factory=dict)
    """The same sets, keyed by the first editor's local count."""
    _forgotten: int = 0

    def joined(self, worker: int, late: bool) -> None:
        """Add a worker. A `late` joiner's edits before its first step, such as loading weights, will be ignored."""
        self.scripts[worker] = ScriptProgress(max((script.steps for script in self.scripts.values()), default=0), late)

    def left(self, worker: int) -> None:
        self.scripts.pop(worker, None)
        self.stale.discard(worker)

    def stepped(self, worker: int, step: int) -> None:
        """Count a step whose contribution was used or discarded."""
        if (script := self.scripts.get(worker)) is not None:
            script.steps += 1
            script.local_steps = max(script.local_steps, step) + 1
            script.edits = 0
            script.is_late = False
            script.between_epochs = False

    def caught_up(self, worker: int) -> None:
        """Stop ignoring a late joiner's edits."""
        if (script := self.scripts.get(worker)) is not None:
            script.edits = 0
            script.is_late = False

    def end_epoch(self) -> None:
        """Equalise the common count: all scripts are at the same statement, even if some had fewer batches."""
        steps = max((script.steps for script in self.scripts.values()), default=0)
        edits = max((script.edits for script in self.scripts.values()), default=0)
        for script in self.scripts.values():
            script.steps = steps
            script.edits = edits
            script.between_epochs = True

    def accept(self, worker: int) -> bool:
        """Record a worker's edit. Return True if it is new, and False if it repeats another worker's edit."""
        if (script := self.scripts.get(worker)) is None:
            return False
        point = (script.steps, script.edits)
        local = (script.local_steps, script.edits)
        editors = self._earlier_editors(worker, script)
        script.edits += 1
        if not script.between_epochs:
            script.last_edit_step = script.local_steps
        if editors is not None or script.is_late:
            self.stale.add(worker)  # its replica now has the edit twice
            if editors is not None:
                editors.add(worker)
            return False
        self._by_common_step[point] = self._by_local_step[local] = {worker}
        if len(self._by_local_step) > HISTORY_SIZE:
            self._forget()
        self.stale = set(self.scripts)
        self.accepted += 1
        return True

    def _earlier_editors(self, worker: int, script: ScriptProgress) -> set[int] | None:
        """Return the workers that have already made this edit, or None if it is new.

        The local count is used only if another worker has got as far, and the script did not edit at the previous step
        too, which suggests that it edits at every step.
        """
        editors = self._by_common_step.get((script.steps, script.edits))
        if editors is not None and worker not in editors:
            return editors
        is_first = all(other.local_steps < script.local_steps for other in self.scripts.values() if other is not script)
        if is_first or script.between_epochs or script.last_edit_step >= script.local_steps - 1:
            return None
        is_forgotten = script.local_steps < self._forgotten
        editors = set() if is_forgotten else self._by_local_step.get((script.local_steps, script.edits))
        if editors is None or worker in editors:
            return None
        self.saw_late_edit = True
        return editors

    def _forget(self) -> None:
        """Drop the older half of the history. Edits at forgotten points count as repeats."""
        kept = sorted(self._by_local_step)[HISTORY_SIZE // 2 :]
        self._forgotten = kept[0][0]
        self._by_local_step = {local: self._by_local_step[local] for local in kept}
        slowest = min(script.steps for script in self.scripts.values())
        self._by_common_step = {
            point: editors for point, editors in self._by_common_step.items() if point[0] >= slowest
        }

    def is_late(self, worker: int) -> bool:
        """Whether the worker has joined late and made no step yet."""
        return worker in self.scripts and self.scripts[worker].is_late

    def pop_stale(self, worker: int) -> bool:
        """Return whether the worker needs all weights, and clear that flag."""
        found = worker in self.stale
        self.stale.discard(worker)
        return found
