"""Keep working after the terminal or SSH session has closed, when every write to it fails."""

from __future__ import annotations

import contextlib
import os
import select
import sys
from typing import Any, TextIO


def discard_closed_output() -> None:
    """Point standard output and error at /dev/null if nothing reads them any more."""
    poller = select.poll()
    for descriptor in 1, 2:
        poller.register(descriptor, select.POLLERR | select.POLLHUP)
    for descriptor, events in poller.poll(0):
        if events & (select.POLLERR | select.POLLHUP):
            with open(os.devnull, "wb") as null:
                os.dup2(null.fileno(), descriptor)


class BestEffortStderr:
    """Writes to the current `sys.stderr`, and drops what cannot be written."""

    @property
    def _stream(self) -> TextIO:
        stream: TextIO = getattr(sys.stderr, "rich_proxied_file", sys.stderr)  # A live display redirects to itself.
        return stream

    def write(self, text: str) -> int:
        try:
            self._stream.write(text)
        except OSError:
            discard_closed_output()
        return len(text)

    def flush(self) -> None:
        with contextlib.suppress(OSError):
            self._stream.flush()

    def __getattr__(self, name: str) -> Any:
        if name == "rich_proxied_file":
            raise AttributeError(name)
        return getattr(self._stream, name)
