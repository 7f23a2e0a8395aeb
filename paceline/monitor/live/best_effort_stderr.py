"""Keep working when the terminal has closed, or when nothing reads it, as after Ctrl-S or on a silent SSH link."""

import contextlib
import math
import os
import sys
import threading
import time
from collections.abc import Iterator
from typing import Any, TextIO

from paceline.utils.posix import discard_closed_output

STALL_S = 1.0
"""A terminal that accepts nothing for this long is stalled, and is not waited for until it accepts output again."""

MAX_BACKLOG_BYTES = 1 << 20

OMITTED = b"\npaceline: output was left out while the terminal was not reading; see the run's log folder\n"


class BestEffortStderr:
    """Writes to the current `sys.stderr`, and drops what cannot be written."""

    def __init__(self) -> None:
        self._terminal: int | None = None
        self._backlog = bytearray()
        self._lock = threading.RLock()

    @contextlib.contextmanager
    def without_blocking(self) -> Iterator[None]:
        """During the block, hold back what a stalled terminal does not accept. The end of the block waits for it."""
        # A new descriptor is needed, because the shell and the script share the blocking mode of the inherited one.
        with contextlib.suppress(OSError):  # It is no terminal, or another user's.
            self._terminal = os.open(os.ttyname(2), os.O_WRONLY | os.O_NONBLOCK | os.O_NOCTTY)
        try:
            yield
        finally:
            with self._lock:
                terminal = self._terminal
                self._terminal = None
                if terminal is not None:
                    try:
                        self._send_backlog(terminal, math.inf)
                    finally:
                        os.close(terminal)

    def catch_up(self) -> bool:
        """Write as much held-back output as the terminal accepts now, and return whether none is left."""
        with self._lock:
            if self._terminal is not None:
                self._send_backlog(self._terminal)
            return not self._backlog

    @property
    def _stream(self) -> TextIO:
        stream: TextIO = getattr(sys.stderr, "rich_proxied_file", sys.stderr)  # A live display redirects to itself.
        return stream

    def write(self, text: str) -> int:
        with self._lock:
            if self._terminal is not None and self._stream is sys.__stderr__:  # A notebook has its own stream.
                self._write_to_terminal(self._terminal, text.encode(self._stream.encoding, "backslashreplace"))
                return len(text)
        try:
            self._stream.write(text)
        except OSError:
            discard_closed_output()
        return len(text)

    def flush(self) -> None:
        with contextlib.suppress(OSError):
            self._stream.flush()

    def _write_to_terminal(self, terminal: int, data: bytes) -> None:
        is_stalled = not self.catch_up()
        if len(self._backlog) < MAX_BACKLOG_BYTES:
            self._backlog += data
        elif not self._backlog.endswith(OMITTED):
            self._backlog += OMITTED
        if not is_stalled:
            self._send_backlog(terminal, STALL_S)

    def _send_backlog(self, terminal: int, wait_s: float = 0.0) -> None:
        """Write the backlog until the terminal has accepted nothing for `wait_s`."""
        until_s = time.monotonic() + wait_s
        while self._backlog:
            try:
                del self._backlog[: os.write(terminal, self._backlog)]
                until_s = time.monotonic() + wait_s
            except BlockingIOError:
                if time.monotonic() >= until_s:
                    return
                time.sleep(0.005)
            except OSError:
                self._backlog.clear()
                discard_closed_output()

    def __getattr__(self, name: str) -> Any:
        if name == "rich_proxied_file":
            raise AttributeError(name)
        return getattr(self._stream, name)
