"""Write the files that remote workers upload to server 0 into the run folder."""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from paceline.artifacts.checkpoints.checkpoint_folder import MANIFEST
from paceline.atomic_files import ARCHIVE
from paceline.errors import FrameError, SaveError
from paceline.exchange.client.run_files import CHUNK_BYTES
from paceline.model.serialization.weights_file import complete_weights
from paceline.protocol import messages as m

WEIGHTS = "model.safetensors"
WORKER_FILE = re.compile(r"(events|cuts/\d{1,18})/(?:worker|replica|stage)-(\d{1,9})\.(?:jsonl|safetensors)", re.ASCII)
"""Apart from the final weights and the frozen-weight archive, a worker may write only files named for its rank."""

Writer = tuple[int, int]
"""A worker's rank and restart count."""


class UploadWriter:
    """Writes in a background thread, so that a slow disk never blocks the event loop."""

    def __init__(self, folder: Path, soon: Callable[..., object]) -> None:
        self._folder = folder
        self._soon = soon
        self._received: dict[tuple[Writer, str], int] = {}
        self._thread = ThreadPoolExecutor(1, "paceline-files")

    def allocate(self, nbytes: int) -> memoryview:
        """Return a buffer for one message. Raises FrameError if it is too large."""
        if nbytes > CHUNK_BYTES:
            raise FrameError(f"{nbytes} bytes of a file at once, at most {CHUNK_BYTES} are allowed")
        return memoryview(bytearray(nbytes))

    def receive(
        self, writer: Writer, write: m.WriteFile, data: memoryview, answer: Callable[[m.FileWritten], object]
    ) -> None:
        """Queue a write. Raises FrameError if the worker may not write this file."""
        match = WORKER_FILE.fullmatch(write.name)
        if write.name not in (WEIGHTS, ARCHIVE) and (match is None or int(match[2]) != writer[0]):
            raise FrameError(f"worker {writer[0]} may not write {write.name!r}")
        self._thread.submit(lambda: self._soon(answer, self._write(writer, write, data)))

    def close(self) -> None:
        """Finish the queued writes."""
        self._thread.shutdown()

    def _write(self, writer: Writer, write: m.WriteFile, data: memoryview) -> m.FileWritten:
        """Skip bytes that were already written, since a worker resends them after reconnecting."""
        path, key = self._folder / write.name, (writer, write.name)
        if path.with_name(MANIFEST).exists():
            return m.FileWritten(write.name, 0, f"{path} belongs to a committed checkpoint")
        if write.size:
            path = path.with_name(f"{path.name}.part-{writer[0]}")
        before = 0 if write.size and not write.start else self._received.get(key, write.start)
        after = max(before, write.start + len(data))
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            with path.open("ab" if before else "wb" if write.size else "ab") as file:
                file.write(data[before - write.start :])
                if after == write.size:
                    file.flush()
                    os.fsync(file.fileno())
            if after == write.size and write.name == WEIGHTS:
                complete_weights(path, self._folder / ARCHIVE, self._folder / WEIGHTS)
                path.unlink()
            elif after == write.size:
                path.replace(self._folder / write.name)
        except SaveError as error:
            return m.FileWritten(write.name, before, error.what)
        except (LookupError, TypeError, ValueError) as error:
            return m.FileWritten(write.name, before, f"{path} is not a valid upload: {error!r}")
        except OSError as error:
            return m.FileWritten(write.name, before, f"cannot write {path}: {error.strerror or error}")
        self._received[key] = after
        return m.FileWritten(write.name, after)
