"""The copies of the program that `paceline run` starts beside its servers."""

from __future__ import annotations

import contextlib
import time
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from paceline import job as jobs
from paceline.artifacts.live.progress import Progress
from paceline.artifacts.live.terminal_output import Screen
from paceline.job import Job
from paceline.log import PREFIX
from paceline.runtime.launch.socket_folder import socket_folder
from paceline.runtime.program.channel import Assignment
from paceline.runtime.program.check_plan import CheckPlan
from paceline.runtime.program.copies import Copies

EXIT_S = 20.0
"""Once a run has stopped or failed, its programs get this long to close their files and trackers."""


class LocalPrograms:
    """Shows the first copy's output, and only the diagnostics of the others. Call `start`, and finally `close`.

    Args:
        options: Keywords of `paceline.join`.

    Attributes:
        check: Set it before `start` if the run is part of `paceline check`.
        output: After `close`, the folder that the program's library has named for its files, if any.
    """

    def __init__(self, count: int, options: Mapping[str, Any]) -> None:
        self.copies: Copies | None = None
        self.check: CheckPlan | None = None
        self.output = ""
        self.count, self._options = count, dict(options)
        self._screens = defaultdict[int, Screen](Screen)
        self._cleanup = contextlib.ExitStack()
        self._exit_by_s: float | None = None

    def start(self, job: Job, invited: str, folder: Path, progress: Progress, host_of: Callable[[int], str]) -> None:
        def show(index: int, data: bytes) -> None:
            lines = self._screens[index].feed(data) if data else self._screens[index].end()
            lines = [line[line.find(f"]{PREFIX}") + 1 :] for line in lines]  # A diagnostic may follow tqdm's bar.
            progress.print_lines("", [line for line in lines if not index or line.startswith(PREFIX)])

        assignment = Assignment(invited, jobs.to_table(job), is_local=True, options=self._options, check=self.check)
        private = Path(self._cleanup.enter_context(socket_folder()))
        self.copies = Copies(assignment, self.count, private, folder / "log", show, host_of)

    @property
    def unfinished(self) -> dict[str, Sequence[str]]:
        """The first copy's progress bars."""
        return {"": self._screens[0].unfinished}

    def are_awaited(self, has_succeeded: bool) -> bool:
        """Return whether to wait although the servers have ended. After training, a program may have more to do."""
        if self.copies is None or not (self.copies.is_running and self.copies.have_all_joined):
            return False
        if not has_succeeded and self._exit_by_s is None:
            self._exit_by_s = time.monotonic() + EXIT_S
        return self._exit_by_s is None or time.monotonic() < self._exit_by_s

    def close(self) -> None:
        if self.copies is not None:
            self.output = self.copies.first.output
            self.copies.close()
        self._cleanup.close()
