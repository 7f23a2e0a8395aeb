"""Show every process the folders of `save_state` that the first machine has, since programs list them to resume."""

import contextlib
import itertools
import os
from pathlib import Path

from paceline.train.lockstep import Lockstep

MAX_ENTRIES = 1000

MARK = "random_states_0.pkl"
"""accelerate puts this file into each such folder."""


def share_names(lockstep: Lockstep, project_dir: str | None) -> None:
    """Create an empty folder for each that the writer has near the project's folder. `load_state` sends the files."""
    root = Path(project_dir or ".")
    found = _find(root) if lockstep.is_writer else []
    for name in map(Path, lockstep.broadcast("the program's checkpoints", found)):
        if not name.is_absolute() and ".." not in name.parts:
            with contextlib.suppress(OSError):  # A program that does not resume needs no writable folder.
                (root / name).mkdir(parents=True, exist_ok=True)


def _find(root: Path) -> list[str]:
    """Search two levels deep. A folder with very many entries holds data, so only its first ones are tried."""
    children = _subfolders(root)
    folders = [*children, *(each for child in children for each in _subfolders(child))]
    return [str(each.relative_to(root)) for each in folders if os.path.isfile(each / MARK)]


def _subfolders(folder: Path) -> list[Path]:
    with contextlib.suppress(OSError), os.scandir(folder) as entries:
        return [Path(each.path) for each in itertools.islice(entries, MAX_ENTRIES) if each.is_dir()]
    return []
