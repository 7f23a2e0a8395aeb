"""Bring back the files that a checked program deletes behind the sandbox's back, as with `os.system("rm ...")`.

A hard link keeps a file's contents without copying them.
"""

import contextlib
import itertools
import os
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

MAX_FILES = 50_000
"""Those nearest to the working directory count, so that a large data set does not delay the check."""

SKIPPED_MARKS = ({"pyvenv.cfg"}, {"conda-meta"}, {"HEAD", "objects"}, {"job.toml", "lock"})
"""Environments and git's own folder are large, and a run that is still going deletes its own checkpoints."""


@contextlib.contextmanager
def restoring_deleted_files(scratch: Path) -> Iterator[None]:
    """On exit, restore each file below the working directory that has disappeared. The links go beside `scratch`."""
    root = Path.cwd()
    is_same_disk = scratch.stat().st_dev == root.stat().st_dev
    files = list(itertools.islice(_files_below(root, scratch.parent.resolve()), MAX_FILES))
    try:
        links = Path(tempfile.mkdtemp(prefix=".paceline-check-", dir=scratch.parent if is_same_disk else root))
    except OSError:  # The program cannot write there either.
        yield
        return
    try:
        for index, file in enumerate(files):
            with contextlib.suppress(OSError):
                os.link(file, links / str(index), follow_symlinks=False)
        yield
    finally:
        for index, file in enumerate(files):
            if not os.path.lexists(file) and os.path.lexists(links / str(index)):
                file.parent.mkdir(parents=True, exist_ok=True)
                os.rename(links / str(index), file)
        shutil.rmtree(links, ignore_errors=True)


def _files_below(root: Path, own: Path) -> Iterator[Path]:
    folders = [root]
    for folder in folders:
        with contextlib.suppress(OSError), os.scandir(folder) as listed:
            entries = list(itertools.islice(listed, MAX_FILES))
            names = {entry.name for entry in entries}
            if folder != root and (
                folder == own or folder.name == ".stages" or any(marks <= names for marks in SKIPPED_MARKS)
            ):
                continue
            for entry in entries:
                if entry.is_dir(follow_symlinks=False):
                    folders.append(Path(entry.path))
                else:
                    yield Path(entry.path)
