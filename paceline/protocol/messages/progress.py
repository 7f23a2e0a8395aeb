"""Worker state on its way to a restarted or late worker. The coordinator stores and forwards it without decoding it."""

from paceline.protocol.messages.base import Message


class Progress(Message, tag="Progress"):
    """A worker's state after `read` batches of `epoch`, by component. Empty bytes repeat its previous report.

    The `omitted` components are too large to send at every step, or cannot be serialized. The coordinator sets
    `behind`, the number of the worker's later batches that are already part of the weights.
    """

    epoch: int
    read: int
    components: dict[str, bytes]
    omitted: tuple[str, ...] = ()
    behind: int = 0


class FetchProgress(Message, tag="FetchProgress"):
    """Request `RunProgress`. The worker counts as entering the run until it sends its own `Progress`."""


class RunProgress(Message, tag="RunProgress"):
    """The furthest report, the dispatcher's `epoch`, and whether other workers are training and will report again."""

    report: Progress | None
    epoch: int
    has_peers: bool
    is_own: bool = False
    """The report is the last one of this rank, which loads its own data. No newer one will follow."""


class SendLargeState(Message, tag="SendLargeState"):
    """Send the omitted components for the worker with this rank and incarnation."""

    to: tuple[int, int]


class LargeState(Message, tag="LargeState"):
    """One chunk of the reply to `SendLargeState`, from byte `start` of `size`."""

    to: tuple[int, int]
    start: int
    size: int
    data: bytes
