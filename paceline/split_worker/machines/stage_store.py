"""Keep a machine's stage files on its own disk, and exchange them with server 0."""

from __future__ import annotations

import contextlib
import logging
import queue
import threading
from pathlib import Path

import msgspec

from paceline.artifacts.checkpoints import integrity
from paceline.atomic_files import atomic_write, sync
from paceline.errors import SaveError
from paceline.exchange.client.run_files import StageFolder
from paceline.log import TransferProgress
from paceline.protocol import messages as m
from paceline.protocol.machine_stream import WINDOW_BYTES
from paceline.protocol.manifest import stage_file
from paceline.split_worker.machines.group import MachineGroup

logger = logging.getLogger(__name__)

CHUNK_BYTES = 128 << 10
BACKGROUND_BYTES = 256 << 10
"""A background copy keeps this little in flight, so that activations never queue behind much of it."""

_FROM_SERVER = msgspec.msgpack.Decoder(m.CopyStage | m.FileData)


def stored_stages(folder: Path) -> tuple[m.StoredStage, ...]:
    """List the readable stage files in a machine's folder."""
    found = []
    for path in folder.glob(f"[0-9]*/{stage_file('*')}"):
        with contextlib.suppress(OSError, ValueError):
            found.append((int(path.parent.name), path.name, integrity.checksum(path)[1]))
    return tuple(found)


class StageStore(StageFolder):
    """The stage files of a machine that cannot write to the run folder. A thread uploads those that server 0 wants."""

    def __init__(self, folder: Path, group: MachineGroup) -> None:
        super().__init__(folder)
        self._group, self._file = group, stage_file(group.mesh.rank)
        self._request = m.CopyStage(-1, False, ())
        self._requests: queue.SimpleQueue[m.CopyStage] = queue.SimpleQueue()
        group.route_files(self._on_message)
        group.cleanup.callback(lambda: self._delete(keep=()) if group.has_finished else None)
        threading.Thread(target=self._serve, name="paceline-stages", daemon=True).start()

    def fetch(self, number: int, part: m.CheckpointFile) -> tuple[Path, bool]:
        path = self.path(number, part.file)
        with contextlib.suppress(SaveError):
            integrity.verify_file(path.parent, part)
            return path, True
        progress = TransferProgress(f"downloading {part.file} of checkpoint {number}", part.nbytes)
        with atomic_write(path, synced=False) as aside, aside.open("wb") as copy:
            while copy.tell() < part.nbytes:
                self._post(m.ReadFile(part.file, copy.tell()))
                if not (data := self._group.mesh.take(m.SERVER, m.FILES)):
                    break
                progress.advance(copy.write(data))
        integrity.verify_file(path.parent, part)
        return path, False

    def _post(self, request: m.ReadFile | m.WriteFile, data: bytes = b"") -> None:
        self._group.links.post(m.SERVER, m.FILES, msgspec.msgpack.encode((request, data)))

    def _on_message(self, body: bytes) -> None:
        if isinstance(message := _FROM_SERVER.decode(body), m.FileData):
            self._group.mesh.deliver(m.SERVER, m.FILES, message.data)
            return
        is_new, self._request = message.cut != self._request.cut, message
        self._delete(message.keep)
        if is_new and message.cut >= 0:
            self._requests.put(message)

    def _delete(self, keep: tuple[int, ...]) -> None:
        """Delete this rank's files, except those to keep and newer ones, of which server 0 may not know yet."""
        for path in list(self.folder.glob(f"[0-9]*/{self._file}")):
            with contextlib.suppress(OSError, ValueError):
                number = int(path.parent.name)
                if self._group.has_finished or (number not in keep and number < max(keep, default=0)):
                    path.unlink()
                    path.parent.rmdir()
                    self.folder.rmdir() if self._group.has_finished else None

    def _serve(self) -> None:
        for request in iter(self._requests.get, None):
            try:
                self._upload(request.cut)
            except OSError as error:
                logger.warning("checkpoint %d cannot be copied to the server: %s", request.cut, error)
                self._post(m.WriteFile(f"cuts/{request.cut}/{self._file}", 0, 1), b"\0")  # It then fails its checksum.

    def _upload(self, number: int) -> None:
        """Send a file, unless server 0 asks for another one meanwhile."""
        path = self.path(number, self._file)
        size = path.stat().st_size
        progress = TransferProgress(f"copying checkpoint {number} to the server", size)
        with contextlib.suppress(OSError):
            sync(path)
        with path.open("rb") as file:
            while (
                self._request.cut == number and self._group.failure.error is None and (data := file.read(CHUNK_BYTES))
            ):
                self._group.links.wait_for_room(m.SERVER, WINDOW_BYTES if self._request.is_urgent else BACKGROUND_BYTES)
                self._post(m.WriteFile(f"cuts/{number}/{self._file}", file.tell() - len(data), size), data)
                progress.advance(len(data), is_shown=self._request.is_urgent)
