"""Store what remote workers and machines upload into the run folder. `FolderOwner` makes all the calls."""

import contextlib
import re
from pathlib import Path

from paceline.errors import FrameError, PacelineError
from paceline.protocol import messages as m
from paceline.store.checkpoints import integrity
from paceline.store.checkpoints.checkpoint_folder import MANIFEST
from paceline.store.checkpoints.transfer import MAX_CHUNK_BYTES, IncomingFile, partial_path
from paceline.utils.atomic_files import ARCHIVE

WEIGHTS = "model.safetensors"
CHECKPOINT_FILE = re.compile(
    r"cuts/(?P<number>\d{1,18})/(worker|replica|stage)-(?P<rank>\d{1,9})\.safetensors", re.ASCII
)
EVENT_LOG = re.compile(r"events/worker-(?P<rank>\d{1,9})\.jsonl", re.ASCII)

Writer = tuple[int, int]
"""A worker's rank and restart count."""


def allocate(nbytes: int) -> memoryview:
    """Return a buffer for one message. Raises FrameError if it is too large."""
    if nbytes > MAX_CHUNK_BYTES:
        raise FrameError(f"{nbytes} bytes of a file at once, at most {MAX_CHUNK_BYTES} are allowed")
    return memoryview(bytearray(nbytes))


def check(rank: int, write: m.WriteFile) -> None:
    """Raise FrameError unless this is the final weights, the frozen-weight archive, or a file named for the rank."""
    match = (CHECKPOINT_FILE if write.size else EVENT_LOG).fullmatch(write.name)
    if not (int(match["rank"]) == rank if match else write.size and write.name in (WEIGHTS, ARCHIVE)):
        raise FrameError(f"worker {rank} may not write {write.name!r}")


class Uploads:
    """Receives the files that appear whole."""

    def __init__(self, run: Path) -> None:
        self._run = run
        self._incoming: dict[m.CheckpointFile, IncomingFile] = {}
        """A finished file stays until its name is reused, in case its sender has missed the last reply."""
        self._newest_complete = -1
        self._discarded: set[int] = set()

    def on_complete(self, number: int) -> None:
        """Store no more files of this checkpoint and earlier ones."""
        self._newest_complete = max(self._newest_complete, number)
        self._discarded = {each for each in self._discarded if each > number}
        self._incoming = {part: file for part, file in self._incoming.items() if not self._is_obsolete(part.file)}

    def on_discarded(self, number: int) -> None:
        """Store no more files of this checkpoint, which would bring its folder back."""
        self._discarded.add(number)

    def write(self, write: m.WriteFile, data: memoryview) -> m.FileWritten:
        """Store a chunk. The upload of an obsolete file succeeds at once, because its sender has no fault to report."""
        part = m.CheckpointFile(write.name, write.size, write.crc32)
        path = self._run / (f"{WEIGHTS}.upload" if write.name == WEIGHTS else write.name)
        try:
            if self._is_obsolete(write.name):
                return m.FileWritten(write.name, write.size, attempt=write.attempt)
            if not path.with_name(MANIFEST).exists():
                return m.FileWritten(write.name, self._store(part, path, write, data), attempt=write.attempt)
            problem = f"{path} belongs to a committed checkpoint"
        except PacelineError as error:
            problem = error.what
        except (LookupError, TypeError, ValueError) as error:
            problem = f"{path} is not a valid upload: {error!r}"
        except OSError as error:
            problem = f"cannot write {self._run / write.name}: {error.strerror or error}"
        self._incoming.pop(part, None)
        with contextlib.suppress(OSError):  # The disk may be full.
            partial_path(path, part.nbytes, part.crc32).unlink()
        return m.FileWritten(write.name, 0, problem, write.attempt)

    def _is_obsolete(self, name: str) -> bool:
        if (match := CHECKPOINT_FILE.fullmatch(name)) is None:
            return False
        return int(match["number"]) <= self._newest_complete or int(match["number"]) in self._discarded

    def _store(self, part: m.CheckpointFile, path: Path, write: m.WriteFile, data: memoryview) -> int:
        incoming = self._incoming.get(part)
        if incoming is None or (incoming.is_done and not write.start):
            incoming = IncomingFile(path, part.nbytes, part.crc32, part.file != WEIGHTS, write.is_stream)
            self._incoming[part] = incoming
        was_done = incoming.is_done
        incoming.write(write.start, data)
        if incoming.is_done and not was_done:
            others = {each: file for each, file in self._incoming.items() if each.file != part.file}
            self._incoming = others | {part: incoming}
            # Only these two files need PyTorch, which a server that only coordinates has not imported.
            if part.file == ARCHIVE and integrity.refers_to_base(path):
                from paceline.model.serialization.base_weights import ReferringReader

                ReferringReader(path).check_files()
            if part.file == WEIGHTS:
                from paceline.model.serialization.weights_file import complete_weights

                try:
                    complete_weights(path, self._run / ARCHIVE, self._run / WEIGHTS)
                finally:
                    path.unlink()
        return incoming.position


class AppendedLogs:
    """Receives the event logs, to which each process of a rank appends."""

    def __init__(self, run: Path) -> None:
        self._run = run
        self._received: dict[Writer, int] = {}

    def append(self, writer: Writer, write: m.WriteFile, data: memoryview) -> m.FileWritten:
        """Skip bytes that were already written, since a worker resends them after reconnecting."""
        path = self._run / write.name
        before = self._received.get(writer, write.start)
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            with path.open("ab") as file:
                file.write(data[before - write.start :])
        except OSError as error:
            return m.FileWritten(write.name, before, f"cannot write {path}: {error.strerror or error}")
        self._received[writer] = max(before, write.start + len(data))
        return m.FileWritten(write.name, self._received[writer])
