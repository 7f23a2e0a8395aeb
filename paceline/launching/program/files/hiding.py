"""Let a setup miss files that the run has created, so that it takes the branches of its first start.

There are two reasons for that. A program may refuse to start because its output folder exists, or fail on a checkpoint
of its own that a kill has cut short. And after a failed check, it must not continue from the suspect weights that it
has saved. The files themselves stay where they are, and a shell command still sees them.
"""

import contextlib
import os
from pathlib import Path
from typing import Any

from paceline.launching.program.files.journal import Journal
from paceline.launching.program.files.place import TRAINING, Place
from paceline.utils.file_patches import FilePatches, missing

# These are empty files in a copy's channel folder.
FOUND = "files-found"
"""The program has started beside files that the run had created, and sees them."""
HIDDEN = "files-hidden"
"""The program does not see what the run had created before this mark. In the folder above, it applies to all copies."""
JOINED = "files-joined"
"""The program has joined the run since its script last started, so the run hears of its errors."""


def mark_start(place: Place, journal: Journal, channel_folder: Path) -> None:
    """Settle whether a copy sees the files that the run has created. Call this just before its script starts."""
    journal.refresh()
    with contextlib.suppress(OSError):
        for mark in (FOUND, JOINED):
            (channel_folder / mark).unlink(missing_ok=True)
        if place.guards_outputs and (journal.made or journal.created):
            has_any_refused = (channel_folder.parent / HIDDEN).exists()
            (channel_folder / (HIDDEN if has_any_refused else FOUND)).touch()


def mark_joined(channel_folder: Path) -> None:
    with contextlib.suppress(OSError):
        (channel_folder / JOINED).touch()


def withdraw_joining(channel_folder: Path) -> bool:
    """Return whether a program that has failed saw the run's files. If so, it counts as not having joined."""
    if not (channel_folder / FOUND).exists():
        return False
    (channel_folder / JOINED).unlink(missing_ok=True)
    return True


def hide_after_failure(channel_folder: Path) -> bool:
    """Return whether a copy that saw the run's files has ended before it joined. All later starts then miss them."""
    if (channel_folder / JOINED).exists() or not (channel_folder / FOUND).exists():
        return False
    try:
        (channel_folder.parent / HIDDEN).touch()
    except OSError:  # Another start would only fail again.
        return False
    return True


class Hiding:
    """Decides by modification times, so whatever any process of this start writes or creates again becomes visible."""

    def __init__(self, place: Place, journal: Journal, channel_folder: str) -> None:
        self._place = place
        self._journal = journal
        self._training_mark = os.path.join(channel_folder, TRAINING)
        self._all_before_ns = 0
        with contextlib.suppress(FileNotFoundError):
            self._all_before_ns = os.stat(os.path.join(channel_folder, HIDDEN)).st_mtime_ns
        self._results_before_ns = journal.failed_check_ns
        self._written: set[str] = set()
        self._is_active = bool(self._all_before_ns or self._results_before_ns)

    def install(self, patches: FilePatches) -> None:
        """Patch the functions that look at files. A usual start hides nothing, and keeps the plain ones."""
        if self._is_active:
            patches.hide(self.hides)

    def show(self, path: str) -> None:
        """Show a file that this process writes. A further copy writes elsewhere, so the file's time may stay."""
        if self._is_active:
            self._written.add(path)

    def end(self) -> None:
        """Show all files from now on."""
        self._is_active = False

    def hides(self, file: object) -> bool:
        """Return whether this file or folder exists, but the program must not see it. Call this from a handler."""
        if not self._is_active or (path := self._place.own_path(file)) is None:
            return False
        if path in self._written or not self._journal.is_new(path) or os.path.exists(self._training_mark):
            return False
        try:
            modified_ns = os.lstat(path).st_mtime_ns
        except OSError:
            return False
        is_suspect = modified_ns <= self._results_before_ns and self._journal.is_of_training(modified_ns)
        return is_suspect or modified_ns < self._all_before_ns

    def raise_if_hidden(self, file: Any) -> None:
        if self.hides(file):
            raise missing(file)
