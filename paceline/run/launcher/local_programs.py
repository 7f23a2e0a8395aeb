"""The copies of the program that `paceline run` starts beside its servers."""

import contextlib
import time
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from paceline import job as jobs
from paceline.errors import PacelineError
from paceline.job import Job
from paceline.launching.cluster.invitation import Invitation, of_run
from paceline.launching.program.channel import Assignment
from paceline.launching.program.check_plan import CheckPlan
from paceline.launching.program.copies import Copies
from paceline.launching.socket_folder import socket_folder
from paceline.monitor.live.progress import Progress
from paceline.monitor.live.terminal_output import Screen
from paceline.utils.log import PREFIX

if TYPE_CHECKING:
    from paceline.launching.ssh.remote_hosts import RemoteHosts

EXIT_S = 20.0
"""Once a run has stopped or failed, its programs get this long to close their files and trackers."""


class LocalPrograms:
    """Shows the first copy's output, and only the diagnostics of the others. Call `start`, and finally `close`.

    Args:
        options: Keywords of `paceline.join`.
        remote: They start at the first `poll`, when the run has its invitation.

    Attributes:
        check: Set it before `start` if the run is part of `paceline check`.
        output: After `close`, the folder that the program's library has named for its files, if any.
    """

    def __init__(self, count: int, options: Mapping[str, Any], remote: RemoteHosts | None = None) -> None:
        self.copies: Copies | None = None
        self.check: CheckPlan | None = None
        self.output = ""
        self.count = count
        self._options = dict(options)
        self._screens = defaultdict[int, Screen](Screen)
        self._cleanup = contextlib.ExitStack()
        self._exit_by_s: float | None = None
        self._remote = remote
        self._unstarted: tuple[Path, Invitation] | None = None
        """The run's folder and this machine's invitation, until the remote copies have started."""

    def start(self, job: Job, invited: str, folder: Path, progress: Progress, host_of: Callable[[int], str]) -> None:
        def show(index: int, data: bytes) -> None:
            lines = self._screens[index].feed(data) if data else self._screens[index].end()
            lines = [line[line.find(f"]{PREFIX}") + 1 :] for line in lines]  # A diagnostic may follow tqdm's bar.
            progress.print_lines("", [line for line in lines if not index or line.startswith(PREFIX)])

        assignment = Assignment(invited, jobs.to_table(job), is_local=True, options=self._options, check=self.check)
        private = Path(self._cleanup.enter_context(socket_folder()))
        self.copies = Copies(assignment, self.count, private, folder / "log", show, host_of, run=folder)
        self._unstarted = folder, Invitation.read(invited)

    def poll(self, may_start: bool, has_trained: bool) -> PacelineError | None:
        """Show new output, and handle exits. Return the error of a copy whose failure ends the run."""
        assert self.copies is not None
        self.copies.poll(may_start)
        if self._remote is None:
            return self.copies.error
        if self._unstarted is not None and may_start:
            folder, own = self._unstarted
            self._unstarted = None
            self._remote.start(folder, own, Invitation.read(of_run(str(folder))))
        remote_error = self._remote.poll(may_start, has_trained)
        return self.copies.error or remote_error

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
