"""Describe a run whose machines form the only worker: its closing lines, and the reasons for the machines' choice."""

from collections import deque
from collections.abc import Iterable
from pathlib import Path
from statistics import median

from msgspec.structs import replace

from paceline.monitor.report.summary_tables import in_seconds, times
from paceline.store.checkpoints import checkpoint_folder
from paceline.store.events import event_types as ev
from paceline.store.events.reader import replay
from paceline.store.events.summary import Summary
from paceline.store.events.time_left import rounded_duration
from paceline.utils.phrases import plural

LEADER_LOG = "events/worker-0.jsonl"

MAX_STEPS = 10_000
"""The step time is the median of the later half of at most this many last steps."""

WARM_UP_STEPS = 2
"""A way's first steps include its choice and its audits, and allocate memory."""

SAME_PACE = 1.1
"""Steps that differ by a larger factor do not stand for each other."""

STEADY_STEPS = 5
"""So many last steps with another pace show a lasting change. A third of a short run's later half suffices."""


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
    """Compare the latest steady steps with one machine's, as far as the leader's events allow that.

    A second line names the largest loss of time, if the machines have measured it.
    """
    steps_s = deque[float](maxlen=MAX_STEPS)
    last = ev.Arrangement(0.0)
    optimizer_index = 0
    for event in events:
        if isinstance(event, ev.Step):
            is_same_step = steps_s and event.optimizer_index > optimizer_index  # Each optimizer logs its part.
            steps_s.append(event.seconds + (steps_s.pop() if is_same_step else 0.0))
            optimizer_index = event.optimizer_index
            continue
        if isinstance(event, ev.Arrangement) and event.choosing_s and not event.text:
            continue  # The way has only got other shares.
        last = event if isinstance(event, ev.Arrangement) else ev.Arrangement(0.0)
        if not last.measured_s:
            steps_s.clear()
    later_s = list(steps_s)[max(WARM_UP_STEPS, len(steps_s) // 2) :]
    if not any(later_s):
        return ""
    step_s = _steady_s(later_s)
    if not step_s / SAME_PACE <= last.measured_s <= step_s * SAME_PACE:  # The machines have compared other steps.
        last = replace(last, alone_s=last.alone_s and 0.0, bottleneck="")
    return "\n".join(filter(None, [_comparison(step_s, last), last.bottleneck]))


def _steady_s(steps_s: list[float]) -> float:
    """Return the median of these steps, or of the last ones if all of those are slower or all are faster."""
    usual_s = median(steps_s)
    count = min(STEADY_STEPS, max(2, len(steps_s) // 3))
    latest_s = steps_s[-count - 1 : -1] or steps_s  # The last step may have fewer batches.
    has_changed = min(latest_s) > usual_s * SAME_PACE or max(latest_s) < usual_s / SAME_PACE
    return median(latest_s) if has_changed else usual_s


def _comparison(step_s: float, last: ev.Arrangement) -> str:
    took = f"A step took {in_seconds(step_s)}"
    if last.computing == 1:  # Several machines may have shared earlier steps, as before a loss.
        return f"{took} at the end. One machine then trained alone, so a plain process there would be at least as fast."
    if last.alone_s is None:
        return f"{took}. The model is predicted to fit on none of these machines alone."
    if not last.alone_s:
        return f"{took}. It was not compared with one machine, because no comparable pass was timed undisturbed."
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
        candidates = event.candidates or candidates
        if event.measured_s:
            chosen.append(event.text)
        else:
            chosen = [f"chosen: {event.way} ({event.flags})", *event.idle]
    return [line for line in (*candidates, *chosen) if line]
