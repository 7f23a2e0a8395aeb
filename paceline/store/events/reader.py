"""Read typed events from a log, at once or while it grows."""

import contextlib
import os
import re
from collections import deque
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import BinaryIO

from paceline.store.events.event_types import Resume, TypedEvent, decode, kind_of

CHUNK_BYTES = 128 * 1024


def replay[E: TypedEvent](path: Path, *types: type[E]) -> Iterator[E]:
    """Yield a log's events of these types, with times that exclude the downtime before each resume.

    A missing log has no events.
    """
    is_wanted = pattern(Resume, *types).search
    paused_s = 0.0
    with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
        for event in decode(path, filter(is_wanted, file)):
            if isinstance(event, Resume):
                paused_s += event.pause_s
            if isinstance(event, types):
                event.t -= paused_s
                yield event


def last[E: TypedEvent](path: Path, *types: type[E]) -> E | None:
    """Return a log's last event of these types, if it has one."""
    return next(iter(deque(replay(path, *types), 1)), None)


def pattern(*types: type[TypedEvent]) -> re.Pattern[bytes]:
    """Return a pattern that finds the lines of these types, which is faster than decoding all lines."""
    return re.compile(f'"kind": ?"(?:{"|".join(map(kind_of, types))})"'.encode())


def numbered[T](by_name: Mapping[str, T], role: str) -> dict[int, T]:
    """Select the processes of one role, in the order of their numbers.

    >>> numbered({"worker-10": "a", "worker-2": "b", "launcher": "c"}, "worker")
    {2: 'b', 10: 'a'}
    """
    found = {int(rest): each for name, each in by_name.items() if (rest := name.removeprefix(f"{role}-")).isdecimal()}
    return dict(sorted(found.items()))


class LogFollower:
    """Follows one log from `offset` on, like `tail -f`. Its methods raise OSError if the log cannot be read."""

    def __init__(self, path: Path, offset: int = 0) -> None:
        self.path = path
        self.offset = offset
        self._last_bytes = b""

    def read(self, start: int | None = None, nbytes: int = CHUNK_BYTES) -> bytes:
        """Return the complete lines that begin in the next `nbytes`, or in the `nbytes` from `start` on."""
        start = self.offset if start is None else start
        with self.path.open("rb") as file:
            if data := whole_lines(file, start, start + nbytes):
                self.offset = file.tell()
                self._last_bytes = data[-512:]
        return data

    def events(self) -> list[TypedEvent] | None:
        """Return the events of the next lines, or None if there is no new line."""
        return list(decode(self.path, data.splitlines())) if (data := self.read()) else None

    def restart_if_rolled_back(self) -> bool:
        """Return to the start if a resume has removed lines that were already read, and say whether it has."""
        with self.path.open("rb") as file:
            file.seek(self.offset - len(self._last_bytes))
            if file.read(len(self._last_bytes)) == self._last_bytes:
                return False
        self.offset = 0
        self._last_bytes = b""
        return True


def whole_lines(file: BinaryIO, start: int, stop: int) -> bytes:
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
