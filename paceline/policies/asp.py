"""Asynchronous parallel: workers never wait for each other."""

from dataclasses import dataclass
from typing import ClassVar, Literal, get_args

from paceline.errors import JobError, nearest
from paceline.policies.core import Action, Policy, State, merge, register, release

Staleness = Literal["none", "inverse", "compensate"]


@register
@dataclass(frozen=True)
class ASP(Policy):
    """Asynchronous training: each gradient is applied as soon as it arrives.

    Args:
        staleness: How to correct a gradient that is tau updates old. "none" applies it unchanged. "inverse" divides the
            learning rate by max(1, tau) (Zhang et al., "Staleness-aware Async-SGD", 2016, arXiv 1511.05950).
            "compensate" applies g + lam * g * g * (w_now - w_read), for which the servers keep a copy of the weights
            that each worker read (DC-ASGD: Zheng et al., 2017, arXiv 1609.08326).
        lam: The strength of "compensate".

    Raises:
        JobError: If `staleness` is unknown or `lam` is negative.
    """

    staleness: Staleness = "none"
    lam: float = 0.04
    kind: ClassVar[str] = "asp"

    def __post_init__(self) -> None:
        rules = list(get_args(Staleness))
        if self.staleness not in rules:
            raise JobError(f"asp staleness = {self.staleness!r}", nearest(str(self.staleness), rules))
        if not self.lam >= 0:
            raise JobError(f"asp lam = {self.lam}", "lam must be 0 (no compensation) or more")

    @property
    def needs_read(self) -> bool:
        return self.staleness == "compensate" and self.lam > 0

    def settle(self, state: State) -> list[Action]:
        if not state.pending:
            return []
        (contribution,) = state.pending.values()
        tau = state.version - contribution.version
        lr_scale = 1 / max(1, tau) if self.staleness == "inverse" else 1.0
        lam = self.lam if self.needs_read else 0.0
        return merge(state, lr_scale, lam) + release(state, {contribution.worker})
