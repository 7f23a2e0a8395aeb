"""The one thread of server 0 that commits, completes, prunes and discards checkpoints, and stores uploads."""

import logging
import queue
import threading
from collections.abc import Callable
from concurrent.futures import Future
from pathlib import Path
from typing import Any

from paceline.errors import SaveError
from paceline.protocol import messages as m
from paceline.protocol.actions import (
    CommitCheckpoint,
    CompleteCheckpoint,
    DiscardCheckpoint,
    FolderAction,
    SetAsideCheckpoint,
)
from paceline.protocol.completion.events import CheckpointCompleted, CheckpointEvent, FolderOpened, ManifestWritten
from paceline.store.checkpoints import checkpoint_folder, uploads

logger = logging.getLogger(__name__)

CLOSE_TIMEOUT_S = 2.0
"""How long a run that has ended waits for the disk. The launcher kills a server that takes much longer to exit."""


class FolderOwner:
    """Changes the folder `run` in the order of the calls, so that no change overlaps another, and keeps `keep`
    checkpoints. No call waits for the thread. Results return through `soon`, which runs a function on the event loop.
    """

    def __init__(self, run: Path, keep: int, soon: Callable[[Callable[[], object]], object]) -> None:
        self._run = run
        self._keep = keep
        self._soon = soon
        self._uploads = uploads.Uploads(run)
        self._logs = uploads.AppendedLogs(run)
        self._tasks: queue.SimpleQueue[tuple[Callable[[], Any], Callable[[Any], object]] | None] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._work, name="paceline-folder", daemon=True)

    def contents(self) -> FolderOpened:
        """List the checkpoints that the run starts with."""
        pending = {each.manifest.number: each.missing_stages for each in checkpoint_folder.pending(self._run)}
        return FolderOpened(max(checkpoint_folder.committed(self._run), default=-1), pending)

    def execute(self, action: FolderAction, report: Callable[[CheckpointEvent], object]) -> None:
        """Carry out an action of the coordinator, and `report` its result if it has one."""
        match action:
            case CommitCheckpoint():
                self._submit(lambda: self._commit(action), report)
            case CompleteCheckpoint(number):
                self._submit(lambda: self._complete(number), report)
            case DiscardCheckpoint(number):
                self._submit(lambda: self._discard(number))
            case SetAsideCheckpoint(number):
                self._submit(lambda: self._set_aside(number))

    def receive(
        self, writer: uploads.Writer, write: m.WriteFile, data: memoryview, answer: Callable[[m.FileWritten], object]
    ) -> None:
        """Store a part of an upload. Raises FrameError if the worker may not write this file."""
        uploads.check(writer[0], write)
        if write.size:
            self._submit(lambda: self._uploads.write(write, data), answer)
        else:  # A worker's last events must not wait for a large commit, which may outlast the run.
            answer(self._logs.append(writer, write, data))

    def close(self, timeout_s: float = CLOSE_TIMEOUT_S) -> None:
        """Finish the queued work. Whatever the process's exit cuts short leaves the earlier checkpoints valid."""
        self._tasks.put(None)
        if self._thread.is_alive():
            self._thread.join(timeout_s)

    def _submit[Result](self, task: Callable[[], Result], then: Callable[[Result], object] = lambda _: None) -> None:
        self._tasks.put((task, then))
        if self._thread.ident is None:
            self._thread.start()

    # In the thread ----------------------------------------------------------------------------------------------------

    def _work(self) -> None:
        while (queued := self._tasks.get()) is not None:
            self._perform(*queued)

    def _perform[Result](self, task: Callable[[], Result], then: Callable[[Result], object]) -> None:
        outcome = Future[Result]()
        try:
            outcome.set_result(task())
        except Exception as error:  # The event loop fails the run, which would otherwise wait for this result.
            outcome.set_exception(error)
        self._soon(lambda: then(outcome.result()))

    def _commit(self, commit: CommitCheckpoint) -> ManifestWritten:
        manifest = commit.manifest
        number = commit.manifest.number
        try:
            missing = checkpoint_folder.Checkpoint(
                checkpoint_folder.folder_of(self._run, number), manifest
            ).missing_stages
            if not checkpoint_folder.commit(self._run, manifest, self._keep, commit.needs_fsync):
                return ManifestWritten(number, missing=missing)
        except (SaveError, OSError) as error:
            return ManifestWritten(number, _problem(error))
        self._uploads.on_complete(number)
        return ManifestWritten(number)

    def _complete(self, number: int) -> CheckpointCompleted:
        try:
            checkpoint_folder.complete(self._run, number, self._keep)
        except (SaveError, OSError) as error:
            return CheckpointCompleted(number, _problem(error))
        self._uploads.on_complete(number)
        return CheckpointCompleted(number)

    def _discard(self, number: int) -> None:
        self._uploads.on_discarded(number)
        checkpoint_folder.remove(self._run, number)

    def _set_aside(self, number: int) -> None:
        self._uploads.on_discarded(number)
        try:
            checkpoint_folder.set_aside(self._run, number)
        except OSError as error:
            logger.warning("checkpoint %d needs a lost disk, and cannot be set aside: %s", number, error)


def _problem(error: SaveError | OSError) -> str:
    return error.what if isinstance(error, SaveError) else str(error)
