"""Give every start of a program the code and settings that the first one has read, or find that they have changed."""

import contextlib
import hashlib
import os
import re
import stat
from collections.abc import Mapping
from pathlib import Path

from paceline.launching.program.files.journal import Journal
from paceline.launching.program.files.place import Place, is_inside

MAX_KEPT_BYTES = 4 << 20
"""A larger file is data. It is compared by samples, and a start that finds it changed fails."""

MAX_DATA_FILES = 500
"""A setup may read a whole dataset. Beyond this many inputs, only `SETTINGS` count."""

SETTINGS = (".py", ".sh", ".yaml", ".yml", ".toml", ".ini", ".cfg", ".env", ".gin")
SAMPLES = 64
SAMPLE_BYTES = 1 << 16
WORD = re.compile(rb"[A-Za-z_]\w*")


class InputChanged(Exception):
    """The file in the argument differs from what the run has read, and there is no copy of that."""


class Inputs:
    """The files and variables that one process reads during its setup."""

    def __init__(self, place: Place, journal: Journal) -> None:
        self._place = place
        self._journal = journal
        self._seen: dict[str, tuple[str, str]] = {}
        """For each file that this process has read, its digest then, and the path that was read in its place."""
        self._words: set[bytes] = set()
        """The words in the program's code and settings."""

    def first_version(self, path: str) -> str:
        """Return the file to read for `path`, and record it if it is new. Raises InputChanged."""
        journal = self._journal
        is_code = path.endswith(".py")
        if len(journal.inputs) >= MAX_DATA_FILES and path not in journal.inputs and not path.endswith(SETTINGS):
            return path
        journal.refresh()
        if journal.is_output(path) or (digest := digest_of(path)) is None:
            return path
        seen_digest, version = self._seen.get(path, (digest, ""))
        if seen_digest != digest and not is_code:  # The setup has had another program update it.
            journal.add("wrote", "", path)
            return path
        if path not in journal.inputs:
            journal.add("read", self._place.copy, path, digest)
        kept = os.path.join(self._place.first_versions, journal.inputs[path])
        if digest == journal.inputs[path]:
            _keep(path, kept)
            version = path
        elif os.path.exists(kept):
            version = kept
        else:
            raise InputChanged(journal.stored(path))
        if path not in self._seen and path.endswith((*SETTINGS, ".json")) and os.path.exists(kept):
            self._words.update(WORD.findall(Path(kept).read_bytes()))
        self._seen[path] = digest, version
        return version

    def on_variable(self, name: str) -> None:
        """Record a variable that the program names. Libraries read many that do not concern its training."""
        if name not in self._journal.variables and os.fsencode(name) in self._words:
            self._journal.add("variable", self._place.copy, name, self._place.variables.get(name, ""))


def changed_since(journal: Journal, project: str, variables: Mapping[str, str]) -> list[str]:
    """Name the files and variables that differ from what the run has read. `variables` has today's digests."""
    changed = []
    for path, digest in journal.inputs.items():
        now = digest_of(path)
        was_temporary = now is None and not is_inside(path, project)
        if now != digest and not was_temporary and not journal.is_output(path):
            changed.append(journal.stored(path))
    names = [name for name, digest in journal.variables.items() if variables.get(name, "") != digest]
    return changed + [f"the variable {name}" for name in names]


def digest_of(path: str) -> str | None:
    """Return a hash of a regular file, or None. That of a large file covers its length and evenly spaced samples."""
    try:
        status = os.stat(path)
        if not stat.S_ISREG(status.st_mode):
            return None
        digest = hashlib.sha256(b"%d:" % status.st_size)
        with open(path, "rb") as file:
            if status.st_size <= MAX_KEPT_BYTES:
                digest.update(file.read())
            else:
                for index in range(SAMPLES):
                    file.seek((status.st_size - SAMPLE_BYTES) * index // (SAMPLES - 1))
                    digest.update(file.read(SAMPLE_BYTES))
    except OSError:
        return None
    return digest.hexdigest()[:32]


def _keep(path: str, kept: str) -> None:
    """Copy a small file. If that fails, a later start notices an edit all the same, and stops."""
    with contextlib.suppress(OSError):
        if os.path.exists(kept) or os.path.getsize(path) > MAX_KEPT_BYTES:
            return
        draft = Path(f"{kept}.{os.getpid()}")
        draft.parent.mkdir(exist_ok=True)
        draft.write_bytes(Path(path).read_bytes())
        if digest_of(str(draft)) == os.path.basename(kept):  # The file may be being edited right now.
            draft.replace(kept)
