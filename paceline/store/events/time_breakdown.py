"""Split a worker's time into computing, sending, waiting for the update and waiting for data."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from paceline.store.events.event_log import EventLog
from paceline.store.events.event_types import Position

if TYPE_CHECKING:
    import torch

    from paceline.model.replica.device_queue import DeviceQueue


class Meter:
    """Accumulates the training loop's wall time by activity. Start-up and evaluation are not counted.

    The time in which an accelerator still runs a step's kernels counts as computation, whatever the host does then.
    """

    def __init__(self) -> None:
        self.activity = "starting"
        self.step = 0
        self.totals = {"steps": 0.0, "weight": 0.0, "compute_s": 0.0, "send_s": 0.0, "wait_s": 0.0, "idle_s": 0.0}
        self.dispatch_s = 0.0
        """The share of the total `idle_s` in which the loader waited for the coordinator to assign a batch."""
        self.queue: DeviceQueue | None = None
        """The kernel queue of the model's accelerator, if it has one."""
        self.drains_queue = False
        """Whether `computed` waits for the queue. Otherwise only a device with events is timed, one step later."""
        self._mark_s = time.perf_counter()
        self._released_s = 0.0
        self._spent = {"compute_s": 0.0, "send_s": 0.0, "wait_s": 0.0, "idle_s": 0.0}

    @property
    def devices(self) -> Sequence[torch.device]:
        """The accelerators that hold the model."""
        return () if self.queue is None else self.queue.devices

    def set_activity(self, activity: str, step: int) -> None:
        self.activity = activity
        self.step = step

    def seconds(self, *kinds: str) -> float:
        """The time spent so far on these keys of `totals`, including the current step."""
        return sum(self.totals[kind] + self._spent[kind] for kind in kinds)

    def ready(self) -> None:
        """Start timing computation."""
        self.activity = "computing"
        self._mark_s = time.perf_counter()

    def evaluating(self, step: int) -> None:
        self._lap("compute_s")
        self.set_activity("evaluating", step)

    def computed(self, slow: float = 1.0) -> None:
        """Stop timing a batch. An emulated straggler sleeps here, which counts as computation."""
        if self.queue is not None and (self.drains_queue or slow > 1):
            self.queue.drain()
        elif self.queue is not None:
            self.queue.mark()
        took_s = self._lap("compute_s")
        if slow > 1:
            time.sleep(took_s * (slow - 1))
            self._lap("compute_s")

    def sent(self) -> None:
        """Note that the whole gradient is queued for sending."""
        self.activity = "waiting"

    def released(self) -> None:
        """Note that the coordinator released this worker. The new weights may still be in transit."""
        self._released_s = time.perf_counter()

    @contextlib.contextmanager
    def loading(self) -> Iterator[None]:
        """Count the block as waiting for data."""
        self._lap("compute_s")
        before = self.activity
        self.activity = "data"
        try:
            yield
        finally:
            self._lap("idle_s")
            self.activity = before

    @contextlib.contextmanager
    def waiting(self) -> Iterator[None]:
        """Count the block as waiting for weights, if it interrupts computation."""
        if self.activity != "computing":
            yield
            return
        self._lap("compute_s")
        self.activity = "waiting"
        try:
            yield
        finally:
            self._lap("wait_s")
            self.activity = "computing"

    def stepped(
        self,
        log: EventLog,
        *,
        step: int,
        epoch: int,
        weight: float,
        version: int,
        staleness: int,
        discarded: bool,
        sent_s: float,
        traffic: tuple[int, int],
        cpu_s: float,
        optimizer_index: int = 0,
        examples: float | None = None,
        rates: Sequence[float] = (),
        position: Position | None = None,
    ) -> None:
        """Log the finished step. `sent_s` is the `time.perf_counter` time of the last byte sent. `traffic` (bytes in
        and out) and `cpu_s` are cumulative. The event's `others_s` is the share of the wait that preceded the release.
        `rates` are the learning rates of the param groups.
        """
        if self.queue is not None:
            backlog_s = min(self.queue.backlog_s(), time.perf_counter() - self._mark_s)
            self._mark_s += backlog_s
            self._spent["compute_s"] += backlog_s
        sending_s = max(0.0, sent_s - self._mark_s)
        self._mark_s += sending_s
        self._spent["send_s"] += sending_s
        others_s = max(0.0, self._released_s - self._mark_s)
        self._lap("wait_s")
        log.write(
            "step",
            step=step,
            epoch=max(epoch, 0),
            weight=weight,
            version=version,
            staleness=staleness,
            discarded=discarded,
            bytes_in=traffic[0],
            bytes_out=traffic[1],
            others_s=round(others_s, 6),
            dispatch_s=round(self.dispatch_s, 6),
            cpu_s=round(cpu_s, 6),
            **({"part": optimizer_index} if optimizer_index else {}),
            **({} if examples in (None, weight) else {"examples": examples}),
            **({"lr": max(rates)} if rates else {}),
            **({"min_lr": min(rates)} if rates and min(rates) < max(rates) else {}),
            **({"position": position} if position else {}),
            **{key: round(value, 6) for key, value in self._spent.items()},
        )
        for key, value in self._spent.items():
            self.totals[key] += value
            self._spent[key] = 0.0
        self.totals["steps"] += 1
        self.totals["weight"] += 0.0 if discarded else weight
        self.set_activity("computing", step + 1)

    def _lap(self, kind: str) -> float:
        now_s = time.perf_counter()
        lap_s = now_s - self._mark_s
        self._mark_s = now_s
        self._spent[kind] += lap_s
        return lap_s
