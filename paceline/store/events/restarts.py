"""Tell the processes of a restarted run why it has started again."""

import contextlib
from pathlib import Path

import msgspec

from paceline.errors import SaveError, WayTooLarge
from paceline.protocol.membership.elastic import Handover
from paceline.store.events import event_types as ev
from paceline.store.events.reader import replay
from paceline.utils.atomic_files import write_file

HANDOVER = "machines.json"
"""Exists while a launcher runs a range of `machines`. A restart rolls server 0's log back, so that cannot hold it."""


def memory_restarts(folder: Path) -> int:
    """Return how often the current launcher has restarted the run because its first step ran out of memory."""
    return sum(each.type == WayTooLarge.__name__ for each in _restarts(folder))


def has_restarted(folder: Path) -> bool:
    """Return whether the current launcher has restarted the run by itself, so that no user has asked for a resume."""
    return bool(_restarts(folder))


def _restarts(folder: Path) -> list[ev.Again]:
    path = folder / "events" / "launcher.jsonl"
    # A launcher begins by logging its job. One that was killed has logged no end.
    since_s = max((each.t for kind in (ev.Job, ev.End) for each in replay(path, kind)), default=0.0)
    return [each for each in replay(path, ev.Again) if each.t > since_s]


def read_handover(folder: Path) -> Handover:
    """Return what the previous server 0 has left about the machines. It is empty at a launcher's first start."""
    try:
        return msgspec.json.decode((folder / HANDOVER).read_bytes(), type=Handover)
    except OSError, msgspec.DecodeError:
        return Handover()


def write_handover(folder: Path, handover: Handover) -> bool:
    """Store a handover, and return whether the disk has allowed that."""
    try:
        write_file(folder / HANDOVER, msgspec.json.encode(handover), False)
    except OSError, SaveError:
        return False
    return True


def forget_handover(folder: Path) -> None:
    with contextlib.suppress(OSError):
        (folder / HANDOVER).unlink()
