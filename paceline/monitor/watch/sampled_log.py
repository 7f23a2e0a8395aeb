"""Follow one event log with a bounded amount of work per refresh, however long the run is."""

import contextlib
import re
from collections import Counter, defaultdict
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from paceline.store.events import event_types as ev
from paceline.store.events.reader import CHUNK_BYTES, LogFollower, pattern, whole_lines

BLOCK_BYTES = 4096
TAIL_BYTES = 256 * 1024
KEPT_PER_KIND = 200
RARE = pattern(
    *(ev.Job, ev.Start, ev.End, ev.Resume, ev.Again, ev.Error, ev.Join, ev.Leave, ev.Cut, ev.CutFailed, ev.Notice),
    *(ev.Pipeline, ev.Round, ev.Evaluation, ev.Finish, ev.Dropout, ev.Rejected, ev.Revoked, ev.Backend),
    *(ev.Progress, ev.Arrangement, ev.Initial, ev.Check, ev.Statistics, ev.RefusedMetric),
    *(ev.Status, ev.MachineTraffic, ev.EndedEarly),
)
SERIAL = re.compile(rb'\n\{"t":[^,]*, ?"kind": ?"(?:log|memory)".*')
NUMBER = re.compile(rb'":(?<!"memory","rank":) ?[-\d][-+.\de]*')
VALUES_PER_LOG = 40_000
MIN_PER_SERIES = 64
LINES_PER_BLOCK = 16
"""A series keeps at most this many lines for each block of the budget that all logs share."""
MAX_SERIES = 2000
"""Further shapes share one series. This bounds the memory if a script logs a new name at each step."""


class Series:
    """Evenly spaced lines of one shape, and the newest one."""

    def __init__(self) -> None:
        self.count = 0
        self.stride = 1
        self.kept: list[bytes] = []
        self.newest = b""


class SampledLog:
    """Four views of a log: evenly spaced samples, its tail, the rare events that sampling would miss, and series.

    A series consists of the `log` events with the same names, or of one rank's `memory` events. Each is thinned on its
    own, so that a rare evaluation stays complete among a million losses.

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
        self._series: dict[bytes, Series] = {}
        self._width = 0
        """The number of values in one line of each series together."""
        self._decoded: dict[bytes, list[ev.TypedEvent]] = {}
        self._serial: list[ev.TypedEvent] | None = None
        self._newest = LogFollower(self._path)
        self._scanner = LogFollower(self._path)
        self._stride = BLOCK_BYTES

    @property
    def is_sampled(self) -> bool:
        return self._stride > BLOCK_BYTES or any(series.stride > 1 for series in self._series.values())

    @property
    def is_scanning(self) -> bool:
        return self._scanner.offset < self._newest.offset

    def history[E: ev.TypedEvent](self, kind: type[E]) -> list[E]:
        """Return the events of one type in order: all of them in a short log, and a sample in a long one."""
        blocks = [*self._blocks.values(), self.tail]
        scanned = list[E]()
        if kind in (ev.Log, ev.Memory):
            scanned = [event for event in self._serial_events() if isinstance(event, kind)]
            if not self.is_scanning:
                return scanned
        found = [event for block in blocks for event in block if isinstance(event, kind)]
        return scanned + [event for event in found if not scanned or event.t > scanned[-1].t]

    def _serial_events(self) -> list[ev.TypedEvent]:
        if self._serial is None:
            lines = dict.fromkeys(line for series in self._series.values() for line in (*series.kept, series.newest))
            self._decoded = {line: self._decoded.get(line) or self._decode([line]) for line in lines}
            self._serial = sorted((e for each in self._decoded.values() for e in each), key=lambda event: event.t)
        return self._serial

    def rare[E: ev.TypedEvent](self, kind: type[E]) -> list[E]:
        """Return the newest events of a rare type. All resumes, federated rounds and evaluations are kept."""
        return self._rare[kind]

    def last[E: ev.TypedEvent](self, *kinds: type[E]) -> E | None:
        """Return the newest known event of these types."""
        found = next((event for event in reversed(self.tail) if isinstance(event, kinds)), None)
        return found or max((e for kind in kinds for e in self.rare(kind)[-1:]), key=lambda e: e.t, default=None)

    def current[E: ev.TypedEvent](self, kind: type[E]) -> E | None:
        """Return the newest event of this type, if it `is_current`."""
        return found if (found := self.last(kind)) and self.is_current(found) else None

    def is_current(self, event: ev.TypedEvent) -> bool:
        """Return whether the log's newest process wrote an event. An earlier one may have run on another host."""
        return (began := self.last(ev.Start, ev.Resume)) is None or began.t <= event.t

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
                self._scan(data, blocks)

    def _decode(self, lines: Iterable[bytes]) -> list[ev.TypedEvent]:
        return list(ev.decode(self._path, lines))

    def _sample(self, size: int, blocks: int) -> None:
        start = size
        data = b""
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

    def _scan(self, data: bytes, blocks: int) -> None:
        for event in self._decode(_line_at(data, match.start()) for match in RARE.finditer(data)):
            if isinstance(event, ev.Evaluation):
                event.fields.clear()  # They list every client's metrics.
            self.counts[type(event)] += 1
            self._rare[type(event)].append(event)
            if not isinstance(event, ev.Outcome | ev.Resume):
                del self._rare[type(event)][:-KEPT_PER_KIND]
        if lines := SERIAL.findall(b"\n" + data):
            self._add_to_series(lines, LINES_PER_BLOCK * blocks)

    def _add_to_series(self, lines: list[bytes], most: int) -> None:
        """Group the lines by what remains without their numbers, which is much faster than decoding them."""
        self._serial = None
        limit = min(max(VALUES_PER_LOG // (self._width or 1), MIN_PER_SERIES), most)
        for line, shape in zip(lines, NUMBER.sub(b"", b"".join(lines)).split(b"\n")[1:], strict=True):
            if (series := self._series.get(shape)) is None:
                series = self._series.setdefault(shape if len(self._series) < MAX_SERIES else b"", Series())
                self._width += max(1, shape.count(b",") - 3)
            if not series.count % series.stride:
                series.kept.append(line)
                if len(series.kept) > limit:
                    series.kept = series.kept[::2]
                    series.stride = 2 * series.stride
            series.count += 1
            series.newest = line


def _line_at(data: bytes, at: int) -> bytes:
    return data[data.rfind(b"\n", 0, at) + 1 : data.find(b"\n", at)]
