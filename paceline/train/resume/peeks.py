"""Remember where a script looked at a batch before its loop, so that a replay does not count that pass as an epoch."""

import linecache
import zlib
from collections.abc import Sequence

from paceline.train.resume.script_frames import LIBRARIES, frames, module_of, package_of


class Peeks:
    """`sites` identifies the statements of these passes. A count would not do, since only some ranks may peek."""

    def __init__(self) -> None:
        self.sites: list[str] = []
        self._last: str | None = None

    def on_first_epoch(self) -> None:
        """Record a pass that begins epoch 0. Any earlier one was a peek."""
        last = self._last
        self._last = _site()
        self.sites = [site for site in (*self.sites, last) if site is not None and site != self._last]

    def is_replayed(self, saved: Sequence[str]) -> bool:
        """Return whether the calling statement only peeked in the run that is being entered."""
        self.sites = list(saved)
        return _site() in saved


def _site() -> str:
    """Return the script's running line, counted from the start of its function, and a hash of its text."""
    for frame in frames():
        if package_of(module_of(frame)) not in LIBRARIES:
            text = linecache.getline(frame.f_code.co_filename, frame.f_lineno).strip()
            return f"{frame.f_lineno - frame.f_code.co_firstlineno} {zlib.crc32(text.encode())}"
    return ""
