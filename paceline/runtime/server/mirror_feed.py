"""Offer the run's checkpoints to the machines that mirror them."""

from __future__ import annotations

import contextlib
import logging
import os
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import BinaryIO

from paceline.artifacts.checkpoints import checkpoint_folder
from paceline.artifacts.events.event_log import paths
from paceline.artifacts.run import run_id
from paceline.comm.transport import EventLoop, Link
from paceline.errors import FrameError, SaveError
from paceline.protocol import messages as m

logger = logging.getLogger(__name__)

CHUNK_BYTES = 1 << 20
"""A mirror has one chunk in flight, so it leaves a slow link's queue to the training traffic."""

IDLE_REPLY_S = 5.0
"""A mirror that waits for a checkpoint gets an empty offer this often, so that it notices a dead link."""

STALLED_S = 30.0
"""A run that is ending does not wait for a mirror that has been silent for this long."""


@dataclass
class _Mirror:
    has: int = -1
    seen_s: float = field(default_factory=time.monotonic)
    is_waiting: bool = False
    files: dict[str, BinaryIO] = field(default_factory=dict)
    """The offered files. They are open, so that pruning cannot take them from a slow mirror."""

    def close_files(self) -> None:
        while self.files:
            self.files.popitem()[1].close()


class MirrorFeed:
    """Runs on server 0's event loop. `on_copied` receives the number of each checkpoint that a mirror has stored."""

    def __init__(self, folder: Path, session: str, saves: bool, loop: EventLoop) -> None:
        self.on_copied: Callable[[int], object] = lambda _: None
        self._folder, self._session, self._saves = folder, session, saves
        self._mirrors: dict[Link, _Mirror] = {}
        self._awaited: list[tuple[int, Callable[[], object]]] = []
        loop.call_every(IDLE_REPLY_S, self.announce)

    @property
    def has_mirrors(self) -> bool:
        return bool(self._mirrors)

    def receive(self, link: Link, message: m.NextCheckpoint | m.ReadOffered) -> None:
        """Answer a mirror. Raises FrameError for a file that was not offered."""
        if is_new := link not in self._mirrors:
            self._mirrors[link] = _Mirror()
        mirror = self._mirrors[link]
        mirror.seen_s = time.monotonic()
        if isinstance(message, m.ReadOffered):
            link.send(_read(mirror, message))
            return
        was_copying = bool(mirror.files)
        mirror.close_files()
        mirror.has, mirror.is_waiting = message.has if message.session == self._session else -1, True
        if is_new and self._saves:
            logger.info("a joined machine asks to mirror this run's checkpoints")
        if was_copying:
            self.on_copied(mirror.has)
        self._offer(link, mirror, even_if_empty=is_new)
        self._release()

    def on_closed(self, link: Link) -> None:
        if (mirror := self._mirrors.pop(link, None)) is not None:
            mirror.close_files()
            self._release()

    def announce(self) -> None:
        """Answer all waiting mirrors, with the newest checkpoint if they lack it."""
        for link, mirror in list(self._mirrors.items()):
            if mirror.is_waiting:
                self._offer(link, mirror, even_if_empty=True)
        self._release()

    def after_copying(self, number: int, then: Callable[[], object]) -> None:
        """Call `then` once every responsive mirror has checkpoint `number`."""
        self._awaited.append((number, then))
        self._release()

    def _release(self) -> None:
        live = [mirror.has for mirror in self._mirrors.values() if time.monotonic() - mirror.seen_s < STALLED_S]
        while self._awaited and all(has >= self._awaited[0][0] for has in live):
            self._awaited.pop(0)[1]()

    def _offer(self, link: Link, mirror: _Mirror, even_if_empty: bool) -> None:
        number = max(checkpoint_folder.committed(self._folder), default=-1)
        if number > mirror.has:
            try:
                for name in self._names(number):
                    mirror.files[name] = (self._folder / name).open("rb")
            except (OSError, SaveError):  # It is being pruned, so a newer one follows.
                mirror.close_files()
        if mirror.files or even_if_empty:
            sizes = {name: os.fstat(file.fileno()).st_size for name, file in mirror.files.items()}
            mirror.is_waiting = False
            link.send(
                m.CheckpointOffer(run_id(self._folder), self._session, self._saves, number if sizes else -1, sizes)
            )

    def _names(self, number: int) -> list[str]:
        """List what a resume needs. The run's credentials and the processes' output stay on this host."""
        parts = checkpoint_folder.load(checkpoint_folder.folder_of(self._folder, number)).manifest.parts
        saved = [f"cuts/{number}/{file}" for file in (checkpoint_folder.MANIFEST, *(part.file for part in parts))]
        logs = [f"events/{path.name}" for path in paths(self._folder).values()]
        return [*saved, *logs, "environment.json", "job.toml"]


def _read(mirror: _Mirror, request: m.ReadOffered) -> m.FileData:
    if (file := mirror.files.get(request.file)) is not None and request.start >= 0:
        with contextlib.suppress(OSError, OverflowError):
            return m.FileData(os.pread(file.fileno(), CHUNK_BYTES, request.start), os.fstat(file.fileno()).st_size)
    raise FrameError(f"cannot read {request.file!r} from byte {request.start} for a mirror")
