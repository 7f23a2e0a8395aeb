"""Messages of `preset = "auto"` and `codec = "auto"`: the link probe, workers' timings, and the choices."""

from msgspec import field

from paceline.protocol.messages.base import Message
from paceline.utils.records import Record


class Probe(Message, tag="Probe"):
    """Bytes that a server sends straight back, so that a worker can time its link."""

    data: bytes


class LinkSpeed(Record):
    """A worker's link to the servers. `bytes_per_s` is the harmonic mean of both directions."""

    bytes_per_s: float
    round_trip_s: float


class ExchangeTiming(Record):
    """One exchange of model deltas, whether or not the worker computed meanwhile.

    Attributes:
        codec: Its compression.
        total_s: The time from its start until the new weights had arrived, including any wait for other workers.
        send_s: The first part of that time, in which the worker computed and encoded its delta.
        download_s: The last part of that time, from the coordinator's release.
    """

    codec: str
    total_s: float
    send_s: float
    download_s: float


class Timing(Message, tag="Timing"):
    """How a worker spent its last `steps` steps: computing, and blocked on an exchange.

    Attributes:
        run_steps: The length of the run, or 0 if the script has not declared it.
        examples: The examples of those steps.
        max_examples: The examples of one step that should fit in the worker's memory. 0 forbids another batch size.
        exchange: With local steps, the last finished exchange.
        is_first: Whether this is the worker's first step, which includes start-up and compilation.
        on_cpu: Whether the worker computes without an accelerator.
        can_switch: Whether the worker's backend can change to local steps.
    """

    steps: int
    compute_s: float
    blocked_s: float
    run_steps: int = 0
    examples: float = 0.0
    max_examples: float = 0.0
    exchange: ExchangeTiming | None = None
    is_first: bool = False
    on_cpu: bool = True
    can_switch: bool = True


class SyncPlan(Message, tag="SyncPlan"):
    """How workers synchronise: by averaging gradients, or with local steps.

    Attributes:
        every: The steps between two exchanges.
        codec: The compression of model deltas.
        since: The update at which local steps began.
        is_final: Whether the next plan is certain not to start local steps, so that gradients may leave early.
        stays_local: Whether workers exchange model deltas even if `every` is 1, because they hold the optimizer state.
        intervals: Replaces `every` for faster workers, by rank.
    """

    every: int = 1
    codec: str = "none"
    since: int = 0
    is_final: bool = False
    stays_local: bool = False
    intervals: dict[int, int] = field(default_factory=dict)

    @property
    def is_local(self) -> bool:
        return self.every > 1 or self.stays_local

    @property
    def may_switch_next(self) -> bool:
        """Whether the next plan may start local steps."""
        return not self.is_final


class UseCodec(Message, tag="UseCodec"):
    """A worker asks a shard to compress the returned weights with this codec from now on. `hashes` identify the weights
    that it holds, by chunk, so that the shard need not send them whole first."""

    codec: str
    hashes: dict[int, str]
