"""The cuts of a run on disk: `RUN/cuts/NUMBER/`, with a file from each process that had a part, and a manifest that was
written last. A folder without a manifest, or whose files are not as it says, is no cut.

To go on from the newest one is `paceline train --resume RUN`, or `paceline.launch(train, resume=RUN)`.
"""

from __future__ import annotations

import contextlib
import functools
import os
import shutil
import zlib
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

import msgspec

from paceline.errors import FrameError, JobError, SaveError
from paceline.files import ARCHIVE, link, sync, whole
from paceline.protocol import messages as m
from paceline.protocol.cuts import FORMAT, Manifest

MANIFEST = "manifest.json"
UNSYNCED = "unsynced"
"""A file that says that a cut may be in memory only."""

OWN = "worker-"
"""Begins the name of the file with a worker's own state; the others have the model."""

CHUNK_BYTES = 1 << 22


class Writer(Protocol):
    """Has something to write."""

    def write(self, path: Path) -> tuple[int, int]:
        """Write it to a file; its size in bytes, and its CRC-32. Raises SaveError."""


class Folder(Protocol):
    """A run's folder, wherever it is."""

    def whole(self, name: str) -> AbstractContextManager[Path]:
        """A path to write the file `name` to, which is in the folder when the block ends. Raises SaveError."""


@dataclass(frozen=True)
class Cut:
    """A whole cut, and the folder that it is in."""

    folder: Path
    manifest: Manifest

    @property
    def model(self) -> list[Path]:
        """The files with the model, for `state.saved.Saved`."""
        return [self.folder / part.file for part in self.manifest.parts if not part.file.startswith(OWN)]

    def own_of(self, rank: int) -> str:
        """The file with the own state that worker `rank` begins with: its own, or that of one that was there."""
        workers = self.workers
        return own_file(rank if rank in workers else workers[rank % len(workers)])

    @property
    def workers(self) -> list[int]:
        """The workers whose own state it has."""
        files = [part.file.removeprefix(OWN) for part in self.manifest.parts if part.file.startswith(OWN)]
        return sorted(int(file.removesuffix(".safetensors")) for file in files)


def own_file(rank: int) -> str:
    """The name of the file with a worker's own state."""
    return f"{OWN}{rank}.safetensors"


def place(run: Path, number: int) -> Path:
    """The folder of a cut."""
    return run / "cuts" / str(number)


def seal(run: Path, manifest: Manifest, keep: int, is_synced: bool = True) -> None:
    """Make a cut whole whose parts are written, and remove all but the last `keep` whole ones. One that is not synced
    outlives all processes, but maybe not the host, and as many that do stay beside it. Raises SaveError."""
    folder = place(run, manifest.number)
    if manifest.archived:
        link(run / ARCHIVE, folder / ARCHIVE)
        try:
            archive = _archive_part(run / ARCHIVE, (run / ARCHIVE).stat().st_mtime_ns)
        except OSError:  # The run has ended meanwhile, and has removed its own link.
            archive = m.Part(ARCHIVE, *_check(folder / ARCHIVE))
        manifest = msgspec.structs.replace(manifest, parts=(*manifest.parts, archive))
    if is_synced:
        _sync(*(folder / part.file for part in manifest.parts), folder)
    else:
        (folder / UNSYNCED).touch()
    with whole(folder / MANIFEST, is_synced) as aside:
        aside.write_bytes(msgspec.json.format(msgspec.json.encode(manifest)))
    if is_synced:
        _sync(folder, folder.parent)
    there = [
        number for number in _numbers(run) if number <= manifest.number and (place(run, number) / MANIFEST).exists()
    ]
    synced = [number for number in there if not (place(run, number) / UNSYNCED).exists()]
    for number in _numbers(run):
        if number < manifest.number and number not in there[:keep] + synced[:keep]:
            remove(run, number)


@functools.lru_cache(maxsize=1)
def _archive_part(path: Path, _modified_ns: int) -> m.Part:
    """Checksum the archive once for all checkpoints of a run."""
    return m.Part(ARCHIVE, *_check(path))


def tidy(run: Path, cut: Cut) -> None:
    """Remove what was written after a cut, from which the run goes on."""
    for number in _numbers(run):
        if number > cut.manifest.number:
            remove(run, number)


def remove(run: Path, number: int) -> None:
    """Remove a cut: first what makes it one."""
    with contextlib.suppress(OSError):
        (place(run, number) / MANIFEST).unlink(missing_ok=True)
    shutil.rmtree(place(run, number), ignore_errors=True)


def save(run: Folder, number: int, files: Mapping[str, Writer]) -> m.CutSaved:
    """Have a process's part of a cut written; what the sequencer is to hear of it."""
    parts = []
    try:
        for file, writer in files.items():
            with run.whole(f"cuts/{number}/{file}") as path:
                parts.append(m.Part(file, *writer.write(path)))
    except SaveError as error:
        return m.CutSaved(number, problem=error.what)
    return m.CutSaved(number, tuple(parts))


def load(folder: Path) -> Cut:
    """The cut in a folder, whose files were checked before. Raises JobError for a newer format."""
    manifest = msgspec.json.decode((folder / MANIFEST).read_bytes(), type=Manifest)
    if manifest.format > FORMAT:
        what = f"the checkpoint {folder} has format {manifest.format}, and this release reads up to {FORMAT}"
        raise JobError(what, "upgrade paceline")
    return Cut(folder, manifest)


def part(cut: Cut, file: str, start: int) -> tuple[bytes, int]:
    """Some of a cut's file from `start` on, and the size of the whole. Raises FrameError for a file that it has not."""
    if file != MANIFEST and not any(part.file == file for part in cut.manifest.parts):
        raise FrameError(f"the cut has no file {file!r}")
    path = cut.folder / file
    with path.open("rb") as opened:
        opened.seek(start)
        return opened.read(CHUNK_BYTES), path.stat().st_size


def newest(run: Path) -> Cut | None:
    """The newest cut that is whole, of the run in this folder."""
    return next(_whole(run), None)


def resumable(run: Path) -> Cut:
    """The newest cut, to go on from. Raises JobError where there is none."""
    if not (run / "job.toml").is_file():
        raise JobError(f"resume = {str(run)!r}", "give a run's folder, runs/NAME")
    if (cut := newest(run)) is None:
        what = f"{run} has no whole cut to go on from"
        raise JobError(what, 'a run makes them with save_every, as in save_every = "60s"')
    return cut


def _whole(run: Path) -> Iterator[Cut]:
    for number in _numbers(run):
        folder = place(run, number)
        with contextlib.suppress(OSError, msgspec.DecodeError):
            cut = load(folder)
            if all(_check(folder / part.file) == (part.nbytes, part.crc32) for part in cut.manifest.parts):
                yield cut


def _numbers(run: Path) -> list[int]:
    """Of all cuts, whole or not, from the newest on."""
    with contextlib.suppress(OSError):
        return sorted((int(name) for name in os.listdir(run / "cuts") if name.isdecimal()), reverse=True)
    return []


def _check(path: Path) -> tuple[int, int]:
    """The size of a file, and the CRC-32 of its bytes."""
    size = crc = 0
    with path.open("rb") as file:
        while chunk := file.read(CHUNK_BYTES):
            size, crc = size + len(chunk), zlib.crc32(chunk, crc)
    return size, crc


def _sync(*paths: Path) -> None:
    """Have files, or the names in folders, on disk."""
    for path in paths:
        with contextlib.suppress(OSError):  # where a file system cannot do that
            sync(path)
