"""Follow one event log with a bounded amount of work per refresh, however long the run is."""

from __future__ import annotations

import contextlib
from collections import Counter, defaultdict
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from paceline.artifacts.events import event_types as ev
from paceline.artifacts.events.reader import CHUNK_BYTES, E, LogFollower, pattern, whole_lines

BLOCK_BYTES = 4096
TAIL_BYTES = 256 * 1024
KEPT_PER_KIND = 200
RARE = pattern(
    *(ev.Job, ev.Start, ev.End, ev.Resume, ev.Again, ev.Error, ev.Join, ev.Leave, ev.Cut, ev.CutFailed, ev.Notice),
    *(ev.Pipeline, ev.Round, ev.Evaluation, ev.Finish, ev.Dropout, ev.Rejected, ev.Revoked, ev.Backend),
)


class SampledLog:
    """Three views of a log: evenly spaced samples, its tail, and the rare events that sampling would miss.

    Attributes:
        tail: The newest events, without gaps.
        counts: The number of rare events of each type.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._reset()

    def _reset(self) -> None:
        self.tail: list[ev.TypedEvent] = []
        self.counts: Counter[type[ev.TypedEvent]] = Counter()
        self._rare: defaultdict[type[ev.TypedEvent], list[Any]] = defaultdict(list)
        self._blocks: dict[int, list[ev.TypedEvent]] = {}
        self._losses: list[ev.TypedEvent] = []
        self._loss_gap = self._next_loss = 0
        self._newest, self._scanner = LogFollower(self._path), LogFollower(self._path)
        self._stride = BLOCK_BYTES

    @property
    def is_sampled(self) -> bool:
        return self._stride > BLOCK_BYTES

    @property
    def is_scanning(self) -> bool:
        return self._scanner.offset < self._newest.offset

    def history(self, kind: type[E]) -> list[E]:
        """Return the events of one type in order: all of them in a short log, and a sample in a long one."""
        found = [event for block in (*self._blocks.values(), self.tail) for event in block if isinstance(event, kind)]
        if self.is_sampled and (losses := [event for event in self._losses if isinstance(event, kind)]):
            return sorted(found + losses, key=lambda event: event.t)
        return found

    def rare(self, kind: type[E]) -> list[E]:
        """Return the newest events of a rare type. All resumes, federated rounds and evaluations are kept."""
        return self._rare[kind]

    def last(self, *kinds: type[E]) -> E | None:
        """Return the newest known event of these types."""
        found = next((event for event in reversed(self.tail) if isinstance(event, kinds)), None)
        return found or max((e for kind in kinds for e in self.rare(kind)[-1:]), key=lambda e: e.t, default=None)

    def refresh(self, blocks: int, scan_bytes: int) -> None:
        """Keep at most `blocks` samples, and search about `scan_bytes` more bytes for rare events."""
        with contextlib.suppress(OSError):  # A network file system may be unavailable.
            if self._newest.restart_if_rolled_back():
                self._reset()
            if (size := self._path.stat().st_size) != self._newest.offset:
                self._sample(size, blocks)
            until = min(self._newest.offset, self._scanner.offset + scan_bytes)
            while (at := self._scanner.offset) < until:
                if not (data := self._scanner.read(at, min(until - at, CHUNK_BYTES))):
                    break
                self._scan(at, data)

    def _decode(self, lines: Iterable[bytes]) -> list[ev.TypedEvent]:
        return list(ev.decode(self._path, lines))

    def _sample(self, size: int, blocks: int) -> None:
        start, data = size, b""
        while not data:
            if start == 0:
                return
            start = max(0, start - TAIL_BYTES) // BLOCK_BYTES * BLOCK_BYTES
            data = self._newest.read(start, size - start)
        self.tail = self._decode(data.splitlines())
        while start > blocks * self._stride:  # Doubling keeps every other cached block.
            self._stride *= 2
        with self._path.open("rb") as file:
            self._blocks = {
                at: self._blocks.get(at) or self._decode(whole_lines(file, at, at + BLOCK_BYTES).splitlines())
                for at in range(0, start, self._stride)
            }

    def _scan(self, offset: int, data: bytes) -> None:
        for event in self._decode(_line_at(data, match.start()) for match in RARE.finditer(data)):
            if isinstance(event, ev.Evaluation):
                event.fields.clear()  # They list every client's metrics.
            self.counts[type(event)] += 1
            self._rare[type(event)].append(event)
            if not isinstance(event, ev.Outcome | ev.Resume):
                del self._rare[type(event)][:-KEPT_PER_KIND]
        # The blocks would miss a loss that is logged only once in thousands of steps.
        if offset >= self._next_loss and (at := data.find(b'"loss":')) >= 0:
            self._losses += [event for event in self._decode([_line_at(data, at)]) if isinstance(event, ev.Log)]
            if len(self._losses) > KEPT_PER_KIND:
                self._losses, self._loss_gap = self._losses[::2], 2 * offset // KEPT_PER_KIND
            self._next_loss = offset + self._loss_gap


def _line_at(data: bytes, at: int) -> bytes:
    return data[data.rfind(b"\n", 0, at) + 1 : data.find(b"\n", at)]
