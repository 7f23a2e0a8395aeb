"""Show a live table of the workers below the processes' output."""

from __future__ import annotations

import re
import time
from collections import defaultdict, deque
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from rich.console import Console, Group
from rich.live import Live
from rich.table import Table
from rich.text import Text

from paceline.artifacts.events.best_effort_file import LOST, UNRECORDED
from paceline.artifacts.events.event_log import Event, Tail
from paceline.artifacts.live.notebook import NotebookLive
from paceline.artifacts.report.summary import KINDS
from paceline.artifacts.report.summary_tables import table
from paceline.log import PREFIX, notice

STYLES = ("cyan", "magenta", "green", "yellow", "blue", "bright_red", "bright_cyan", "bright_magenta")
CONTROL = re.compile(
    r"(?:\x1b\[|\x9b)[0-?]*[ -/]*[@-~]"  # colours and cursor moves
    r"|(?:\x1b[\]PX^_]|[\x90\x98\x9d-\x9f])[^\x07\x1b\x9c]*(?:\x07|\x1b\\|\x9c)"  # titles, links and other strings
    r"|[\x00-\x08\x0a-\x1f\x7f-\x9f\u2028\u2029\u202a-\u202e\u2066-\u2069]"  # other controls, also of direction
)
COLOUR = re.compile(r"\x1b\[[\d;]*m")
RATE_WINDOW_S = 5.0
"""Throughput is averaged over this window, or over the last step if that took longer."""
PLAIN_PERIOD_S = 5.0


class Progress:
    """The display, as a context manager. Call `update()` regularly. Without a terminal, it prints status lines."""

    def __init__(self, folder: Path, console: Console) -> None:
        self._console = console
        self._tail = Tail(folder)
        self._workers: dict[int, dict[str, Any]] = {}
        self._recent: dict[int, deque[tuple[float, float, float, int]]] = {}
        self._versions: dict[int, int] = {}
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
            self._live.update(self._table(), refresh=True)  # a notebook keeps it
            self._live.stop()

    def print_line(self, name: str, text: str) -> None:
        """Show a line of a process's output under its name. Identical paceline diagnostics are shown only once."""
        if text.startswith(PREFIX):
            if text.startswith((LOST, UNRECORDED)):
                self._count = "at least {} updates"
            return None if text.startswith(UNRECORDED) else notice(text)
        if self._live is not None:
            self._console.print(_prefixed(name, text), soft_wrap=True)
        elif not self._console.quiet and text not in self._unfinished.get(name, ()):  # not printed yet
            print(f"{name} {CONTROL.sub('', text)}", file=self._console.file)  # much faster than rich
        return None

    def restart(self, text: str) -> None:
        """Reset the display after a rollback, and show `text`."""
        self._tail.skip()
        self._workers.clear()
        self._recent.clear()
        self._print(text, "yellow")

    def _print(self, text: str, style: str = "") -> None:
        self._console.print(Text(CONTROL.sub("", text), style), soft_wrap=True)

    def update(self, unfinished: Mapping[str, Sequence[str]] | None = None) -> None:
        """Refresh at most four times a second. `unfinished` holds each process's progress bars and partial lines."""
        now_s = time.monotonic()
        if self._console.quiet or now_s - self._polled_s < 0.25:
            return
        self._polled_s = now_s
        self._poll()
        unfinished = unfinished or {}
        if self._live is not None:
            self._live.update(Group(self._table(), *_bars(unfinished)), refresh=True)
        elif now_s - self._printed_s > PLAIN_PERIOD_S:
            self._printed_s = now_s
            self._print(self._line())
            for name, lines in unfinished.items():
                for line in lines:
                    self.print_line(name, line)
            self._unfinished = unfinished

    def _poll(self) -> None:
        for name, event in self._tail.poll():
            self._on_event(name, event)

    def _on_event(self, name: str, event: Event) -> None:
        kind = event["kind"]
        if name.startswith("worker-"):
            rank = int(name[7:])
            row = self._workers.setdefault(
                rank, {"step": 0, "epoch": 0, "loss": None, "doing": "starting", "since": event["t"]}
            )
            if kind == "now":
                if row["doing"] != (doing := "waiting for data" if event["doing"] == "data" else event["doing"]):
                    row.update(doing=doing, since=event["t"])
            elif kind == "step":
                row.update(step=event["step"] + 1, epoch=event["epoch"], since=event["t"])
                began_s = event["t"] - sum(event[key] for key in KINDS.values())
                used = 0.0 if event["discarded"] else event["weight"]
                self._recent.setdefault(rank, deque(maxlen=10_000)).append(
                    (began_s, event["t"], used, event.get("part", 0))
                )
            elif kind == "log" and "loss" in event["values"]:
                row["loss"] = event["values"]["loss"]
            elif kind in ("end", "error"):
                row.update(doing="finished" if kind == "end" else "failed", since=event["t"])
        elif kind == "update":
            self._versions[event.get("part", 0)] = event["version"]
        elif kind == "notice":
            self._print(event["text"], "yellow")
        elif kind == "leave" and event["reason"] != "finished":
            self._workers.setdefault(event["worker"], {"step": 0, "epoch": 0, "loss": None})
            self._workers[event["worker"]].update(doing="lost", since=event["t"])
            self._print(f"worker {event['worker']} has left: {event['reason']}", "yellow")
        elif kind == "join" and (event["incarnation"] or self._versions):
            self._print(f"worker {event['worker']} has joined{' again' if event['incarnation'] else ''}", "green")

    def _rate(self, rank: int) -> float:
        """Return examples per second. The time since the last step counts only once it is unusually long."""
        recent = self._recent.get(rank)
        if not recent or self._workers[rank]["doing"] in ("finished", "failed", "lost"):
            return 0.0
        now_s = time.time()
        while len(recent) > 1 and now_s - recent[0][1] > RATE_WINDOW_S:
            recent.popleft()
        last_s = recent[-1][1] - recent[-1][0]
        until_s = now_s if now_s - recent[-1][1] > max(RATE_WINDOW_S, 2 * last_s) else recent[-1][1]
        used = defaultdict[int, float](float)  # by optimizer group, so that examples count once
        for *_, weight, part in recent:
            used[part] += weight
        return max(used.values()) / max(until_s - recent[0][0], 1e-3)

    def _table(self) -> Table:
        elapsed_s = time.monotonic() - self._began_s
        title = f"{elapsed_s:.0f} s, {self._count.format(sum(self._versions.values()))}"
        shown = table(title, "worker", "epoch", "step", "loss", "examples/s", "activity")
        shown.columns[5].justify = "left"
        for rank, row in sorted(self._workers.items()):
            loss = "-" if row["loss"] is None else f"{row['loss']:.4f}"
            since_s = max(0.0, time.time() - row["since"])
            doing = f"{row['doing']} {since_s:.0f} s" if since_s >= 2 else row["doing"]
            shown.add_row(str(rank), str(row["epoch"]), str(row["step"]), loss, f"{self._rate(rank):.0f}", doing)
        return shown

    def _line(self) -> str:
        losses = [row["loss"] for row in self._workers.values() if row["loss"] is not None]
        loss = f", loss {sum(losses) / len(losses):.4f}" if losses else ""
        rate = sum(self._rate(rank) for rank in self._workers)
        doing = ", ".join(f"{rank} {row['doing']}" for rank, row in sorted(self._workers.items()))
        elapsed_s = time.monotonic() - self._began_s
        return (
            f"{elapsed_s:.0f} s: {self._count.format(sum(self._versions.values()))}, {rate:.0f} examples/s{loss}; "
            f"workers: {doing or 'none yet'}"
        )


def _prefixed(name: str, text: str) -> Text:
    """Prefix a line with its process's name. Colours are kept, and other control sequences are removed."""
    kept = CONTROL.sub(lambda found: found[0] if COLOUR.fullmatch(found[0]) else "", text)
    shown = Text.from_ansi(kept) if "\x1b" in kept else Text(kept)
    return Text.assemble((f"{name} ", STYLES[sum(name.encode()) % len(STYLES)]), shown)


def _bars(unfinished: Mapping[str, Sequence[str]]) -> Iterator[Text]:
    """Yield one screen line for each progress bar."""
    for name, lines in unfinished.items():
        for i, line in enumerate(lines):
            bar = _prefixed(name if not i else " " * len(name), line)
            bar.no_wrap, bar.overflow = True, "ellipsis"
            yield bar
