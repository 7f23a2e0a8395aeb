"""Tell the processes of a restarted run why it has started again."""

from __future__ import annotations

import contextlib
from pathlib import Path

import msgspec

from paceline.artifacts.events import event_types as ev
from paceline.artifacts.events.reader import last, replay
from paceline.atomic_files import atomic_write
from paceline.errors import SaveError, WayTooLarge
from paceline.protocol.membership.elastic import Handover

HANDOVER = "machines.json"
"""Exists while a launcher runs a range of `machines`. A restart rolls server 0's log back, so that cannot hold it."""


def memory_restarts(folder: Path) -> int:
    """Return how often the current launcher has restarted the run because its first step ran out of memory."""
    earlier = last(path := folder / "events" / "launcher.jsonl", ev.End)
    return sum(
        each.type == WayTooLarge.__name__ for each in replay(path, ev.Again) if not earlier or each.t > earlier.t
    )


def read_handover(folder: Path) -> Handover:
    """Return what the previous server 0 has left about the machines. It is empty at a launcher's first start."""
    try:
        return msgspec.json.decode((folder / HANDOVER).read_bytes(), type=Handover)
    except (OSError, msgspec.DecodeError):
        return Handover()


def write_handover(folder: Path, handover: Handover) -> bool:
    """Store a handover, and return whether the disk has allowed that."""
    try:
        with atomic_write(folder / HANDOVER, False) as temporary:
            temporary.write_bytes(msgspec.json.encode(handover))
    except (OSError, SaveError):
        return False
    return True


def forget_handover(folder: Path) -> None:
    with contextlib.suppress(OSError):
        (folder / HANDOVER).unlink()
