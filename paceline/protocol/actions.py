"""The side effects that the coordinator asks its driver to perform."""

from collections.abc import Iterable, Mapping
from typing import Any

from paceline.protocol import messages as m
from paceline.protocol.manifest import Manifest
from paceline.protocol.membership.leases import Member
from paceline.utils.records import Record

LEFT_ON_REQUEST = "it was stopped on its machine"
"""The reason in the `leave` event of a worker whose user ended it, which is no failure."""

LEFT_WITH_CHECKPOINT = "it got SIGTERM or SIGHUP, and the run saved a checkpoint"
"""The reason in the `leave` event of a suspended worker, which is no failure either."""


class SendTo(Record):
    """Send `message` to `member`."""

    member: Member
    message: m.Message


class LogEvent(Record):
    """Append an event to the run's event log."""

    kind: str
    fields: dict[str, Any]


class CommitCheckpoint(Record):
    """Write the manifest of a checkpoint whose files are complete, and report `ManifestWritten`."""

    manifest: Manifest
    needs_fsync: bool


class DiscardCheckpoint(Record):
    """Delete the files of a checkpoint that has failed or is superseded, and show the `warning`, if any."""

    number: int
    warning: str


class CompleteCheckpoint(Record):
    """Verify and commit a pending checkpoint whose stage files have arrived, and report `CheckpointCompleted`."""

    number: int


class SetAsideCheckpoint(Record):
    """Move a pending checkpoint out of a resume's way, because it needs a disk that is gone."""

    number: int


class RequestStage(Record):
    """Send `request` to the machine of this rank. If it asks for a file, report `StageReceived` in the end."""

    rank: int
    request: m.CopyStage


class OfferCheckpoint(Record):
    """Answer a mirror's request with checkpoint `number`, or with none if that is -1."""

    mirror: int
    number: int


class SetTimer(Record):
    """Deliver `message` to the coordinator, as if from server 0, after `after_s` seconds."""

    after_s: float
    message: m.Message


class EndRun(Record):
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
