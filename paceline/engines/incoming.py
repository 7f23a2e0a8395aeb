"""Files that workers of other hosts write for the run's folder: server 0 puts them there."""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from paceline.client.folder import CHUNK_BYTES
from paceline.errors import FrameError, SaveError
from paceline.files import ARCHIVE
from paceline.protocol import messages as m
from paceline.state.weights_file import complete_weights

WEIGHTS = "model.safetensors"
OWN = re.compile(r"(events|cuts/\d+)/(?:worker|replica)-(\d+)\.\w+")
"""What a worker may write beside the final weights and the frozen-weight archive: files of its own name."""

Writer = tuple[int, int]
"""A worker's rank, and which of the processes that had this place it is."""


class Incoming:
    """A thread of its own writes, so that no disk keeps the run waiting. `soon` makes a call in the loop's thread."""

    def __init__(self, folder: Path, soon: Callable[..., object]) -> None:
        self._folder = folder
        self._soon = soon
        self._received: dict[tuple[Writer, str], int] = {}
        self._thread = ThreadPoolExecutor(1, "paceline-files")

    def allocate(self, nbytes: int) -> memoryview:
        """Room for the bytes of one message. Raises FrameError."""
        if nbytes > CHUNK_BYTES:
            raise FrameError(f"{nbytes} bytes of a file at once, at most {CHUNK_BYTES} are allowed")
        return memoryview(bytearray(nbytes))

    def take(self, writer: Writer, write: m.Write, data: memoryview, answer: Callable[[m.Written], object]) -> None:
        """Bytes of a file are here. Raises FrameError for a file that this worker has no business with."""
        own = OWN.fullmatch(write.name)
        if write.name not in (WEIGHTS, ARCHIVE) and (own is None or int(own[2]) != writer[0]):
            raise FrameError(f"worker {writer[0]} may not write {write.name!r}")
        self._thread.submit(lambda: self._soon(answer, self._write(writer, write, data)))

    def close(self) -> None:
        """Write what has come."""
        self._thread.shutdown()

    def _write(self, writer: Writer, write: m.Write, data: memoryview) -> m.Written:
        """What comes a second time, as after a link broke, is written once."""
        path, key = self._folder / write.name, (writer, write.name)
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
            return m.Written(write.name, before, error.what)
        except (LookupError, TypeError, ValueError) as error:
            return m.Written(write.name, before, f"{path} is not a valid upload: {error!r}")
        except OSError as error:
            return m.Written(write.name, before, f"cannot write {path}: {error.strerror or error}")
        self._received[key] = after
        return m.Written(write.name, after)
