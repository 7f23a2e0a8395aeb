"""Messages of `preset = "auto"`: the link probe, workers' timings, and the coordinator's choice."""

from __future__ import annotations

from msgspec import Struct

from paceline.protocol.messages.base import Message


class Probe(Message, frozen=True, tag="Probe"):
    """Bytes that a server sends straight back, so that a worker can time its link."""

    data: bytes


class LinkSpeed(Struct, frozen=True):
    """A worker's link to the servers. `bytes_per_s` is the harmonic mean of both directions."""

    bytes_per_s: float
    round_trip_s: float


class Timing(Message, frozen=True, tag="Timing"):
    """How a worker spent its last `steps` steps: computing, and blocked on an exchange. `run_steps` is the length of
    the run, or 0 if the script has not declared it."""

    steps: int
    compute_s: float
    blocked_s: float
    run_steps: int = 0


class SyncPlan(Message, frozen=True, tag="SyncPlan"):
    """How workers synchronise. With `every = 1` they average gradients. Otherwise they take local steps, starting at
    update number `since`, and compress model deltas with `codec`. After a plan that `is_final`, measuring ends."""

    every: int = 1
    codec: str = "none"
    since: int = 0
    is_final: bool = False

    @property
    def is_local(self) -> bool:
        return self.every > 1


class UseCodec(Message, frozen=True, tag="UseCodec"):
    """A worker tells a shard that it compresses in both directions from now on. `hashes` identify the weights that it
    holds, by chunk, so that the shard need not send them whole first."""

    codec: str
    hashes: dict[int, str]
