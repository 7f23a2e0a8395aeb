"""Show a run whose machines form the only worker: who has joined, their choice, and one line of progress."""

import re
import time
from collections.abc import Iterator

from rich.text import Text

from paceline.monitor.live.progress import CONTROL, PLAIN_PERIOD_S, Progress
from paceline.monitor.report.summary_tables import in_rate
from paceline.store.events import event_types as ev
from paceline.utils.log import PREFIX

MACHINE_PROCESS = re.compile(r"worker-0(?:-rank-(\d+))?")

MAX_PLAIN_PERIOD_S = 60.0


class MachinesProgress(Progress):
    """The script sees one process, so the display has no table, and calls each process a machine."""

    _printed_state: tuple[str, int] = ("starting", 0)
    _next_line_s = 0.0

    def _label(self, name: str) -> str:
        if found := MACHINE_PROCESS.fullmatch(name):
            return f"machine-{found[1] or 0}"
        return PREFIX.strip() if name == "launcher" or name.startswith("server-") else name

    def _announcements(self, event: ev.TypedEvent) -> Iterator[tuple[str, str]]:
        match event:
            case ev.Notice():
                yield PREFIX + event.text, ""
            case ev.Machine():
                yield f"{event.host} ({event.device}) has joined", "green"

    def _view(self) -> Text:
        return Text(self._line(), "bold")

    def _line(self) -> str:
        status = CONTROL.sub("", str(self._status))
        leader = self._totals.processes["worker-0"]
        if leader.last_step is None:
            return status
        position = self._progress()
        facts = [] if position.startswith("; step") else [f"step {self._updates:,}"]
        facts += [] if leader.loss is None else [f"loss {leader.loss:.4f}"]
        facts += [f"{in_rate(rate)} examples/s"] if (rate := self._rate(leader)) else []
        return status + position + (f"; {', '.join(facts)}" if facts else "")

    def _print_status(self) -> None:
        """Print only a change. Mere progress is printed less often as the run gets longer."""
        now_s = time.monotonic()
        status, updates = self._printed_state
        if str(self._status) != status or (self._updates != updates and now_s >= self._next_line_s):
            self._printed_state = str(self._status), self._updates
            self._next_line_s = now_s + min(MAX_PLAIN_PERIOD_S, (now_s - self._began_s) / 10) - PLAIN_PERIOD_S
            if self._status.state != "paused":  # A pause is printed when it begins.
                self._print(self._line())
