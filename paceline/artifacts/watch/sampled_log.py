"""Follow one event log with a bounded amount of work per refresh, however long the run is."""

from __future__ import annotations

import contextlib
import os
import re
from collections import Counter, defaultdict
from pathlib import Path
from typing import BinaryIO

from paceline.artifacts.events.event_log import Event, parse

BLOCK_BYTES = 4096
TAIL_BYTES = 256 * 1024
CHUNK_BYTES = 128 * 1024
KEPT_PER_KIND = 200
RARE = re.compile(
    rb'"kind":"(?:job|start|end|finish|resume|again|error|join|leave|cut|cut_failed|notice|pipeline'
    rb'|round|evaluation|dropout|rejected|revoked)"'
)


class SampledLog:
    """Three views of a log: evenly spaced samples, its tail, and the rare events that sampling would miss.

    Attributes:
        tail: The newest events, without gaps.
        rare: The newest rare events of each kind, and all federated rounds and evaluations.
        counts: The number of rare events of each kind.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._reset()

    def _reset(self) -> None:
        self.tail: list[Event] = []
        self.rare: defaultdict[str, list[Event]] = defaultdict(list)
        self.counts: Counter[str] = Counter()
        self._blocks: dict[int, list[Event]] = {}
        self._losses: list[Event] = []
        self._loss_gap = self._next_loss = self._end = self._scanned = 0
        self._last_bytes = b""
        self._stride = BLOCK_BYTES

    @property
    def is_sampled(self) -> bool:
        return self._stride > BLOCK_BYTES

    @property
    def is_scanning(self) -> bool:
        return self._scanned < self._end

    def history(self, kind: str) -> list[Event]:
        """Return the events of one kind in order: all of them in a short log, and a sample in a long one."""
        found = [event for block in (*self._blocks.values(), self.tail) for event in block if event["kind"] == kind]
        if kind == "log" and self.is_sampled:
            return sorted(found + self._losses, key=lambda event: event["t"])
        return found

    def last(self, *kinds: str) -> Event:
        """Return the newest known event of these kinds, or an empty one."""
        found = next((event for event in reversed(self.tail) if event["kind"] in kinds), None)
        return found or max((e for kind in kinds for e in self.rare[kind][-1:]), key=lambda e: e["t"], default={})

    def refresh(self, blocks: int, scan_bytes: int) -> None:
        """Keep at most `blocks` samples, and search about `scan_bytes` more bytes for rare events."""
        with contextlib.suppress(OSError), self._path.open("rb") as file:  # A network file system may be unavailable.
            file.seek(self._end - len(self._last_bytes))
            if file.read(len(self._last_bytes)) != self._last_bytes:  # A resume has rolled the log back.
                self._reset()
            if (size := os.fstat(file.fileno()).st_size) != self._end:
                self._sample(file, size, blocks)
            until = min(self._end, self._scanned + scan_bytes)
            while self._scanned < until:
                if not (data := _lines(file, self._scanned, min(until, self._scanned + CHUNK_BYTES))):
                    break
                self._scan(data)

    def _sample(self, file: BinaryIO, size: int, blocks: int) -> None:
        start = size
        while not (data := _lines(file, start := max(0, start - TAIL_BYTES) // BLOCK_BYTES * BLOCK_BYTES, size)):
            if start == 0:
                return
        self._end, self._last_bytes, self.tail = file.tell(), data[-512:], list(parse(data.splitlines()))
        while start > blocks * self._stride:  # Doubling keeps every other cached block.
            self._stride *= 2
        self._blocks = {
            at: self._blocks.get(at) or list(parse(_lines(file, at, at + BLOCK_BYTES).splitlines()))
            for at in range(0, start, self._stride)
        }

    def _scan(self, data: bytes) -> None:
        for event in parse(_line_at(data, match.start()) for match in RARE.finditer(data)):
            kind = event["kind"]
            event.pop("clients", None)  # An evaluation lists every client's metrics.
            self.counts[kind] += 1
            self.rare[kind].append(event)
            if kind not in ("round", "evaluation", "resume"):
                del self.rare[kind][:-KEPT_PER_KIND]
        # The blocks would miss a loss that is logged only once in thousands of steps.
        if self._scanned >= self._next_loss and (at := data.find(b'"loss":')) >= 0:
            self._losses += [event for event in parse([_line_at(data, at)]) if event["kind"] == "log"]
            if len(self._losses) > KEPT_PER_KIND:
                self._losses, self._loss_gap = self._losses[::2], 2 * self._scanned // KEPT_PER_KIND
            self._next_loss = self._scanned + self._loss_gap
        self._scanned += len(data)


def _lines(file: BinaryIO, start: int, stop: int) -> bytes:
    """Read the complete lines that begin in a range of offsets, and leave the file at their end."""
    file.seek(max(0, start - 1))
    if start:
        file.readline()
    data = file.read(max(0, stop - file.tell()))
    if data and not data.endswith(b"\n"):
        data += file.readline()
    whole = data.rfind(b"\n") + 1
    file.seek(whole - len(data), os.SEEK_CUR)
    return data[:whole]


def _line_at(data: bytes, at: int) -> bytes:
    return data[data.rfind(b"\n", 0, at) + 1 : data.find(b"\n", at)]
