"""Serve the offered project and the versions of this machine's libraries to machines that are about to join."""

import functools
import logging
import queue
import threading
from collections.abc import Callable
from pathlib import Path

from paceline.errors import FrameError
from paceline.job import Job
from paceline.launching.project import offer, versions
from paceline.links.transport import Link
from paceline.protocol import messages as m

logger = logging.getLogger(__name__)


class ProjectFeed:
    """Answers in a thread, so that a slow disk cannot delay heartbeats. `soon` runs a call on server 0's event loop."""

    def __init__(self, job: Job, folder: Path, soon: Callable[..., object]) -> None:
        self._job = job
        self._folder = folder
        self._soon = soon
        self._requests: queue.SimpleQueue[tuple[Link, m.Message] | None] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._work, name="paceline-project", daemon=True)

    @staticmethod
    def handles(message: m.Message) -> bool:
        if isinstance(message, m.ReadFile):
            return message.file.startswith(m.PROJECT_PREFIX)
        return isinstance(message, m.RequestProject | m.RequestLibraries)

    def receive(self, link: Link, message: m.Message) -> None:
        if self._thread.ident is None:
            self._thread.start()
        self._requests.put((link, message))

    def close(self) -> None:
        self._requests.put(None)

    def _work(self) -> None:
        while (request := self._requests.get()) is not None:
            link, message = request
            try:
                if not link.closed:
                    self._soon(link.send, self._answer(message))
            except Exception as error:  # Only this link fails, and training continues.
                if not isinstance(error, FrameError):
                    logger.warning("cannot answer a joining machine's %s: %r", type(message).__name__, error)
                self._soon(link.close, error)

    def _answer(self, message: m.Message) -> m.Message:
        if isinstance(message, m.ReadFile):
            return self._project.read(message)
        return self._project.offer if isinstance(message, m.RequestProject) else self._libraries

    @functools.cached_property
    def _project(self) -> offer.OfferedProject:
        return offer.OfferedProject(self._job, self._folder)

    @functools.cached_property
    def _libraries(self) -> m.Libraries:
        return versions.installed_libraries(self._job.command)
