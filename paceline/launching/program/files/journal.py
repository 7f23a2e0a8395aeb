"""The list of the files that a run's program has read and written on one host. All of its processes append to it."""

import contextlib
import json
import os
from collections.abc import Iterator
from typing import Any

FILE = "program-files.jsonl"


class Journal:
    """Each line is `[kind, copy, path, value]`. Call `refresh` to see what other processes have added.

    Paths inside the project are stored as relative ones, so that a project can be moved or copied with its runs.

    Attributes:
        written: The copies that have written each file.
        created: The files that did not exist before the run wrote them.
        made: The copies that have created each folder.
        removed: What was deleted or renamed, and whether that has happened during a setup.
        renamed: The source and target of each rename during a setup.
        inputs: The digest of each file when a setup first read it.
        variables: The digest of each environment variable that a setup has read.
        setups: When the owner's setups have begun (True) and ended (False), by `time.time_ns()`.
        first_sizes: The lengths of the owner's logs when training first began.
        failed_check_ns: When a check last found the trained weights suspect, or 0.
    """

    def __init__(self, folder: str, project: str) -> None:
        self.written: dict[str, set[str]] = {}
        self.created: set[str] = set()
        self.made: dict[str, set[str]] = {}
        self.removed: dict[str, bool] = {}
        self.renamed: set[tuple[str, str]] = set()
        self.inputs: dict[str, str] = {}
        self.variables: dict[str, str] = {}
        self.setups: dict[int, bool] = {}
        self.first_sizes: dict[str, int] | None = None
        self.failed_check_ns = 0
        self._file = os.path.join(folder, FILE)
        self._project = project
        self._read_bytes = 0
        self.refresh()

    def stored(self, path: str) -> str:
        """Return the form in which a path is stored."""
        return path.removeprefix(self._project + os.sep)

    def absolute(self, stored: str) -> str:
        return os.path.join(self._project, stored)

    def add(self, kind: str, copy: str, path: str = "", value: Any = None) -> None:
        """Append an entry. A full disk must not end training, so the entry may be lost."""
        entry = [kind, copy, self.stored(path), value]
        self._apply(*entry)
        with contextlib.suppress(OSError):
            descriptor = os.open(self._file, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o666)
            try:
                os.write(descriptor, json.dumps(entry).encode() + b"\n")
            finally:
                os.close(descriptor)

    def refresh(self) -> None:
        """Read the new entries. Threads need no lock, because applying an entry twice changes nothing."""
        start = self._read_bytes
        try:
            with open(os.open(self._file, os.O_RDONLY), "rb") as file:
                file.seek(start)
                *lines, _unfinished = file.read().split(b"\n")
        except OSError:
            return
        for line in lines:
            with contextlib.suppress(ValueError, TypeError):  # A full disk has cut this line short.
                self._apply(*json.loads(line))
        self._read_bytes = start + sum(len(line) + 1 for line in lines)

    def is_output(self, path: str) -> bool:
        """Return whether the run has written or deleted this file, or has created a folder above it."""
        return path in self.written or any(each in self.made or each in self.removed for each in upwards(path))

    def is_new(self, path: str) -> bool:
        """Return whether the run has created this file or folder, or a folder above it."""
        return path in self.created or any(each in self.made for each in upwards(path))

    def is_of_training(self, modified_ns: int) -> bool:
        """Return whether a file with this time was last written while the owner trained, and not by its setup."""
        earlier = [at_ns for at_ns in self.setups if at_ns < modified_ns]
        return bool(earlier) and not self.setups[max(earlier)]

    def _apply(self, kind: str, copy: str, stored: str, value: Any) -> None:
        path = self.absolute(stored)
        match kind:
            case "wrote":
                self.written.setdefault(path, set()).add(copy)
                if value:
                    self.created.add(path)
            case "made":
                self.made.setdefault(path, set()).add(copy)
            case "removed":
                self.removed[path] = value or self.removed.get(path, False)
            case "renamed":
                self.renamed.add((path, self.absolute(value)))
            case "read":
                self.inputs.setdefault(path, value)
            case "variable":
                self.variables.setdefault(stored, value)
            case "accepted":
                self.inputs.clear()
                self.variables.clear()
            case "failed check":
                self.failed_check_ns = max(value, self.failed_check_ns)
            case "setup":
                self.setups[value] = True
            case "training":
                at_ns, sizes = value
                self.setups[at_ns] = False
                self.first_sizes = sizes if self.first_sizes is None else self.first_sizes


def upwards(path: str) -> Iterator[str]:
    """Yield a path, and then each folder above it."""
    while path != (parent := os.path.dirname(path)):
        yield path
        path = parent
