"""Remember which files in a host's copy the program has also written on the first machine, such as a cache.

If the user deletes such a file there, the host's next run must not find it either. A file that has only ever been on
the host, such as a rank's part of a checkpoint, stays. In both functions, `first_machine` is as for `host_environ.ask`.
"""

import contextlib
import itertools
import json
import os
from collections.abc import Iterator
from pathlib import Path

from paceline.errors import SaveError
from paceline.launching.project import host_environ, rules
from paceline.utils.atomic_files import atomic_write

RECORD = ".paceline-outputs"
MAX_PATHS = 20_000
"""The paths nearest to the top count. Deleting a folder removes all that is below it."""


def note(folder: Path, first_machine: str) -> None:
    """Record the paths in the copy `folder` that exist on both machines. A failure leaves the earlier record."""
    with contextlib.suppress(OSError, SaveError):
        if (folder / rules.FETCHED_MARK).exists():
            paths = list(itertools.islice(_breadth_first(folder), MAX_PATHS))
            shared = host_environ.ask(first_machine, {"paths": paths})["paths"]
            with atomic_write(folder / RECORD) as temporary:
                temporary.write_bytes(json.dumps(shared).encode())


def deleted_on_first_machine(folder: Path, first_machine: str) -> list[str]:
    """Return the recorded paths that the first machine no longer has. Raises OSError."""
    try:
        recorded = [path for path in json.loads((folder / RECORD).read_bytes()) if os.path.lexists(folder / path)]
    except FileNotFoundError, ValueError:
        return []
    gone = set(recorded) - set(host_environ.ask(first_machine, {"paths": recorded})["paths"])
    return [path for path in recorded if path in gone and os.path.dirname(path) not in gone]


def _breadth_first(folder: Path) -> Iterator[str]:
    folders = [""]
    for parent in folders:
        with contextlib.suppress(OSError), os.scandir(folder / parent) as entries:
            for entry in entries:
                if entry.name.isprintable() and not entry.name.startswith((".paceline-", "__pycache__")):
                    path = os.path.join(parent, entry.name)
                    yield path
                    if entry.is_dir(follow_symlinks=False):
                        folders.append(path)
