"""Log files whose write errors, such as a full disk, cause a warning and never stop training."""

import contextlib
import json
import os
import threading
from collections.abc import Iterator, Mapping
from pathlib import Path

import msgspec
from msgspec import Struct

from paceline.errors import SaveError
from paceline.utils.log import PREFIX, notice

UNRECORDED = f"{PREFIX}ended by "
"""Prefix of the stderr line that reports an error if the event log cannot. Type, message and fix follow with tabs."""


LOST = f"{PREFIX}the run's logs are incomplete"


class BestEffortFile:
    """A buffered, thread-safe, append-only file. A failed write warns and sets `lost`; later writes are tried."""

    def __init__(self, path: Path) -> None:
        self.lost = False
        self._folder = path.parent.parent
        self._lock = threading.Lock()
        try:
            self._file = path.open("ab")
        except OSError as error:
            self._on_error(error)
            self._file = open(os.devnull, "ab")  # noqa: SIM115

    def append(self, data: bytes) -> None:
        with self._guarded():
            self._file.write(data)

    def flush(self) -> None:
        with self._guarded():
            self._file.flush()

    def close(self) -> None:
        with self._guarded():
            self._file.close()

    @contextlib.contextmanager
    def _guarded(self) -> Iterator[None]:
        with self._lock:
            try:
                yield
            except OSError as error:
                self._on_error(error)
            except ValueError:
                pass  # Writes after close() are dropped.

    def _on_error(self, error: OSError) -> None:
        self.lost = True
        _warn_unwritable(self._folder, error)


def to_json(value: Struct | Mapping[str, object]) -> str:
    """Return indented JSON, even for strings with surrogate escapes, as in file names."""
    try:
        return msgspec.json.format(msgspec.json.encode(value), indent=2).decode()
    except UnicodeEncodeError:
        return json.dumps(msgspec.to_builtins(value, str_keys=True), indent=2)


@contextlib.contextmanager
def best_effort(folder: Path) -> Iterator[None]:
    """Turn a failure to write an optional file in the run folder into a warning."""
    try:
        yield
    except (OSError, SaveError) as error:
        _warn_unwritable(folder, error)


def _warn_unwritable(folder: Path, error: Exception) -> None:
    cause = error.__cause__ if isinstance(error, SaveError) else error
    notice(f"{LOST}: {folder} cannot be written: {getattr(cause, 'strerror', '') or cause}")
