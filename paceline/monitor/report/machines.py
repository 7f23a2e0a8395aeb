"""Describe a run whose machines form the only worker: its closing lines, and the reasons for the machines' choice."""

from collections import deque
from collections.abc import Iterable
from pathlib import Path
from statistics import median

from paceline.monitor.report.summary_tables import in_seconds, times
from paceline.store.checkpoints import checkpoint_folder
from paceline.store.events import event_types as ev
from paceline.store.events.reader import replay
from paceline.store.events.summary import Summary
from paceline.store.events.time_left import rounded_duration
from paceline.utils.phrases import plural

LEADER_LOG = "events/worker-0.jsonl"

MAX_STEPS = 10_000
"""The step time is the median of at most this many last steps."""

SAME_WORK = 1.25
"""Steps that differ by a larger factor from the compared ones may have done other work, such as on longer rows."""


def closing_lines(folder: Path, summary: Summary) -> list[str]:
    """Return what was trained, how fast that was, and where the model is."""
    duration = in_seconds(summary.seconds) if summary.seconds < 120 else rounded_duration(summary.seconds)
    totals = f"Trained {plural(summary.updates, 'step')} in {duration}."
    for row in summary.workers:
        totals += "" if row.loss is None else f" The last loss was {row.loss:.4g}."
        totals += f" The loss was NaN or infinite {times(row.not_finite)}." if row.not_finite else ""
    lines = [totals, *speed_line(replay(folder / LEADER_LOG, ev.Arrangement, ev.Step, ev.Resume)).splitlines()]
    for latest in deque(replay(folder / LEADER_LOG, ev.RepeatedWork), maxlen=1):
        lines += latest.lines
    if summary.has_ended_early:
        hint = f" Continue with --resume {folder}" if checkpoint_folder.any_saved(folder) else ""
        lines.append(f"Ctrl-C has ended this run early, so its model is partly trained.{hint}")
    weights = folder / "model.safetensors"
    lines.append(f"The model is in {weights}" if weights.exists() else f"No model was saved in {folder}")
    return [line for line in lines if line]


def speed_line(events: Iterable[ev.TypedEvent]) -> str:
    """Compare the steps since the last choice with one machine's, as far as the leader's events allow that.

    A second line names the largest loss of time, if the machines have measured it.
    """
    steps_s = deque[float](maxlen=MAX_STEPS)
    last = ev.Arrangement(0.0)
    for event in events:
        if isinstance(event, ev.Step):
            steps_s.append(event.seconds)
            continue
        if isinstance(event, ev.Arrangement) and event.choosing_s and not event.text:
            continue  # The way has only got other shares.
        last = event if isinstance(event, ev.Arrangement) else ev.Arrangement(0.0)
        if not last.measured_s:
            steps_s.clear()
    if not (step_s := median(steps_s or [0.0])):
        return ""
    lines = [_comparison(step_s, last)]
    if last.alone_s and last.alone_s > last.measured_s and last.shares_device:
        lines.append("The real gain may be smaller, because machines on one CPU or GPU slow each other's passes.")
    if last.bottleneck:
        lines.append(last.bottleneck)
    return "\n".join(lines)


def _comparison(step_s: float, last: ev.Arrangement) -> str:
    took = f"A step took {in_seconds(step_s)}"
    if last.computing == 1:  # Several machines may have shared earlier steps, as before a loss.
        return f"{took} at the end. One machine then trained alone, so a plain process there would be at least as fast."
    if last.alone_s is None:
        return f"{took}. The model is predicted to fit on none of these machines alone."
    if not last.alone_s:
        return f"{took}. It was not compared with one machine, because no comparable whole pass was timed."
    if not 1 / SAME_WORK <= last.measured_s / step_s <= SAME_WORK:
        step_s = last.measured_s
        took = f"{took}. Around step {last.step:,} it took {in_seconds(last.measured_s)}"
    alone = f"the fastest single machine ({in_seconds(last.alone_s)}, estimated from its timed passes)"
    return f"{took}, {_compared(step_s, last.alone_s)} {alone}."


def _compared(step_s: float, alone_s: float) -> str:
    if (factor := round(max(step_s, alone_s) / min(step_s, alone_s), 1)) == 1:
        return "about as fast as"
    return f"about {factor} times {'as fast as' if step_s < alone_s else 'slower than'}"


def choice_lines(events: Iterable[ev.Arrangement]) -> list[str]:
    """Return the last table of candidates, the current way, and the flags that repeat it."""
    candidates: list[str] = []
    chosen: list[str] = []
    for event in events:
        if event.measured_s:
            candidates = event.candidates or candidates
            chosen.append(event.text)
        else:
            candidates = event.candidates or candidates
            chosen = [f"chosen: {event.way} ({event.flags})", *event.idle]
    return [line for line in (*candidates, *chosen) if line]
