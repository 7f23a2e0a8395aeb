"""Read other processes' output: separate finished lines from progress bars, and drop repeated diagnostics."""

import contextlib
import re
from collections import Counter, defaultdict
from dataclasses import dataclass, field

from paceline.utils.log import PREFIX

MAX_LINE_BYTES = 2000
"""Longer lines are truncated, to bound memory."""

MAX_LINES = 16
"""Only this many lines at the bottom can be redrawn."""

MOVE = re.compile(rb"\n|\r|\x1b\[(\d*)([AK])")
"""Matches newline, carriage return, cursor up and erase line."""

DIAGNOSTICS = (PREFIX.encode(), b"error: ", b"  fix: ", b"interrupted: ")

PARTIAL_ESCAPE = re.compile(rb"\x1b(?:\[\d*)?\Z")


class MergedErrors:
    """Merges the stderr of several processes. A diagnostic that each of them prints appears once."""

    def __init__(self) -> None:
        self._unfinished = defaultdict[int, bytes](bytes)
        self._printed = Counter[tuple[int, bytes]]()
        self._shown = Counter[bytes]()

    def add(self, device: int, data: bytes) -> bytes:
        """Return what to show. An unfinished line, such as a progress bar, waits only if it is a diagnostic."""
        shown = []
        for line in (self._unfinished.pop(device, b"") + data).splitlines(keepends=True):
            if not line.startswith(DIAGNOSTICS):
                shown.append(line)
            elif not line.endswith((b"\n", b"\r")):
                self._unfinished[device] = line
            else:
                self._printed[device, line] += 1
                if self._printed[device, line] > self._shown[line]:
                    self._shown[line] += 1
                    shown.append(line)
        return b"".join(shown)

    def show(self, device: int, data: bytes) -> None:
        """Write the result of `add` to this process's stderr."""
        shown = self.add(device, data)
        with contextlib.suppress(OSError), open(2, "wb", closefd=False) as stderr:  # The terminal may be gone.
            stderr.write(shown)


@dataclass(slots=True)
class Line:
    """The first bytes of a line, and its full length. The next text replaces it after a carriage return (`returned`) or
    a newline from above (`entered`). `rewritten` marks a progress bar. `stayed` means that the cursor has not moved up
    from the line since it was written."""

    text: bytearray = field(default_factory=bytearray)
    length: int = 0
    returned: bool = False
    entered: bool = False
    rewritten: bool = False
    stayed: bool = False

    def clear(self) -> None:
        self.text = bytearray()
        self.length = 0

    def __str__(self) -> str:
        if self.length <= MAX_LINE_BYTES:
            return self.text.decode(errors="replace")
        return f"{self.text.decode(errors='ignore')}… and {self.length - MAX_LINE_BYTES:,} more bytes in the log"


class Screen:
    """The last lines of a process's output. Nested progress bars move down by newlines and then back up, so a newline
    does not finish a bar. A bar is finished once a lower line is redrawn without the cursor moving further up."""

    def __init__(self) -> None:
        self._lines = [Line()]
        self._row = 0
        self._moved_up = False
        self._partial = b""
        self._finished: list[str] = []

    @property
    def unfinished(self) -> list[str]:
        """The lines that may still change, without empty ones."""
        return [text for line in self._lines if (text := str(line)).strip()]

    def feed(self, data: bytes) -> list[str]:
        """Process output, and return the lines that it finishes."""
        data = self._partial + data
        torn = PARTIAL_ESCAPE.search(data, max(0, len(data) - 8))
        data, self._partial = (data[: torn.start()], torn[0]) if torn else (data, b"")
        start = 0
        for move in MOVE.finditer(data):
            self._write(data, start, move.start())
            start = move.end()
            line = self._lines[self._row]
            if move[0] == b"\n":
                if not self._detach_diagnostic(line):
                    self._next_line()
            elif move[0] == b"\r":
                line.returned = True
            elif move[2] == b"A":
                self._up(int(move[1] or 1))
            elif move[1] == b"2" or line.returned:
                line.clear()
                line.rewritten = True
        self._write(data, start, len(data))
        finished = self._finished
        self._finished = []
        return finished

    def end(self) -> list[str]:
        """Flush and return the unfinished lines."""
        left = self.unfinished
        self._lines = [Line()]
        self._row = 0
        return left

    def _write(self, data: bytes, start: int, end: int) -> None:
        if start == end:
            return
        line = self._lines[self._row]
        if self._moved_up or (line.stayed and line.returned):
            self._finish(self._row)
        if line.returned or (line.entered and line.length):
            line.clear()
            line.rewritten = line.returned
        line.returned = line.entered = False
        line.text += data[start : min(end, start + MAX_LINE_BYTES - len(line.text))]
        line.length += end - start
        line.stayed = True

    def _detach_diagnostic(self, line: Line) -> bool:
        """Finish a diagnostic that was written behind a progress bar, and return whether there was one.

        Readers know a diagnostic by the start of its line. The bar stays where it is.
        """
        start = line.text.find(PREFIX.encode())
        if start <= 0 or not line.rewritten:
            return False
        self._finished.append(str(Line(line.text[start:], line.length - start)))
        del line.text[start:]
        line.length = start
        return True

    def _next_line(self) -> None:
        line = self._lines[self._row]
        if self._moved_up:
            self._finish(self._row)
        self._row += 1
        if line.length and not line.rewritten:
            self._finish(self._row)
        elif self._row > MAX_LINES:
            self._finish(1)
        if self._row == len(self._lines):
            self._lines.append(Line())
        self._lines[self._row].entered = True

    def _up(self, count: int) -> None:
        again = min(count - self._row, MAX_LINES - len(self._lines))  # Reopen lines that were considered finished.
        if again > 0:
            self._lines[:0] = [Line(rewritten=True) for _ in range(again)]
            self._row += again
        self._row = max(0, self._row - count)
        self._moved_up = True
        for line in self._lines[self._row + 1 :]:
            line.stayed = False

    def _finish(self, count: int) -> None:
        """Finish the first `count` lines, dropping progress bars that were erased."""
        done = self._lines[:count]
        self._lines = self._lines[count:]
        self._row -= count
        self._moved_up = False
        self._finished += [str(line) for line in done if not line.rewritten or line.text.strip()]
