"""Complete a pooled worker's checkpoints, by copying the stage files from the machines' disks in the background.

A checkpoint is *pending* until all its files are in the run folder. One is copied at a time, always the newest, so a
slow link skips some. A pending checkpoint serves for a resume as long as its machines come back with their disks.
"""

from __future__ import annotations

import functools
import time
from collections.abc import Callable, Collection, Sequence
from pathlib import Path

import msgspec

from paceline.artifacts.checkpoints import checkpoint_folder as checkpoints
from paceline.artifacts.checkpoints.checkpoint_folder import Checkpoint
from paceline.comm.transport import EventLoop
from paceline.errors import FrameError
from paceline.protocol import messages as m
from paceline.protocol.manifest import stage_file
from paceline.runtime.server.uploaded_files import UploadWriter

KEPT_PENDING = 2
"""The newest may be damaged by the crash that makes it needed."""

PAUSE_FACTOR = 2.0
"""After a copy, the link belongs to training for this many times as long as the copy took."""

Post = Callable[[bytes], object]
Holdings = Sequence[Collection[m.StoredStage]]

_REQUEST = msgspec.msgpack.Decoder(tuple[m.WriteFile | m.ReadFile, memoryview])


class StageCopies:
    """Runs on the server's event loop. `resumed` is the checkpoint that this server process started from.

    Attributes:
        complete: Verifies and commits a checkpoint in the background, and then calls `on_completed`.
    """

    def __init__(self, folder: Path, resumed: Checkpoint | None, loop: EventLoop, uploads: UploadWriter) -> None:
        self.complete: Callable[[int], object] = lambda _: None
        self._folder, self._resumed, self._loop, self._uploads = folder, resumed, loop, uploads
        self._machines: Sequence[Post] = ()
        self._copying: int | None = None
        self._completing: set[int] = set()
        self._urgent: list[int] = []
        self._began_s = self._next_s = 0.0

    # Choosing where to resume -----------------------------------------------------------------------------------------

    def order(self, holdings: Holdings) -> list[int] | None:
        """Return which machine takes each rank, so that it has its stage. Return None if a stage is nowhere."""
        order: list[int | None] = [None] * len(holdings)
        resumed, missing = self._resumed, self._resumed.missing_stages if self._resumed else {}
        stages = resumed.stages if resumed is not None else {}
        for rank in sorted(stages, key=lambda rank: rank not in missing):
            holders = [index for index in self._holders(resumed, rank, holdings) if index not in order]
            if holders and rank < len(order):
                order[rank] = holders[rank % len(holders)]  # Machines that share a disk keep their order.
            elif rank in missing:
                return None
        free = (index for index in range(len(order)) if index not in set(order))
        return [next(free) if index is None else index for index in list(order)]

    def abandon_unless_held(self, holdings: Holdings, survivors: Collection[int] = ()) -> None:
        """Set aside the pending checkpoints that need a disk which neither these machines nor these ranks have."""
        for checkpoint in checkpoints.pending(self._folder):
            ranks = [rank for rank in checkpoint.missing_stages if rank not in survivors]
            if not all(self._holders(checkpoint, rank, holdings) for rank in ranks):
                checkpoints.set_aside(self._folder, checkpoint.manifest.number)

    @staticmethod
    def _holders(checkpoint: Checkpoint | None, rank: int, holdings: Holdings) -> list[int]:
        assert checkpoint is not None
        part = checkpoint.stages[rank]
        wanted = checkpoint.manifest.number, part.file, part.crc32
        return [index for index, stored in enumerate(holdings) if wanted in stored]

    # Copying ----------------------------------------------------------------------------------------------------------

    def attach(self, machines: Sequence[Post]) -> None:
        """Start copying from the machines of a new group, given by rank."""
        self._machines, self._copying = machines, None
        self._advance()

    def on_saved(self, number: int, is_urgent: bool) -> None:
        """Handle a new checkpoint. The run or a machine is waiting to exit until an urgent one is complete."""
        self._urgent += [number] if is_urgent else []
        self._advance()

    def on_completed(self, number: int) -> bool:
        """Handle the end of `complete`, and return whether the checkpoint was urgent."""
        self._completing.discard(number)
        was_urgent, self._urgent = number in self._urgent, [each for each in self._urgent if each > number]
        if number == self._copying:
            pause_s = PAUSE_FACTOR * (time.monotonic() - self._began_s)
            self._copying, self._next_s = None, time.monotonic() + pause_s
            self._loop.call_after(pause_s, self._advance)
        self._advance()
        return was_urgent

    @property
    def is_hurrying(self) -> bool:
        """Whether an urgent checkpoint is being copied."""
        return bool(self._urgent)

    def stop(self, has_finished: bool) -> None:
        """Stop copying. The machines of a finished run delete their files, so pending checkpoints are useless."""
        self._machines = ()
        if has_finished:
            self._copying = None
            for checkpoint in checkpoints.pending(self._folder):
                checkpoints.remove(self._folder, checkpoint.manifest.number)

    def receive(self, rank: int, body: bytes, answer: Post) -> None:
        """Handle a machine's upload or download. Raises FrameError if it is invalid."""
        try:
            request, data = _REQUEST.decode(body)
        except msgspec.DecodeError as error:
            raise FrameError(f"invalid file request of machine {rank}: {error}") from None
        if isinstance(request, m.ReadFile) and self._resumed is not None:
            answer(
                msgspec.msgpack.encode(m.FileData(*checkpoints.read_chunk(self._resumed, request.file, request.start)))
            )
        elif isinstance(request, m.WriteFile) and request.name == f"cuts/{self._copying}/{stage_file(rank)}":
            written = functools.partial(self._on_written, self._copying, request.size)
            self._uploads.receive((rank, 0), request, data, written)

    def _on_written(self, number: int | None, size: int, written: m.FileWritten) -> None:
        if number is None or number != self._copying or number in self._completing:
            return  # The thread that completes a checkpoint may also remove it.
        if written.problem or (written.size == size and not checkpoints.load(self._folder_of(number)).missing_stages):
            self._completing.add(number)
            self.complete(number)

    def _advance(self) -> None:
        """Choose the checkpoint to copy, delete those that are superseded, and tell the machines."""
        if not self._machines:
            return
        pending = {each.manifest.number: each for each in checkpoints.pending(self._folder)}
        is_free = self._copying is None and time.monotonic() >= self._next_s
        target = self._urgent[0] if self._urgent else max(pending, default=None) if is_free else self._copying
        if target != self._copying:
            self._copying, self._began_s = target, time.monotonic()
        kept = {*list(pending)[:KEPT_PENDING], *self._urgent, *self._completing, target}
        for number in pending.keys() - kept:
            checkpoints.remove(self._folder, number)
        keep = (*(pending.keys() & kept), *checkpoints.committed(self._folder)[:1])
        missing = pending[target].missing_stages if target in pending else {}
        if target in pending and not missing and target not in self._completing:
            self._completing.add(target)
            self.complete(target)
        for rank, post in enumerate(self._machines):
            cut = target if target is not None and rank in missing else -1
            post(msgspec.msgpack.encode(m.CopyStage(cut, bool(self._urgent), keep)))

    def _folder_of(self, number: int) -> Path:
        return checkpoints.folder_of(self._folder, number)
