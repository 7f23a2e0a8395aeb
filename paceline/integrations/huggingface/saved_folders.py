"""Show every process the folders of `save_state` that the first machine has, since programs list them to resume.

`AcceleratorProgress` keeps their numbering in paceline's checkpoints.
"""

import contextlib
import itertools
import os
from pathlib import Path
from typing import Any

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


class AcceleratorProgress:
    """The position in gradient accumulation, and the number of the next folder that `save_state` names itself."""

    def __init__(self, accelerator: Any) -> None:
        self._accelerator = accelerator

    def batches_ahead(self) -> int:
        return 0

    def script_objects(self) -> dict[str, Any]:
        return {}

    def load_hooks(self) -> list[Any]:
        return list(self._accelerator._load_model_state_pre_hook.values())

    def unsaved_callbacks(self) -> list[Any]:
        return []

    def state_dict(self) -> dict[str, Any]:
        return {"step": self._accelerator.step, "saves": self._accelerator.project_configuration.iteration}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._accelerator.step = state["step"]
        project = self._accelerator.project_configuration
        project.iteration = state.get("saves", project.iteration)
