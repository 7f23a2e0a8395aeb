"""The messages with which a joined machine copies the run's checkpoints, on a connection of their own."""

from msgspec import field

from paceline.protocol.findings import Verdict
from paceline.protocol.messages.base import Message


class NextCheckpoint(Message, tag="NextCut"):
    """Ask for a checkpoint after number `has`, which the mirror got from the server process `session`."""

    session: str = ""
    has: int = -1


class CheckpointOffer(Message, tag="CutOffer"):
    """The reply to `NextCheckpoint`. `number` is -1 if there is no newer one yet.

    `files` has the sizes of the checkpoint's files, the event logs and the settings, by their path in the run folder.
    The mirror may request them with `ReadFile`. `verdicts` are those of all checks that have failed in the run.
    """

    run: str
    session: str
    saves: bool
    number: int = field(default=-1, name="cut")
    files: dict[str, int] = {}  # noqa: RUF012
    verdicts: tuple[Verdict, ...] = ()
