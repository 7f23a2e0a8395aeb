"""Write the JSON-lines event log of each process. `reader.py` reads it."""

import sys
import time
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec

from paceline.errors import PacelineError
from paceline.store.events.best_effort_file import UNRECORDED, BestEffortFile

Event = dict[str, Any]

_encode = msgspec.json.Encoder(enc_hook=str).encode


class EventLog(BestEffortFile):
    """A thread-safe event writer. It first terminates any partial line left by a killed process."""

    def __init__(self, path: Path, clock: Callable[[], float] = time.time) -> None:
        super().__init__(path)
        self._clock = clock
        if _has_partial_line(path):
            self.append(b"\n")

    def write(self, kind: str, **fields: Any) -> None:
        """Add one event, with the time in unix seconds."""
        event = {"t": self._clock(), "kind": kind, **fields}
        try:
            line = _encode(event) + b"\n"
        except UnicodeEncodeError:  # a lone surrogate, as from a file name that is not UTF-8
            line = _encode({key: _printable(value) for key, value in event.items()}) + b"\n"
        self.append(line)

    def write_error(self, error: Exception, text: str = "") -> None:
        """Add an `error` event for the launcher to report. `text` is the traceback."""
        what = error.what if isinstance(error, PacelineError) else f"{type(error).__name__}: {error}"
        fix = getattr(error, "fix", "")
        self.write(
            "error",
            type=type(error).__name__,
            message=what,
            fix=fix,
            exit_code=getattr(error, "exit_code", 1),
            traceback=text or "".join(traceback.format_exception(error)),
        )
        self.flush()
        if self.lost:
            fields = (" ".join(text.split()) for text in (type(error).__name__, what, fix))
            print(UNRECORDED + "\t".join(fields), file=sys.stderr, flush=True)


def paths(folder: Path) -> dict[str, Path]:
    """The event files of a run, by the name of the process."""
    return {path.stem: path for path in sorted((folder / "events").glob("*.jsonl"))}


def _has_partial_line(path: Path) -> bool:
    try:
        with path.open("rb") as file:
            file.seek(-1, 2)
            return file.read(1) != b"\n"
    except OSError:  # it is missing, or empty
        return False


def _printable(value: Any) -> Any:
    if isinstance(value, dict):
        return {_printable(key): _printable(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_printable(item) for item in value]
    return value if isinstance(value, int | float | None) else str(value).encode("utf-8", "backslashreplace").decode()
