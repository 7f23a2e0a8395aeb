"""The side effects that the coordinator asks its driver to perform."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from paceline.protocol import messages as m
from paceline.protocol.manifest import Manifest
from paceline.protocol.membership.leases import Member

LEFT_ON_REQUEST = "it was stopped on its machine"
"""The reason in the `leave` event of a worker whose user ended it, which is no failure."""

LEFT_WITH_CHECKPOINT = "it got SIGTERM or SIGHUP, and the run saved a checkpoint"
"""The reason in the `leave` event of a suspended worker, which is no failure either."""


@dataclass(frozen=True, slots=True)
class SendTo:
    """Send `message` to `member`."""

    member: Member
    message: m.Message


@dataclass(frozen=True, slots=True)
class LogEvent:
    """Append an event to the run's event log."""

    kind: str
    fields: dict[str, Any]


@dataclass(frozen=True, slots=True)
class CommitCheckpoint:
    """Write the manifest of a checkpoint whose files are complete, and report `ManifestWritten`."""

    manifest: Manifest
    needs_fsync: bool


@dataclass(frozen=True, slots=True)
class DiscardCheckpoint:
    """Delete the files of a checkpoint that has failed or is superseded, and show the `warning`, if any."""

    number: int
    warning: str


@dataclass(frozen=True, slots=True)
class CompleteCheckpoint:
    """Verify and commit a pending checkpoint whose stage files have arrived, and report `CheckpointCompleted`."""

    number: int


@dataclass(frozen=True, slots=True)
class SetAsideCheckpoint:
    """Move a pending checkpoint out of a resume's way, because it needs a disk that is gone."""

    number: int


@dataclass(frozen=True, slots=True)
class RequestStage:
    """Send `request` to the machine of this rank. If it asks for a file, report `StageReceived` in the end."""

    rank: int
    request: m.CopyStage


@dataclass(frozen=True, slots=True)
class OfferCheckpoint:
    """Answer a mirror's request with checkpoint `number`, or with none if that is -1."""

    mirror: int
    number: int


@dataclass(frozen=True, slots=True)
class SetTimer:
    """Deliver `message` to the coordinator, as if from server 0, after `after_s` seconds."""

    after_s: float
    message: m.Message


@dataclass(frozen=True, slots=True)
class EndRun:
    """End the run. `error` names a class in `paceline.errors`, and is empty on success."""

    error: str = ""
    what: str = ""
    fix: str = ""


FolderAction = CommitCheckpoint | CompleteCheckpoint | DiscardCheckpoint | SetAsideCheckpoint
"""The driver performs these one at a time, in their order."""

Action = SendTo | LogEvent | FolderAction | RequestStage | OfferCheckpoint | SetTimer | EndRun


def send_each(messages: Mapping[int, m.Message]) -> list[Action]:
    """Send each worker its own message, keyed by rank."""
    return [SendTo(("worker", rank), message) for rank, message in messages.items()]


def broadcast(members: Iterable[int], message: m.Message) -> list[Action]:
    """Send the same message to several workers."""
    return send_each(dict.fromkeys(members, message))


def notice(text: str) -> Action:
    """Log a message that the launcher shows to the user."""
    return LogEvent("notice", {"text": text})
