"""Advance per-batch schedulers by `len(loader)` in each epoch, however many batches a worker takes.

Otherwise a fast worker would run past the end of its schedule, and a straggler would never reach it.
"""

import contextlib
import threading
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any
from weakref import WeakKeyDictionary

from paceline.utils.torch_private import is_in_initial_step


@dataclass(slots=True)
class Counts:
    """The script's `calls` of a scheduler in this epoch, the `steps` made, and its calls per batch in the last one."""

    calls: int = 0
    steps: int = 0
    rate: float = 0.0


class SchedulerPace(threading.local):
    """Counts the `batches` that this thread's worker has drawn of its `share` of the epoch, and scheduler steps.

    `position` is the part of the share that the run has covered. It differs from `batches` after workers have joined or
    left. A scheduler that is called for every batch follows it; others pause at the share, or catch up afterwards.
    """

    def __init__(self) -> None:
        self.on_uneven_epoch: Callable[[], None] = lambda: None
        self.was_uneven = False
        """Whether this worker's batches have ever differed from its share, so that its schedulers were corrected."""
        self._is_bypassed = False
        self._counts: WeakKeyDictionary[Any, Counts] = WeakKeyDictionary()
        self.reset()

    def reset(self, epoch: int = 0, share: int = 0, read: int = 0) -> None:
        """Start counting after `read` batches of an epoch. Without a `share`, schedulers are not paced."""
        self.epoch = epoch
        self.share = share
        self.batches = read
        self.position = float(min(read, share))
        self.seen = 0  # the batches for which calls were counted
        self._is_muted = False
        self.on_step()
        for counts in self._counts.values():
            counts.calls = counts.steps = 0

    def forget(self) -> None:
        """Drop the schedulers of an earlier run in this thread."""
        self._counts.clear()
        self.was_uneven = False

    def on_batch(self, speed: float = 1.0) -> None:
        """Count a batch. `speed` is the global batch size, relative to the one that the share was computed for."""
        self.batches += 1
        self.seen += 1
        self._is_muted = False
        self.was_uneven |= speed != 1
        self.position = min(self.share, self.position + speed)

    def on_step(self) -> None:
        """Record that the batches so far have been trained on."""
        self._at_step = self.batches, self.seen, self.position

    def retract(self) -> None:
        """Forget the batches of a discarded step, which come again, and ignore scheduler calls until they do."""
        self.batches, self.seen, self.position = self._at_step
        self._is_muted = True

    @contextlib.contextmanager
    def bypassed(self) -> Iterator[None]:
        before = self._is_bypassed
        self._is_bypassed = True
        try:
            yield
        finally:
            self._is_bypassed = before

    def step(self, scheduler: Any, step: Callable[[], None]) -> None:
        """Handle the script's call of a scheduler."""
        if not self.share or self._is_bypassed or is_in_initial_step(scheduler):  # schedulers can be nested
            step()
            return
        if self._is_muted:
            return
        counts = self._counts.setdefault(scheduler, Counts())
        counts.calls += 1
        self._advance(counts, step, int(self.batches <= self.share))

    def skip_batches(self, batches: int, speed: float = 1.0) -> None:
        """Make the steps for batches that the run has trained on without this worker."""
        self.was_uneven |= batches > 0
        rates = {each: self._rate(counts) for each, counts in self._counts.items()}
        within_share = max(0, min(batches, self.share - self.batches))
        if any(rates.values()):  # otherwise the end of the epoch makes up for them
            for _ in range(batches):
                self.on_batch(speed)
            for scheduler, rate in rates.items():
                self._counts[scheduler].calls += round(batches * rate)
                self._advance(self._counts[scheduler], scheduler.step, round(within_share * rate))
            self.on_step()

    def finish_epoch(self) -> None:
        """Add the steps for the rest of this worker's share."""
        missing = self.share - self.batches
        self.position = self.share
        if self.share and missing:
            self.was_uneven = True
            self.on_uneven_epoch()
        for scheduler, counts in list(self._counts.items()) if self.share else ():
            counts.rate = self._rate(counts)
            total = counts.rate * (self.seen + missing)
            self._advance(counts, scheduler.step, (round(total) if missing >= 0 else int(total)) - counts.steps)
        self.reset()

    def _rate(self, counts: Counts) -> float:
        """Return the calls per batch. A single call may be one per epoch, so the previous epoch decides then."""
        if counts.calls > 1:
            return counts.calls / max(self.seen, 1)
        return counts.rate if counts.calls or self.seen * counts.rate < 1 else 0.0

    def _advance(self, counts: Counts, step: Callable[[], None], steps: int) -> None:
        """Make `steps` steps, or follow `position` if the scheduler is called for every batch."""
        if counts.calls == self.seen and self._rate(counts) == 1:
            steps = int(self.position + 1e-6) - (self.batches - self.seen) - counts.steps
        elif counts.calls <= self.seen and counts.rate <= 1:  # it may have followed `position` until a skipped call
            steps = min(steps, self.share - (self.batches - self.seen) - counts.steps)
        with self.bypassed():
            for _ in range(steps):
                counts.steps += 1
                step()

    def state_dict(self, objects: Mapping[str, Any]) -> dict[str, Any]:
        """Return the counts, with each scheduler's under its name in `objects`."""
        found = {name: self._counts.get(each) for name, each in objects.items()}
        counts = {name: [each.calls, each.steps, each.rate] for name, each in found.items() if each is not None}
        totals = {key: getattr(self, key) for key in ("epoch", "share", "batches", "seen", "position")}
        return totals | {"counts": counts}

    def load_state_dict(self, state: Mapping[str, Any], objects: Mapping[str, Any]) -> None:
        """Continue another process's counts. If the share has changed, continue at the same fraction of the epoch."""
        self._counts.update({objects[name]: Counts(*each) for name, each in state["counts"].items() if name in objects})
        self.batches = state["batches"]
        self.seen = state["seen"]
        self.position = state["position"]
        self.on_step()
        if state["share"] and state["share"] != self.share:
            for counts in self._counts.values():
                counts.rate = self._rate(counts)
            self.reset(self.epoch, self.share, int(self.position * self.share / state["share"]))


pace = SchedulerPace()
