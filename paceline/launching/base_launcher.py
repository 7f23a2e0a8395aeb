"""What every launcher does to open a run, to invite machines to it, and to record its end."""

import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from rich.console import Console

from paceline import job as jobs
from paceline.errors import Interrupted, Suspended
from paceline.job import Job
from paceline.launching.cluster import invitation
from paceline.launching.program.channel import Channel
from paceline.launching.project import offer
from paceline.launching.project.listing import Listing
from paceline.launching.script.loading import Script
from paceline.monitor.report.summary_tables import print_text
from paceline.store.events.event_log import EventLog


class BaseLauncher:
    """The process that owns a run's folder. A subclass serves the run, and starts this host's part of it.

    With a `folder`, it calls `_open`, then `_invite` if machines may join, then `on_ready`, and last `_log_end`.

    Attributes:
        on_ready: Gets the launcher once the `folder` and the `invitation`, if any, exist.
        script: The train function, unless the job has a command.

    Raises:
        ScriptError: This process belongs to the command of another run.
    """

    def __init__(self, job: Job, on_ready: Callable[[Any], object], console: Console) -> None:
        if (channel := Channel.of_this_process()) is not None:
            raise channel.refuse("the program starts a paceline run itself", "start it without `paceline run`")
        self.job = job
        self.on_ready = on_ready
        self.script = Script()
        self.folder = Path()
        self.invitation = ""
        self._console = console

    def say(self, text: str) -> None:
        """Print a message above the progress display."""
        print_text(self._console, text)

    def _open(self, project: Listing | None) -> None:
        """Offer the project, and begin the launcher's event log."""
        offer.publish(project, self.job, self.folder, self.say)
        self._log = EventLog(self.folder / "events" / "launcher.jsonl")
        self._log.write("job", **jobs.to_table(self.job))
        self._log.flush()  # Displays would otherwise show the status with which a resumed run had ended.

    def _invite(self, invited: invitation.Invitation) -> None:
        invitation.save(self.folder, invited)
        self.invitation = str(invited)

    def _withdraw_invitation(self) -> None:
        (self.folder / invitation.FILE).unlink(missing_ok=True)

    def _log_end(self, status: str, error: BaseException | None, began_s: float, **details: object) -> None:
        seconds = round(time.monotonic() - began_s, 3)
        text = None if error is None else str(error)
        self._log.write("end", status=status, seconds=seconds, **details, error=text, type=type(error).__name__)


def final_status(error: BaseException | None) -> str:
    """Return the status of a run that has ended with this error, or without one."""
    if isinstance(error, KeyboardInterrupt | Interrupted):
        return "interrupted"
    return "ok" if error is None else "suspended" if isinstance(error, Suspended) else "failed"
