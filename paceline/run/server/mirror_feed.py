"""Serve the run's checkpoints to the machines that mirror them. `protocol/completion/` chooses the offers."""

import logging
import os
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import BinaryIO

from paceline.errors import FrameError, SaveError
from paceline.links.transport import Link
from paceline.protocol import messages as m
from paceline.protocol.actions import OfferCheckpoint
from paceline.protocol.completion import events
from paceline.store.checkpoints import checkpoint_folder, failed_checks, transfer
from paceline.store.events.event_log import paths
from paceline.store.run import run_id

logger = logging.getLogger(__name__)


@dataclass
class _MirrorConnection:
    link: Link
    files: dict[str, BinaryIO] = field(default_factory=dict)
    """The offered files. They are open, so that pruning cannot take them from a slow mirror."""

    def close_files(self) -> None:
        while self.files:
            self.files.popitem()[1].close()


class MirrorFeed:
    """Runs on server 0's event loop. `report` leads to the coordinator's `checkpoint_event`."""

    def __init__(
        self, folder: Path, session: str, saves: bool, report: Callable[[events.CheckpointEvent], object]
    ) -> None:
        self._folder = folder
        self._session = session
        self._saves = saves
        self._report = report
        self._mirrors: dict[int, _MirrorConnection] = {}
        # A later verdict ends this server, which may still offer a checkpoint that it has found suspect.
        self._verdicts = tuple(failed_checks.read_verdicts(folder))

    def receive(self, link: Link, message: m.NextCheckpoint | m.ReadFile) -> None:
        """Handle a mirror's request. Raises FrameError for a file that was not offered."""
        mirror = self._mirrors.get(id(link))
        if isinstance(message, m.ReadFile):
            if mirror is None or message.file not in mirror.files:
                raise FrameError(f"{message.file!r} was not offered to this mirror")
            self._report(events.MirrorRead(id(link)))
            link.send(transfer.read_chunk(mirror.files[message.file], message))
            return
        if mirror is None and self._saves:
            logger.info("a joined machine asks to mirror this run's checkpoints")
        self._mirrors.setdefault(id(link), _MirrorConnection(link)).close_files()
        self._report(events.MirrorAsked(id(link), message.has if message.session == self._session else -1))

    def on_closed(self, link: Link) -> None:
        if (mirror := self._mirrors.pop(id(link), None)) is not None:
            mirror.close_files()
            self._report(events.MirrorLeft(id(link)))

    def offer(self, action: OfferCheckpoint) -> None:
        if (mirror := self._mirrors.get(action.mirror)) is None:
            return
        try:
            for name in self._names(action.number) if action.number >= 0 else ():
                mirror.files[name] = (self._folder / name).open("rb")
        except OSError, SaveError:  # It is being pruned, so a newer one follows.
            mirror.close_files()
        sizes = {name: os.fstat(file.fileno()).st_size for name, file in mirror.files.items()}
        number = action.number if sizes else -1
        offer = m.CheckpointOffer(run_id(self._folder), self._session, self._saves, number, sizes, self._verdicts)
        mirror.link.send(offer)

    def _names(self, number: int) -> list[str]:
        """List what a resume needs. The run's credentials and the processes' output stay on this host."""
        parts = checkpoint_folder.load(checkpoint_folder.folder_of(self._folder, number)).manifest.parts
        saved = [f"cuts/{number}/{file}" for file in (checkpoint_folder.MANIFEST, *(part.file for part in parts))]
        logs = [f"events/{path.name}" for path in paths(self._folder).values()]
        return [*saved, *logs, "environment.json", "job.toml"]
