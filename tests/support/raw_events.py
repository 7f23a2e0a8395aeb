"""Read event logs as plain dicts, so that tests and benchmarks see every field under its stored key."""

import contextlib
import re
from collections.abc import Iterable, Iterator
from pathlib import Path

import msgspec

from paceline.store.events.event_log import Event, paths

_decode = msgspec.json.Decoder(Event).decode


def stream(path: Path, *kinds: str) -> Iterator[Event]:
    """Yield a file's events, or only those of `kinds`. Missing files and partial lines are ignored. Timestamps are
    shifted to exclude the downtime before each resume."""
    wanted = re.compile(f'"kind": ?"(?:{"|".join(("resume", *kinds))})"'.encode()).search if kinds else None
    paused_s = 0.0
    with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
        for event in _parse(line for line in file if wanted is None or wanted(line)):
            if event["kind"] == "resume":
                paused_s += event["pause_s"]
            event["t"] -= paused_s
            if event["kind"] != "resume" or not kinds or "resume" in kinds:
                yield event


def read(path: Path) -> list[Event]:
    return list(stream(path))


def read_all(folder: Path) -> dict[str, list[Event]]:
    """The events of every process of a run, by process name."""
    return {name: read(path) for name, path in paths(folder).items()}


def _parse(lines: Iterable[bytes]) -> Iterator[Event]:
    """Decode lines, and skip those that are not events."""
    for line in lines:
        try:
            event = _decode(line)
        except msgspec.DecodeError:
            continue
        if "t" in event and "kind" in event:
            yield event
