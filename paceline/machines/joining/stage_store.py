"""Keep a machine's stage files on its own disk, and exchange them with server 0."""

import contextlib
import logging
import queue
import threading
from concurrent.futures import CancelledError
from pathlib import Path

import msgspec

from paceline.client.run_files import StageFolder
from paceline.errors import SaveError
from paceline.machines.joining.group import MachineGroup
from paceline.protocol import messages as m
from paceline.protocol.machine_stream import WINDOW_BYTES
from paceline.protocol.manifest import stage_file
from paceline.store.checkpoints import integrity
from paceline.store.checkpoints.transfer import Downloader, Pace, Uploader
from paceline.utils.atomic_files import sync
from paceline.utils.log import TransferProgress

logger = logging.getLogger(__name__)

URGENT = Pace(256 << 10, WINDOW_BYTES)
BACKGROUND = Pace(128 << 10, 256 << 10)
"""A background copy keeps this little in flight, so that activations never queue behind much of it."""

CANCEL_CHECK_S = 0.1
"""How often an upload that waits for a reply looks whether it is still wanted."""

_FROM_SERVER = msgspec.msgpack.Decoder(m.CopyStage | m.FileData | m.FileWritten)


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
        self._group = group
        self._file = stage_file(group.mesh.rank)
        self._request = m.CopyStage(-1, False, ())
        self._requests: queue.SimpleQueue[m.CopyStage] = queue.SimpleQueue()
        self._replies: queue.SimpleQueue[m.FileWritten] = queue.SimpleQueue()
        group.route_files(self._on_message)
        group.cleanup.callback(lambda: None if group.keeps_stages else self._delete(keep=()))
        threading.Thread(target=self._serve, name="paceline-stages", daemon=True).start()

    def fetch(self, number: int, part: m.CheckpointFile) -> tuple[Path, bool]:
        def receive() -> m.FileData:
            return msgspec.msgpack.decode(self._group.mesh.take(m.SERVER, m.FILES), type=m.FileData)

        path = self.path(number, part.file)
        progress = TransferProgress(f"downloading {part.file} of checkpoint {number}", part.nbytes)
        return path, Downloader(self._post, receive).fetch(part, path.parent, on_position=progress.reach)

    def _post(self, request: m.ReadFile | m.WriteFile | m.StageFailed, data: bytes = b"") -> None:
        self._group.links.post(m.SERVER, m.FILES, msgspec.msgpack.encode((request, data)))

    def _on_message(self, body: bytes) -> None:
        match message := _FROM_SERVER.decode(body):
            case m.FileData():
                self._group.mesh.deliver(m.SERVER, m.FILES, body)
            case m.FileWritten():
                self._replies.put(message)
            case m.CopyStage():
                is_new = message.number != self._request.number
                self._request = message
                self._delete(message.keep)
                if is_new:
                    self._requests.put(message)

    def _delete(self, keep: tuple[int, ...]) -> None:
        """Delete this rank's files, except those to keep and newer ones, of which server 0 may not know yet."""
        for path in list(self.folder.glob(f"[0-9]*/{self._file}*")):  # This includes unfinished downloads.
            with contextlib.suppress(OSError, ValueError):
                number = int(path.parent.name)
                if not self._group.keeps_stages or (number not in keep and number < max(keep, default=0)):
                    path.unlink()
                    path.parent.rmdir()
                    if not self._group.keeps_stages:
                        self.folder.rmdir()

    def _serve(self) -> None:
        for request in iter(self._requests.get, None):
            try:
                if request.part is not None and self._is_wanted(request.number):
                    self._upload(request.number, request.part)
            except (OSError, SaveError) as error:
                if self._is_wanted(request.number):
                    problem = error.what if isinstance(error, SaveError) else str(error)
                    logger.warning("checkpoint %d cannot be copied to the run folder: %s", request.number, problem)
                    self._post(m.StageFailed(request.number, problem))
            except CancelledError:
                pass

    def _is_wanted(self, number: int) -> bool:
        return self._request.number == number and self._group.failure.error is None

    def _upload(self, number: int, part: m.CheckpointFile) -> None:
        """Send a file. Raises CancelledError if server 0 asks for another one meanwhile."""

        def receive() -> m.FileWritten:
            while self._is_wanted(number):
                with contextlib.suppress(queue.Empty):
                    return self._replies.get(timeout=CANCEL_CHECK_S)
            raise CancelledError

        path = self.path(number, self._file)
        uploader = Uploader(self._post, receive, self._pace)
        progress = TransferProgress(f"copying checkpoint {number} to the run folder", part.nbytes)
        with contextlib.suppress(OSError):
            sync(path)
        with path.open("rb") as file:
            for position in uploader.positions(file, msgspec.structs.replace(part, file=f"cuts/{number}/{self._file}")):
                uploader.pace = self._pace
                progress.reach(position, is_shown=self._request.is_urgent)

    @property
    def _pace(self) -> Pace:
        return URGENT if self._request.is_urgent else BACKGROUND
