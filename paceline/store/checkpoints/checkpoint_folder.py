"""Write, commit, validate and prune the checkpoints in `RUN/cuts/NUMBER/`.

Each process writes its own files, and the manifest comes last. It is written only after the files are verified.
While stage files are still on their machines' disks, the manifest has another name, and the checkpoint is *pending*.
"""

import contextlib
import errno
import functools
import os
import shutil
import tempfile
from collections.abc import Iterable, Iterator, Mapping
from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO, Protocol

import msgspec

from paceline.errors import FrameError, JobError, SaveError
from paceline.protocol import messages as m
from paceline.protocol.manifest import BASE_FORMAT, Manifest
from paceline.store.checkpoints import integrity, transfer
from paceline.utils.atomic_files import ARCHIVE, atomic_write, link, sync
from paceline.utils.log import notice

MANIFEST = "manifest.json"
PENDING = "pending.json"
UNSYNCED = "unsynced"
"""Marks a checkpoint that may exist only in the page cache."""

MIRROR_MARK = "mirror"
"""Holds the run's id in a mirror of its folder. Resuming removes it, so that no mirror overwrites the new progress."""

DAMAGED = "damaged"
"""Receives the checkpoints that a resume skipped. They may be repairable, or only unreadable for the moment."""

WORKER_PREFIX = "worker-"
"""Files with this prefix hold worker state. All others hold the model."""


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
    """A committed or pending checkpoint."""

    folder: Path
    manifest: Manifest

    @property
    def model_files(self) -> list[Path]:
        return [self.folder / part.file for part in self.manifest.parts if not part.file.startswith(WORKER_PREFIX)]

    @property
    def stages(self) -> dict[int, m.CheckpointFile]:
        """The files that the machines of a pooled worker have saved, by rank."""
        return self.manifest.stages

    @property
    def missing_stages(self) -> dict[int, m.CheckpointFile]:
        """The `stages` that are not in `folder`."""
        return {rank: part for rank, part in self.stages.items() if not (self.folder / part.file).exists()}

    def path_of(self, file: str) -> Path:
        """Return the path of one of its files, or of its manifest."""
        return _manifest_path(self.folder) if file == MANIFEST else self.folder / file

    def open(self, file: str) -> BinaryIO:
        """Open one of its files, or its manifest, which `complete` may rename at any moment. Raises OSError."""
        if file == MANIFEST:
            with contextlib.suppress(FileNotFoundError):
                return (self.folder / PENDING).open("rb")
        return (self.folder / file).open("rb")

    def part(self, file: str) -> m.CheckpointFile:
        """Return the size and checksum of one of its files. Raises FrameError for any other name."""
        for part in self.manifest.parts:
            if part.file == file:
                return part
        raise FrameError(f"the checkpoint has no file {file!r}")

    def read_chunk(self, request: m.ReadFile) -> m.FileData:
        """Answer a request for one of its files, or for its manifest. Raises FrameError."""
        try:
            with self.open(MANIFEST if request.file == MANIFEST else self.part(request.file).file) as file:
                return transfer.read_chunk(file, request)
        except OSError as error:
            raise FrameError(f"cannot read {self.path_of(request.file)}: {error.strerror}") from error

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


def commit(run: Path, manifest: Manifest, keep: int, is_synced: bool = True) -> bool:
    """Verify the files, write the manifest, and prune all but the last `keep` checkpoints. An unsynced checkpoint may
    not survive a host crash, so the last `keep` synced ones are kept too. Return False if it is only pending.
    Raises SaveError or OSError."""
    folder = folder_of(run, manifest.number)
    if not (missing := Checkpoint(folder, manifest).missing_stages.values()):
        integrity.verify(folder, manifest)
    if manifest.archived:
        link(run / ARCHIVE, folder / ARCHIVE)
        try:
            archive = _archive_part(run / ARCHIVE, (run / ARCHIVE).stat().st_mtime_ns)
        except OSError:  # The run has ended meanwhile, and has removed its own link.
            archive = m.CheckpointFile(ARCHIVE, *integrity.checksum(folder / ARCHIVE))
        version = BASE_FORMAT if integrity.refers_to_base(folder / ARCHIVE) else manifest.format
        manifest = msgspec.structs.replace(manifest, parts=(*manifest.parts, archive), format=version)
    if is_synced:
        _sync(*(folder / part.file for part in manifest.parts if part not in missing), folder)
    else:
        (folder / UNSYNCED).touch()
    with atomic_write(folder / (PENDING if missing else MANIFEST), is_synced) as temporary:
        temporary.write_bytes(integrity.encode_manifest(manifest))
        integrity.read_manifest(temporary)
    if is_synced:
        _sync(folder, folder.parent)
    if not missing:
        _prune(run, manifest.number, keep)
    return not missing


def complete(run: Path, number: int, keep: int) -> None:
    """Commit a pending checkpoint whose files have all arrived. Raises SaveError or OSError."""
    checkpoint = load(folder_of(run, number))
    integrity.verify(checkpoint.folder, checkpoint.manifest)
    (checkpoint.folder / PENDING).replace(checkpoint.folder / MANIFEST)
    _sync(checkpoint.folder)
    _prune(run, number, keep)


def adopt(run: Path, verified: Path, number: int, keep: int) -> None:
    """Move a verified copy of checkpoint `number` into a mirror. It replaces later ones, which the run has undone."""
    for later in [each for each in _numbers(run) if each >= number]:
        remove(run, later)
    verified.rename(folder_of(run, number))
    _sync(folder_of(run, number), run / "cuts")
    _prune(run, number, keep)


def _prune(run: Path, newest_number: int, keep: int) -> None:
    there = [number for number in committed(run) if number <= newest_number]
    synced = [number for number in there if not (folder_of(run, number) / UNSYNCED).exists()]
    # A later training phase cannot resume, so its checkpoints must not replace the last one that can.
    resumable = [next(_of_first_phase(run, numbers), -1) for numbers in (there, synced)]
    for number in _numbers(run):
        if number < newest_number and number not in there[:keep] + synced[:keep] + resumable:
            remove(run, number)


def _of_first_phase(run: Path, numbers: Iterable[int]) -> Iterator[int]:
    """Yield those of these checkpoints whose manifests say that they are of the first training phase."""
    for number in numbers:
        with contextlib.suppress(SaveError, JobError):
            if not load(folder_of(run, number)).manifest.training_stage:
                yield number


@functools.lru_cache(maxsize=1)
def _archive_part(path: Path, _modified_ns: int) -> m.CheckpointFile:
    """Checksum the archive once for all checkpoints of a run."""
    return m.CheckpointFile(ARCHIVE, *integrity.checksum(path))


def remove_newer(run: Path, last: int) -> None:
    """Free the numbers after `last`. Unfinished checkpoints are deleted, and committed ones are set aside."""
    for number in _numbers(run):
        if number <= last:
            break
        if _manifest_path(folder_of(run, number)).exists():
            set_aside(run, number)
        remove(run, number)


def set_all_aside(run: Path) -> None:
    """Free all numbers, for a run that starts from its beginning again."""
    remove_newer(run, last=-1)


def set_aside(run: Path, number: int) -> None:
    """Move a checkpoint that cannot be used now to the folder `DAMAGED`."""
    (run / DAMAGED).mkdir(exist_ok=True)
    shutil.move(folder_of(run, number), tempfile.mkdtemp(prefix="resume-", dir=run / DAMAGED))


def bring_back(run: Path, number: int) -> None:
    """Undo the latest `set_aside` of a pending checkpoint, unless the run has one with that or a later number."""
    if any(_manifest_path(folder_of(run, each)).exists() for each in _numbers(run) if each >= number):
        return
    with contextlib.suppress(OSError):  # It then stays where it is.
        if found := [path.parent for path in (run / DAMAGED).glob(f"resume-*/{number}/{PENDING}")]:
            latest = max(found, key=lambda folder: folder.parent.stat().st_mtime_ns)
            remove(run, number)
            shutil.move(latest, folder_of(run, number))
            latest.parent.rmdir()
            (run / DAMAGED).rmdir()


def remove(run: Path, number: int) -> None:
    """Remove the manifest first, so that a partly removed checkpoint is never used."""
    with contextlib.suppress(OSError):
        _manifest_path(folder_of(run, number)).unlink(missing_ok=True)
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
    path = _manifest_path(folder)
    try:
        return Checkpoint(folder, integrity.read_manifest(path))
    except SaveError:
        if path == _manifest_path(folder):
            raise
    return load(folder)  # `complete` has renamed the manifest meanwhile.


def committed(run: Path) -> list[int]:
    """List the checkpoints that have a manifest, newest first, without verifying them."""
    return [number for number in _numbers(run) if _is_committed(run, number)]


def pending(run: Path) -> list[Checkpoint]:
    """List the pending checkpoints that are newer than all committed ones, newest first."""
    found = []
    for number in _numbers(run):
        if _is_committed(run, number):
            break
        folder = folder_of(run, number)
        with contextlib.suppress(SaveError):  # It is being written, completed or removed.
            found.append(Checkpoint(folder, integrity.read_manifest(folder / PENDING)))
    return found


def any_saved(run: Path) -> bool:
    """Return whether the run has a committed or pending checkpoint, without verifying it."""
    return any(_manifest_path(folder_of(run, number)).exists() for number in _numbers(run))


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


def newest_of_first_phase(run: Path) -> Checkpoint | None:
    """Return the newest valid checkpoint that a script can reach without skipping a training phase, if any."""
    for number in _of_first_phase(run, committed(run)):
        with contextlib.suppress(SaveError):
            checkpoint = load(folder_of(run, number))
            integrity.verify(checkpoint.folder, checkpoint.manifest)
            return checkpoint
    return None


def check_run_folder(run: Path) -> None:
    """Raise JobError unless `run` is a run folder."""
    if not (run / "job.toml").is_file():
        if (run / MIRROR_MARK).exists():
            raise JobError(f"the mirror {run} has not received a whole checkpoint", "resume the server's run folder")
        raise JobError(f"resume = {str(run)!r}", "give a run's folder, runs/NAME")


def resumable(run: Path, machines: int = 0, is_range: bool = False) -> Checkpoint:
    """Return the checkpoint to resume from. Raises JobError.

    It may be pending if its `machines` join. If they are the maximum of a range, fewer may have saved it.
    """
    check_run_folder(run)
    counts = range(1 if is_range else machines, machines + 1)
    if (unfinished := pending(run)) and len(unfinished[0].stages) in counts:
        return unfinished[0]
    if (checkpoint := newest(run)) is None:
        what = f"{run} has no complete checkpoint to resume from"
        fix = f"its stages are still on the machines: run `paceline serve --resume {run}`, and join them again"
        start_again = 'start a new run, and enable checkpoints or take them sooner, as in save_every = "60s"'
        raise JobError(what, fix if unfinished else start_again)
    if unfinished:
        later = sum(unfinished[0].manifest.versions) - sum(checkpoint.manifest.versions)
        notice(f"the newest complete checkpoint lacks the last {later} updates that the machines have saved")
    return checkpoint


def _manifest_path(folder: Path) -> Path:
    return folder / (PENDING if (folder / PENDING).exists() else MANIFEST)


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
