"""An adjustable model of how relaxed synchronization trades step time against convergence."""

import math
from collections.abc import Iterator
from dataclasses import dataclass
from statistics import NormalDist
from typing import Literal

from paceline.costs.codecs import BITS
from paceline.errors import JobError

When = Literal["bsp", "quorum", "ssp", "asp"]


@dataclass(frozen=True)
class Pace:
    """How replicas synchronize: the consistency policy `when` (a quorum is 90%; ssp allows `slack` steps), the sync
    interval `every`, gradient compression, and server placement. Colocated servers cost as much as an all-reduce."""

    when: When = "bsp"
    slack: int = 3
    every: int = 1
    codec: str = "none"
    placement: Literal["colocated", "dedicated"] = "colocated"

    def coded_bytes(self, width: int) -> float:
        """Return the compressed size of a gradient element of `width` bytes."""
        return min(float(width), BITS[self.codec] / 8)

    def compresses_sum(self, shard: int) -> bool:
        """Return whether replicas at ZeRO stage `shard` add compressed gradients among themselves, without servers."""
        return self.codec != "none" and shard == 0 and self.when == "bsp" and self.placement == "colocated"

    def quorum(self, replicas: int) -> int:
        """Return the number of replicas that contribute to an update."""
        return max(1, math.floor(0.9 * replicas)) if self.when == "quorum" else replicas

    def wait_s(self, step_s: float, jitter: float, replicas: int, devices: int = 1) -> float:
        """Return the expected wait for stragglers, for normal step times with relative deviation `jitter`.

        A replica's m `devices` synchronize in every step. Between replicas, local steps and slack average the noise
        out. The k-th of n replicas ends at quantile (k/(n + 1))^(1/m) (Blom 1958; Lee et al. 2018, arXiv 1512.02673).
        """
        own = _quantile(0.5, devices)
        if self.when == "asp" or replicas == 1:
            return step_s * jitter * own
        apart = self.every * (1 + self.slack if self.when == "ssp" else 1)
        reached = _quantile(self.quorum(replicas) / (replicas + 1), devices)
        return step_s * jitter * (own + max(0.0, reached - own) / math.sqrt(apart))

    def staleness(self, replicas: int) -> float:
        """Return the mean gradient staleness, in updates."""
        return float(replicas - 1) if self.when == "asp" else self.slack / 2 if self.when == "ssp" else 0.0

    def __str__(self) -> str:
        words = {"quorum": "quorum of 90%", "ssp": f"ssp:{self.slack}"}.get(self.when, self.when)
        words += f", every {self.every} steps" if self.every > 1 else ""
        words += f", {self.codec} gradients" if self.codec != "none" else ""
        return words + (", dedicated servers" if self.placement == "dedicated" else "")


SYNCHRONOUS = Pace()


def _quantile(part: float, devices: int) -> float:
    """Return a quantile of the maximum of `devices` standard normals, clamped at 0."""
    return max(0.0, NormalDist().inv_cdf(part ** (1 / devices)))


@dataclass(frozen=True)
class Quality:
    """A convergence model. Steps to a loss scale as 1 + noise_scale / batch (McCandlish et al. 2018, arXiv 1812.06162).
    The other fields are assumed penalties per update of staleness, per extra local step and per codec."""

    noise_scale: float
    per_stale_update: float = 0.02
    per_local_step: float = 0.002
    codec_loss: tuple[tuple[str, float], ...] = (("fp16", 0.0), ("bf16", 0.0), ("int8", 0.01), ("sign", 0.1))

    def __post_init__(self) -> None:
        for key in ("noise_scale", "per_stale_update", "per_local_step"):
            if not 0 <= getattr(self, key) < math.inf:
                raise JobError(f"{key} = {getattr(self, key)}", "give 0 or more")

    def efficiency(self, pace: Pace, replicas: int) -> float:
        """Return a step's progress relative to an uncompressed synchronous step of the same batch."""
        loss = dict(self.codec_loss).get(pace.codec, 0.0)
        stale = 1 + self.per_stale_update * pace.staleness(replicas)
        return (1 - loss) / stale / (1 + self.per_local_step * (pace.every - 1))

    def steps(self, batch: float) -> float:
        """Return the steps to a loss, relative to an infinite batch."""
        return 1 + self.noise_scale / batch


def paces(quality: Quality, shard: int) -> Iterator[Pace]:
    """Yield the schemes that suit ZeRO stage `shard`. Local SGD needs unsharded state (stage 0). Policies other than
    bsp need servers, which shard the optimizer state (stage 1)."""
    for codec in ("none", *dict(quality.codec_loss)):
        yield Pace(codec=codec)
        if shard == 0:
            yield from (Pace(every=every, codec=codec) for every in (4, 16, 64))
        if shard == 1:
            yield Pace(codec=codec, placement="dedicated")
            for when in ("quorum", "ssp", "asp"):
                for placement in ("colocated", "dedicated"):
                    yield Pace(when, codec=codec, placement=placement)
