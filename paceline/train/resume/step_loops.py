"""`worker.steps`: loops that count steps, and continue at the saved step on resume."""

import functools
import math
from collections.abc import Callable, Iterator
from typing import Any, Protocol

from paceline.errors import DataError, ScriptError
from paceline.train.resume import batch_counters, script_loops
from paceline.train.resume.worker_state import WorkerState
from paceline.utils.log import notice

NO_LOADER: dict[str, Any] = {"epoch": 0, "read": 0, "source": None, "began": {}, "ahead": None}
"""The position of a loop that has no loader from `prepare`."""

LATE = (
    "this worker enters a run in progress without a prepared loader, so its loop and schedule start at step 0. "
    "Loop with `for step in worker.steps(1000)`"
)


class Epochs(Protocol):
    """A training loader that takes snapshots and restores the worker state."""

    @property
    def epoch(self) -> int: ...

    def skip_completed_epoch(self) -> bool: ...


class StepLoops:
    """Tracks the script's loops. Without a `loader`, snapshots are taken between the iterations of `worker.steps`."""

    def __init__(self, state: WorkerState, on_save_point: Callable[[], None]) -> None:
        self.loader: Epochs | None = None
        self.is_late = False
        """Whether a worker without a loader has yet to fetch the position of a run in progress."""
        self._state = state
        self._on_save_point = on_save_point
        self._outer = self._calls = self._iterations = 0
        self._current: tuple[str, int] | None = None
        """The running loop's key and its index."""
        self._ended: dict[str, int] = {}
        """The loader's epoch at the end of each finished loop."""
        self._passes = script_loops.PassCounters()
        self._has_stepped = self._was_used = False
        self._is_between_steps = True
        """Whether no iteration has begun since the last complete step. Gradients that accumulate are not saved."""

    def on_epoch(self) -> None:
        """Record an iteration of `worker.epochs`, so that a loop's key is the same if earlier epochs are skipped."""
        self._outer += 1
        self._calls = 0
        self._ended = {}

    def on_pass(self) -> None:
        """Record that the script opens its loader, and skip the epochs that it has left out by itself.

        Raises:
            ResumeError: The script continues from its own files, which are newer than the checkpoint.
        """
        if not self._state.is_tracked:
            return
        self._passes.on_pass()
        replay = self._state.replay
        if not replay.is_active or replay.is_joining or "passes" not in replay.position:
            return
        saved = replay.position["passes"]
        counts_steps = self._current is not None or replay.position["steps"]["current"] is not None
        remaining = None if counts_steps else self._passes.passes_until(saved)
        if remaining is not None:
            self._skip_through(replay.target_epoch - remaining - 1)
            batch_counters.forget_skipped_epochs()
        replay.on_restored = functools.partial(self._passes.continue_from, saved)

    def on_step(self, is_complete: bool) -> None:
        """Record a call of `optimizer.step()`, which is not complete if `worker.accumulate` needs more batches."""
        self._has_stepped = True
        self._is_between_steps = is_complete
        if self.is_late:
            self.is_late = False
            notice(LATE)

    def check_position_known(self) -> None:
        """Raise DataError if nothing would take the snapshots that checkpoints need."""
        if self.loader is None and not self._was_used:
            raise DataError(
                "without a loader, a checkpoint could not record the position of the loop",
                "pass the loader to prepare(), or loop with `for step in worker.steps(1000)`",
            )

    def position(self, is_mid_step: bool = False) -> dict[str, Any]:
        """Return this object's part of the loop position. Within a step, the innermost loop counts micro-batches."""
        loops = list(script_loops.counters().items())
        steps = {"current": self._current, "ended": dict(self._ended), "stepped": self._has_stepped}
        counters = dict(loops[:-1] if is_mid_step else loops)
        return {"steps": steps, "loops": counters, "passes": self._passes.state_dict()}

    def run(self, steps: range, is_stopped: Callable[[], bool]) -> Iterator[int]:
        """See `Worker.steps`."""
        if self._current is not None:
            raise ScriptError("two worker.steps() loops are open at once", "use range() for the inner one")
        self._calls += 1
        self._was_used = True
        key = f"{self._outer}.{self._calls}"
        state = self._state
        try:
            if self.loader is None:
                state.begin_pass()
                state.checkpointer.check_serializable()
            if self.is_late:
                self.is_late = False
                state.replay.aim_at(state.reports.wait_for_fresh())
            index = self._first_index(key, steps)
            while index < len(steps) and not is_stopped():
                self._current = (key, index)
                self._has_stepped = False
                if self.loader is None:
                    self._save_or_restore()
                was_joining = state.replay.is_joining
                yield steps[index]
                if was_joining:  # the run moved on until this worker drew its first batch
                    index = max(index, self._saved_index(key) or 0)
                index += 1
        finally:
            self._current = None
            if self.loader is None:
                state.end_pass()
            self._ended[key] = 0 if self.loader is None else self.loader.epoch

    def _save_or_restore(self) -> None:
        if self._state.is_replaying:
            self._state.restore()
            self._iterations = self._state.replay.position["read"]
        if self._is_between_steps:
            self._on_save_point()
            keep_step_start = self._state.checkpointer.copy_step_start(
                lambda: NO_LOADER | self.position(), loader=(), drawn=0
            )
            keep_step_start()
        if self._is_between_steps and self._state.checkpointer.is_due:
            self._state.checkpointer.submit(self._state.checkpointer.snapshot(NO_LOADER | self.position()))
        if self._is_between_steps and self._state.needs_step_report() and self._state.can_report:
            self._state.reports.send(NO_LOADER | self.position() | {"read": self._iterations})
        self._iterations += 1
        self._is_between_steps = False

    def _saved_index(self, key: str) -> int | None:
        """Return a loop's index at the position where this worker enters the run, if that loop was running."""
        position = self._state.replay.position or {}
        saved_key, index = position.get("steps", {}).get("current") or (None, 0)
        return int(index + position.get("behind", 0)) if saved_key == key else None

    def _first_index(self, key: str, steps: range) -> int:
        """Return where a loop starts, and skip the epochs that it completed before the checkpoint."""
        position = self._state.replay.position or {}
        is_replaying = self._state.is_replaying
        saved = position.get("steps", {"current": None, "ended": {}})
        if (index := self._saved_index(key)) is not None:
            self._skip_through(math.inf)
            # If the script drew a batch before this loop, it is the one that the saved iteration drew ahead.
            return (self._saved_index(key) or index) + int(saved["stepped"] and not is_replaying)
        if not is_replaying:
            return 0
        if saved["current"] is not None or key in saved["ended"]:
            self._skip_through(saved["ended"].get(key, -1))
            return len(steps)
        if self._state.replay.is_joining:  # no worker has reported a step of this loop
            self._skip_through(math.inf)
            return self._saved_index(key) or 0
        counter = next(reversed(position.get("loops", {}).values()), None)  # the first run may have used range()
        if counter is None or counter not in steps:
            raise ScriptError("the checkpoint was not saved in a loop over these steps", "resume with the same loop")
        self._skip_through(position["epoch"])
        return steps.index(counter)

    def _skip_through(self, epoch: float) -> None:
        while self.loader is not None and self.loader.epoch < epoch and self.loader.skip_completed_epoch():
            pass
