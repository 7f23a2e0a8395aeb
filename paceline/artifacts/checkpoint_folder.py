"""Write, commit, validate and prune the checkpoints in `RUN/cuts/NUMBER/`.

Each process writes its own files, and the manifest comes last. It is written only after the files are verified.
"""

from __future__ import annotations

import contextlib
import errno
import functools
import os
import shutil
import tempfile
from collections.abc import Mapping
from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

import msgspec

from paceline.artifacts import checkpoint_integrity as integrity
from paceline.atomic_files import ARCHIVE, atomic_write, link, sync
from paceline.errors import FrameError, JobError, SaveError
from paceline.log import notice
from paceline.protocol import messages as m
from paceline.protocol.manifest import Manifest

MANIFEST = "manifest.json"
UNSYNCED = "unsynced"
"""Marks a checkpoint that may exist only in the page cache."""

DAMAGED = "damaged"
"""Receives the checkpoints that a resume skipped. They may be repairable, or only unreadable for the moment."""

WORKER_PREFIX = "worker-"
"""Files with this prefix hold worker state. All others hold the model."""

CHUNK_BYTES = 1 << 22


class Writer(Protocol):
    """The contents of one checkpoint file."""

    def write(self, path: Path) -> tuple[int, int]:
        """Write the file, and return its size in bytes and its CRC-32. Raises SaveError."""


class Folder(Protocol):
    """A local or remote run folder."""

    def atomic_path(self, name: str) -> AbstractContextManager[Path]:
        """Yield a temporary path that becomes the file `name` when the block ends. Raises SaveError."""


@dataclass(frozen=True)
class Checkpoint:
    """A committed checkpoint."""

    folder: Path
    manifest: Manifest

    @property
    def model_files(self) -> list[Path]:
        return [self.folder / part.file for part in self.manifest.parts if not part.file.startswith(WORKER_PREFIX)]

    def state_file_for(self, rank: int) -> str:
        """Return the name of a worker's state file. A rank that was not saved borrows another rank's file."""
        workers = self.workers
        return worker_state_file(rank if rank in workers else workers[rank % len(workers)])

    @property
    def workers(self) -> list[int]:
        """The ranks whose state was saved."""
        files = [
            part.file.removeprefix(WORKER_PREFIX) for part in self.manifest.parts if part.file.startswith(WORKER_PREFIX)
        ]
        return sorted(int(file.removesuffix(".safetensors")) for file in files)


def worker_state_file(rank: int) -> str:
    return f"{WORKER_PREFIX}{rank}.safetensors"


def folder_of(run: Path, number: int) -> Path:
    return run / "cuts" / str(number)


def commit(run: Path, manifest: Manifest, keep: int, is_synced: bool = True) -> None:
    """Verify the files, write the manifest, and prune all but the last `keep` checkpoints. An unsynced checkpoint may
    not survive a host crash, so the last `keep` synced ones are kept too. Raises SaveError or OSError."""
    folder = folder_of(run, manifest.number)
    integrity.verify(folder, manifest)
    if manifest.archived:
        link(run / ARCHIVE, folder / ARCHIVE)
        try:
            archive = _archive_part(run / ARCHIVE, (run / ARCHIVE).stat().st_mtime_ns)
        except OSError:  # The run has ended meanwhile, and has removed its own link.
            archive = m.CheckpointFile(ARCHIVE, *integrity.checksum(folder / ARCHIVE))
        manifest = msgspec.structs.replace(manifest, parts=(*manifest.parts, archive))
    if is_synced:
        _sync(*(folder / part.file for part in manifest.parts), folder)
    else:
        (folder / UNSYNCED).touch()
    with atomic_write(folder / MANIFEST, is_synced) as temporary:
        temporary.write_bytes(integrity.encode_manifest(manifest))
        integrity.read_manifest(temporary)
    if is_synced:
        _sync(folder, folder.parent)
    there = [number for number in committed(run) if number <= manifest.number]
    synced = [number for number in there if not (folder_of(run, number) / UNSYNCED).exists()]
    for number in _numbers(run):
        if number < manifest.number and number not in there[:keep] + synced[:keep]:
            remove(run, number)


@functools.lru_cache(maxsize=1)
def _archive_part(path: Path, _modified_ns: int) -> m.CheckpointFile:
    """Checksum the archive once for all checkpoints of a run."""
    return m.CheckpointFile(ARCHIVE, *integrity.checksum(path))


def remove_newer(run: Path, checkpoint: Checkpoint) -> None:
    """Free the numbers after `checkpoint`. Unfinished checkpoints are deleted, and committed ones are set aside."""
    for number in _numbers(run):
        if number <= checkpoint.manifest.number:
            break
        if _is_committed(run, number):
            (run / DAMAGED).mkdir(exist_ok=True)
            shutil.move(folder_of(run, number), tempfile.mkdtemp(prefix="resume-", dir=run / DAMAGED))
        remove(run, number)


def remove(run: Path, number: int) -> None:
    """Remove the manifest first, so that a partly removed checkpoint is never used."""
    with contextlib.suppress(OSError):
        (folder_of(run, number) / MANIFEST).unlink(missing_ok=True)
    shutil.rmtree(folder_of(run, number), ignore_errors=True)


def save(run: Folder, number: int, files: Mapping[str, Writer]) -> m.CheckpointSaved:
    """Write this process's checkpoint files, and return the report for the coordinator."""
    parts = []
    try:
        for file, writer in files.items():
            with run.atomic_path(f"cuts/{number}/{file}") as path:
                parts.append(m.CheckpointFile(file, *writer.write(path)))
    except SaveError as error:
        return m.CheckpointSaved(number, problem=error.what)
    except OSError as error:
        return m.CheckpointSaved(number, problem=str(error))
    return m.CheckpointSaved(number, tuple(parts))


def load(folder: Path) -> Checkpoint:
    """Open a checkpoint, verifying only its manifest. Raises SaveError, or JobError for a newer format."""
    return Checkpoint(folder, integrity.read_manifest(folder / MANIFEST))


def verify_download(path: Path) -> None:
    """Raise SaveError unless a file matches the manifest beside it."""
    for part in load(path.parent).manifest.parts:
        if part.file == path.name:
            integrity.verify_file(path.parent, part)


def read_chunk(checkpoint: Checkpoint, file: str, start: int) -> tuple[bytes, int]:
    """Return a file's bytes from offset `start`, and its total size. Raises FrameError for an unknown file."""
    if file != MANIFEST and not any(part.file == file for part in checkpoint.manifest.parts):
        raise FrameError(f"the checkpoint has no file {file!r}")
    path = checkpoint.folder / file
    try:
        with path.open("rb") as opened:
            opened.seek(start)
            return opened.read(CHUNK_BYTES), path.stat().st_size
    except OSError as error:
        raise FrameError(f"cannot read {path} from byte {start}: {error.strerror}") from error


def committed(run: Path) -> list[int]:
    """List the checkpoints that have a manifest, newest first, without verifying them."""
    return [number for number in _numbers(run) if _is_committed(run, number)]


def newest(run: Path) -> Checkpoint | None:
    """Return the newest valid checkpoint, with a warning for each damaged one after it, or None if none was committed.

    Raises JobError if all are damaged, so that no caller mistakes the run for a new one.
    """
    problems: list[str] = []
    for number in committed(run):
        folder = folder_of(run, number)
        try:
            checkpoint = load(folder)
            integrity.verify(folder, checkpoint.manifest)
        except SaveError as error:
            if not _is_committed(run, number):  # A live run has pruned it, so there is a newer one.
                return newest(run)
            problems.append(f"the checkpoint {folder} is damaged: {error.what}")
            continue
        for problem in problems:
            notice(f"{problem}; falling back to checkpoint {number}, of update {sum(checkpoint.manifest.versions)}")
        return checkpoint
    if problems:
        what = f"{run} has no complete checkpoint to resume from: {'; '.join(problems)}"
        raise JobError(what, "restore the files from a backup, or start a new run in another folder")
    return None


def check_run_folder(run: Path) -> None:
    """Raise JobError unless `run` is a run folder."""
    if not (run / "job.toml").is_file():
        raise JobError(f"resume = {str(run)!r}", "give a run's folder, runs/NAME")


def resumable(run: Path) -> Checkpoint:
    """Return the checkpoint to resume from. Raises JobError if there is none."""
    check_run_folder(run)
    if (checkpoint := newest(run)) is None:
        what = f"{run} has no complete checkpoint to resume from"
        raise JobError(what, 'enable checkpoints, as in save_every = "60s"')
    return checkpoint


def _is_committed(run: Path, number: int) -> bool:
    return (folder_of(run, number) / MANIFEST).exists()


def _numbers(run: Path) -> list[int]:
    """List all checkpoints, valid or not, newest first."""
    with contextlib.suppress(OSError):
        return sorted((int(name) for name in os.listdir(run / "cuts") if name.isdecimal()), reverse=True)
    return []


def _sync(*paths: Path) -> None:
    for path in paths:
        try:
            sync(path)
        except OSError as error:  # Some file systems do not support fsync. Others report a failed write only here.
            if error.errno in (errno.EIO, errno.ENOSPC, errno.EDQUOT):
                raise
