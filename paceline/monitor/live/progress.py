"""Show a live table of the workers below the processes' output."""

import contextlib
import io
import itertools
import re
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.text import Text

from paceline.monitor.report.summary_tables import in_rate, table
from paceline.protocol.status import Status
from paceline.store.events import event_types as ev
from paceline.store.events.best_effort_file import LOST, UNRECORDED
from paceline.store.events.event_log import paths
from paceline.store.events.logged_status import RELEVANT, logged_status
from paceline.store.events.reader import LogFollower, numbered
from paceline.store.events.time_left import estimate_run
from paceline.store.events.totals import ProcessTotals, RunTotals
from paceline.utils.advice import reworded
from paceline.utils.log import PREFIX, notice

STYLES = ("cyan", "magenta", "green", "yellow", "blue", "bright_red", "bright_cyan", "bright_magenta")
CONTROL = re.compile(
    r"(?:\x1b\[|\x9b)[0-?]*[ -/]*[@-~]"  # colours and cursor moves
    r"|(?:\x1b[\]PX^_]|[\x90\x98\x9d-\x9f])[^\x07\x1b\x9c]*(?:\x07|\x1b\\|\x9c)"  # titles, links and other strings
    r"|[\x00-\x08\x0a-\x1f\x7f-\x9f\u2028\u2029\u202a-\u202e\u2066-\u2069]"  # other controls, also of direction
)
COLOUR = re.compile(r"\x1b\[[\d;]*m")
PLAIN_PERIOD_S = 5.0

NOTEBOOK_PAGE = '<pre style="line-height: normal; white-space: pre">{code}</pre>'


class Progress:
    """The display, as a context manager. Call `update()` regularly. Without a terminal, it prints status lines.

    The table is not redrawn while `is_read` returns False, so that old tables do not pile up for a stalled terminal.
    """

    def __init__(self, folder: Path, console: Console, is_read: Callable[[], bool] = lambda: True) -> None:
        self._folder = folder
        self._console = console
        self._is_read = is_read
        self._followers: dict[str, LogFollower] = {}
        self._totals = RunTotals()
        self._status = Status("starting")
        self._status_events: dict[str, ev.TypedEvent | None] = dict.fromkeys(RELEVANT)
        self._count = "{} updates"
        self._began_s = time.monotonic()
        self._printed_s = self._began_s
        self._polled_s = 0.0
        self._unfinished: Mapping[str, Sequence[str]] = {}
        self._live: Live | NotebookLive | None = None
        if console.is_jupyter and not console.quiet:
            self._live = NotebookLive()
        elif console.is_terminal and not console.quiet:
            self._live = Live(console=console, auto_refresh=False, transient=True)

    def __enter__(self) -> Progress:
        if self._live is not None:
            self._live.start()
        return self

    def __exit__(self, *_: object) -> None:
        if not self._console.quiet:
            self._poll()
        if self._live is not None:
            self._status = Status("done")
            self._live.update(self._view(), refresh=True)  # a notebook keeps it
            self._live.stop()

    def print_line(self, name: str, text: str) -> None:
        self.print_lines(name, [text])

    def print_lines(self, name: str, lines: Sequence[str]) -> None:
        """Show lines of a process's output under its name, if it has one. Identical diagnostics are shown once."""
        label = self._label(name)
        for is_diagnostic, texts in itertools.groupby(lines, lambda text: text.startswith(PREFIX)):
            if is_diagnostic:
                for text in texts:
                    self._print_diagnostic(text)
            elif self._live is not None:  # Each call redraws the table.
                self._console.print(Text("\n").join(_prefixed(label, text) for text in texts), soft_wrap=True)
            elif not self._console.quiet:
                for text in texts:
                    if text not in self._unfinished.get(name, ()):  # not printed yet
                        print(_prefix(label) + CONTROL.sub("", text), file=self._console.file)  # much faster than rich

    def _label(self, name: str) -> str:
        """Return what the user calls a process."""
        return name

    def _print_diagnostic(self, text: str) -> None:
        if text.startswith((LOST, UNRECORDED)):
            self._count = "at least {} updates"
        if not text.startswith(UNRECORDED):
            notice(text)

    def restart(self, text: str) -> None:
        """Reset the display after a rollback, and show `text`."""
        rewound = {name: path for name, path in paths(self._folder).items() if name != "launcher"}
        self._followers |= {name: LogFollower(path, path.stat().st_size) for name, path in rewound.items()}
        self._status_events["server-0"] = None
        self._totals.processes.clear()
        self._print(PREFIX + text, "yellow")

    def _print(self, text: str, style: str = "") -> None:
        self._console.print(Text(CONTROL.sub("", reworded(text)), style), soft_wrap=True)

    def update(self, unfinished: Mapping[str, Sequence[str]] | None = None) -> None:
        """Refresh at most four times a second. `unfinished` holds each process's progress bars and partial lines."""
        now_s = time.monotonic()
        if self._console.quiet or now_s - self._polled_s < 0.25:
            return
        self._polled_s = now_s
        self._poll()
        unfinished = unfinished or {}
        if self._live is not None:
            bars = _bars({self._label(name): lines for name, lines in unfinished.items()})
            self._live.update(Group(self._view(), *bars), refresh=self._is_read())
        elif now_s - self._printed_s > PLAIN_PERIOD_S:
            self._printed_s = now_s
            self._print_status()
            for name, lines in unfinished.items():
                self.print_lines(name, lines)
            self._unfinished = unfinished

    def _print_status(self) -> None:
        self._print(self._line())

    def _poll(self) -> None:
        for name, path in paths(self._folder).items():
            follower = self._followers.setdefault(name, LogFollower(path))
            news: list[tuple[str, str]] = []
            choices: list[str] = []
            for event in _new_events(follower):
                self._totals.add(name, event)
                if isinstance(event, RELEVANT.get(name, ())):
                    self._status_events[name] = event
                if isinstance(event, ev.Resume):  # An earlier command has shown what came before.
                    news = []
                    choices = []
                elif name == "server-0":
                    news += self._announcements(event)
                elif isinstance(event, ev.Arrangement) and event.is_joined and not event.measured_s:
                    choices += filter(None, [event.text, *event.idle])
            for text, style in news:
                self._print(text, style)
            for text in choices:  # The leader prints the same lines, and its output may be shown here too.
                self._print_diagnostic(PREFIX + CONTROL.sub("", text))
        before = self._status
        self._status = logged_status(*self._status_events.values())
        # A pause and its end get lines that outlast the live table. `restart` has already announced a restart.
        concerns_pause = self._status != before and "paused" in (before.state, self._status.state)
        if concerns_pause and self._status.state != "restarting":
            self._print(f"{PREFIX}{self._status}", "yellow" if self._status.state == "paused" else "green")

    def _announcements(self, event: ev.TypedEvent) -> Iterator[tuple[str, str]]:
        """Yield the text and the style of what the display says about an event of the coordinator."""
        match event:
            case ev.Notice():
                yield PREFIX + event.text, "yellow"
            case ev.Leave() if event.reason != "finished":
                yield f"{PREFIX}worker {event.worker} has left: {event.reason}", "yellow"
            case ev.Join() if event.incarnation or self._totals.versions:
                yield f"worker {event.worker} has joined{' again' if event.incarnation else ''}", "green"

    @property
    def _updates(self) -> int:
        return self._totals.earlier_updates + sum(self._totals.versions.values())

    def _headline(self, separator: str) -> str:
        updates = self._count.format(self._updates)
        return f"{CONTROL.sub('', str(self._status))}; {time.monotonic() - self._began_s:.0f} s{separator} {updates}"

    def _progress(self) -> str:
        workers = numbered(self._totals.processes, "worker").values()
        is_advancing = self._status.state in ("starting", "training")
        training = [each.clock for each in workers if is_advancing and not each.has_left]
        found = estimate_run(training, [each.clock for each in workers])
        return "" if found is None else f"; {found}"

    def _view(self) -> RenderableType:
        title = self._headline(",") + self._progress()
        shown = table(title, "worker", "epoch", "step", "loss", "examples/s", "activity")
        shown.min_width = min(len(title), self._console.width)  # The title would wrap at the table's width.
        shown.columns[5].justify = "left"
        for rank, worker in numbered(self._totals.processes, "worker").items():
            epoch, steps = (step.epoch + 1, step.step + 1) if (step := worker.last_step) else (0, 0)
            loss = "-" if worker.loss is None else f"{worker.loss:.4f}"
            since_s = time.time() - worker.since_s
            doing = self._activity(worker) + (f" {since_s:.0f} s" if since_s >= 2 else "")
            shown.add_row(str(rank), str(epoch), str(steps), loss, in_rate(self._rate(worker)), doing)
        return shown

    def _line(self) -> str:
        workers = numbered(self._totals.processes, "worker")
        present = [worker for worker in workers.values() if not worker.has_left]
        losses = [worker.loss for worker in present or workers.values() if worker.loss is not None]
        loss = f", loss {sum(losses) / len(losses):.4f}" if losses else ""
        rate = in_rate(sum(map(self._rate, workers.values())))
        doing = ", ".join(f"#{rank} {self._activity(worker)}" for rank, worker in workers.items())
        return f"{self._headline(':')}, {rate} examples/s{loss}{self._progress()}; workers: {doing or 'none yet'}"

    def _activity(self, worker: ProcessTotals) -> str:
        if self._status.state == "paused" and not worker.has_left:
            return "paused"
        return "waiting for data" if worker.doing == "data" else worker.doing

    def _rate(self, worker: ProcessTotals) -> float:
        if worker.last_step is None or worker.has_left or self._status.state == "paused":
            return 0.0
        return worker.throughput.recent(worker.throughput.seconds + time.time() - worker.last_step.t)


def _new_events(follower: LogFollower) -> Iterator[ev.TypedEvent]:
    """Yield the events that exist now, so that a fast writer cannot keep the launcher here."""
    with contextlib.suppress(OSError):  # A network file system may be briefly unavailable.
        size = follower.path.stat().st_size
        while follower.offset < size and (events := follower.events()) is not None:
            yield from events


def _prefix(name: str) -> str:
    return f"{name} " if name else ""


def _prefixed(name: str, text: str) -> Text:
    """Prefix a line with its process's name. Colours are kept, and other control sequences are removed."""
    kept = CONTROL.sub(lambda found: found[0] if COLOUR.fullmatch(found[0]) else "", text)
    shown = Text.from_ansi(kept) if "\x1b" in kept else Text(kept)
    return Text.assemble((_prefix(name), STYLES[sum(name.encode()) % len(STYLES)]), shown)


def _bars(unfinished: Mapping[str, Sequence[str]]) -> Iterator[Text]:
    """Yield one screen line for each progress bar."""
    for name, lines in unfinished.items():
        for i, line in enumerate(lines):
            bar = _prefixed(name if not i else " " * len(name), line)
            bar.no_wrap = True
            bar.overflow = "ellipsis"
            yield bar


class NotebookLive:
    """A replacement for `rich.live.Live`, which would require ipywidgets."""

    def __init__(self) -> None:
        self._output: Any = None

    def start(self) -> None:
        from IPython.display import display

        self._output = display({"text/plain": "starting"}, raw=True, display_id=True)

    def update(self, view: RenderableType, *, refresh: bool = True) -> None:
        console = Console(file=io.StringIO(), record=True, width=120, force_jupyter=False, color_system="truecolor")
        console.print(view)
        html = console.export_html(inline_styles=True, code_format=NOTEBOOK_PAGE, clear=False)
        self._output.update({"text/html": html, "text/plain": console.export_text()}, raw=True)

    def stop(self) -> None:
        """Leave the last view as it is."""
