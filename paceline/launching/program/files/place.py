"""Where a copy of a program keeps the records of its files, and which paths count as the program's own."""

import dataclasses
import functools
import json
import os
import site
import sys
from pathlib import Path

FILE = "files"
TRAINING = "files-training"
"""In a copy's channel folder, the stored `Place`, and the mark that the copy's setup is over."""

OWNER = "0"

SYSTEM_FOLDERS = ("/dev", "/proc", "/sys", "/etc", "/run", "/usr/lib", "/usr/share", "/usr/local/cuda")
CACHE_VARIABLES = ("XDG_CACHE_HOME", "HF_HOME", "HF_HUB_CACHE", "HF_DATASETS_CACHE", "TORCH_HOME", "TRITON_CACHE_DIR")
LIBRARY_FOLDERS = (".", "site-packages", "dist-packages", "__pycache__")
"""Folders whose names begin like this belong to tools."""
TEMPORARY_FOLDERS = ("paceline-", "torchinductor_", "pymp-")


@dataclasses.dataclass(frozen=True)
class Place:
    """What the supervisor tells the processes of one copy.

    Attributes:
        copy: The copy's name among those that share the `records`.
        project: The working folder of the command.
        records: The folder of the journal and of the kept outputs. It is the run folder, if this host has that.
        first_versions: A private folder that lasts as long as the supervisor. Settings files may hold secrets.
        temporary: The folder for temporary files. `tempfile` holds a lock while it calls the patched functions to
            find that, so asking it from one of them would deadlock.
        ignored: Further folders in which paceline writes.
        variables: The digests of the supervisor's environment variables.
        guards_outputs: Whether the copies stand for one process. Those of several workers each mean what they write.
    """

    copy: str
    project: str
    records: str
    first_versions: str
    temporary: str
    ignored: list[str] = dataclasses.field(default_factory=list)
    variables: dict[str, str] = dataclasses.field(default_factory=dict)
    guards_outputs: bool = True

    @classmethod
    def read(cls, channel_folder: str) -> Place:
        return cls(**json.loads(Path(channel_folder, FILE).read_bytes()))

    def write(self, channel_folder: Path) -> None:
        (channel_folder / FILE).write_text(json.dumps(dataclasses.asdict(self)), "ascii")

    @property
    def is_owner(self) -> bool:
        return self.copy == OWNER

    def own_path(self, file: object) -> str | None:
        """Return the absolute path of a program's file, or None for a descriptor, a cache or a library's file."""
        if not isinstance(file, str | bytes | os.PathLike):
            return None
        try:
            path = os.path.abspath(os.fsdecode(file))
            if self._is_foreign(path):  # This spares most calls the resolving of links.
                return None
            path = os.path.join(os.path.realpath(os.path.dirname(path)), os.path.basename(path))
        except OSError, ValueError:  # The call itself reports that.
            return None
        return None if self._is_foreign(path) else path

    def _is_foreign(self, path: str) -> bool:
        if (path + os.sep).startswith(self._foreign_folders) or path.endswith(".lock"):
            return True
        folders = path.removeprefix(self.project + os.sep).split(os.sep)[:-1]
        return any(folder.startswith(LIBRARY_FOLDERS) for folder in folders) or path.startswith(self._temporary)

    @functools.cached_property
    def _foreign_folders(self) -> tuple[str, ...]:
        installed = [sys.prefix, sys.base_prefix, site.getusersitepackages(), str(Path(__file__).parents[3])]
        caches = [os.environ[name] for name in CACHE_VARIABLES if os.environ.get(name)]
        folders = [*SYSTEM_FOLDERS, *installed, *caches, *self.ignored, self.records, self.first_versions]
        both = {os.path.join(form(folder), "") for folder in folders for form in (os.path.abspath, os.path.realpath)}
        return tuple(folder for folder in both if not (self.project + os.sep).startswith(folder))

    @functools.cached_property
    def _temporary(self) -> tuple[str, ...]:
        starts = [os.path.join(os.path.realpath(self.temporary), name) for name in TEMPORARY_FOLDERS]
        return tuple(start for start in starts if not self.project.startswith(start))


def is_inside(path: str, folder: str) -> bool:
    return path == folder or path.startswith(folder + os.sep)
