"""Tell the processes of a restarted run why it has started again."""

from __future__ import annotations

from pathlib import Path

from paceline.artifacts.events import event_types as ev
from paceline.artifacts.events.reader import last, replay
from paceline.errors import WayTooLarge


def memory_restarts(folder: Path) -> int:
    """Return how often the current launcher has restarted the run because its first step ran out of memory."""
    earlier = last(path := folder / "events" / "launcher.jsonl", ev.End)
    return sum(
        each.type == WayTooLarge.__name__ for each in replay(path, ev.Again) if not earlier or each.t > earlier.t
    )
