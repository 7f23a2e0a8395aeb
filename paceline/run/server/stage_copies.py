"""Carry stage files between a pooled worker's machines and the run folder. `protocol/completion/` chooses them."""

from collections.abc import Callable, Sequence

import msgspec

from paceline.errors import FrameError
from paceline.protocol import messages as m
from paceline.protocol.actions import RequestStage
from paceline.protocol.completion import events
from paceline.protocol.manifest import stage_file
from paceline.store.checkpoints.checkpoint_folder import Checkpoint
from paceline.store.checkpoints.owner import FolderOwner
from paceline.store.checkpoints.uploads import CHECKPOINT_FILE

Post = Callable[[bytes], object]

_REQUEST = msgspec.msgpack.Decoder(tuple[m.WriteFile | m.ReadFile | m.StageFailed, memoryview])


class StageCopies:
    """Runs on the server's event loop. `resumed` is the checkpoint that this server process started from.

    `report` leads to the coordinator's `checkpoint_event`.
    """

    def __init__(
        self, owner: FolderOwner, resumed: Checkpoint | None, report: Callable[[events.CheckpointEvent], object]
    ) -> None:
        self._owner = owner
        self._resumed = resumed
        self._report = report
        self._machines: Sequence[Post] = ()

    def attach(self, machines: Sequence[Post]) -> None:
        """Start copying from the machines of a new group, given by rank."""
        self._machines = machines

    def request(self, action: RequestStage) -> None:
        self._machines[action.rank](msgspec.msgpack.encode(action.request))

    def receive(self, rank: int, body: bytes, answer: Post) -> None:
        """Handle a machine's upload or download. Raises FrameError if it is invalid."""
        try:
            request, data = _REQUEST.decode(body)
        except msgspec.DecodeError as error:
            raise FrameError(f"invalid file request of machine {rank}: {error}") from None
        match request:
            case m.ReadFile() if self._resumed is not None:
                answer(msgspec.msgpack.encode(self._resumed.read_chunk(request)))
            case m.WriteFile():
                self._write(rank, request, data, answer)
            case m.StageFailed(number, problem):
                self._report(events.StageReceived(number, rank, f"machine {rank}: {problem}"))

    def _write(self, rank: int, write: m.WriteFile, data: memoryview, answer: Post) -> None:
        if (match := CHECKPOINT_FILE.fullmatch(write.name)) is None or not write.name.endswith(stage_file(rank)):
            raise FrameError(f"machine {rank} may not write {write.name!r}")
        number = int(match["number"])

        def on_written(written: m.FileWritten) -> None:
            answer(msgspec.msgpack.encode(written))
            if written.problem or written.size == write.size:
                self._report(events.StageReceived(number, rank, written.problem))
            else:
                self._report(events.StageAdvanced())

        self._owner.receive((rank, 0), write, data, on_written)
