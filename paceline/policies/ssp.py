"""Stale synchronous parallel: fast workers may run ahead, but not far."""

from dataclasses import dataclass
from typing import ClassVar

from paceline.errors import JobError
from paceline.policies.core import Action, Policy, State, merge, register, release, slowest


@register
@dataclass(frozen=True)
class SSP(Policy):
    """Bounded staleness: a worker may run at most `slack` steps ahead of the slowest active worker.

    Pending gradients are merged into one update whenever a worker is released, so step c sees every update up to step
    c - slack - 1. Ho et al., "More Effective Distributed ML via a Stale Synchronous Parallel Parameter Server", 2013.

    Args:
        slack: The largest lead, in steps. 0 is equivalent to BSP.

    Raises:
        JobError: If `slack` is negative.
    """

    slack: int = 3
    kind: ClassVar[str] = "ssp"

    def __post_init__(self) -> None:
        if self.slack < 0:
            raise JobError(f"ssp slack = {self.slack}", "slack must be 0 (the same as bsp) or more steps")

    @property
    def in_step(self) -> bool:
        return self.slack == 0

    def settle(self, state: State) -> list[Action]:
        if not state.waiting:
            return []
        limit = slowest(state) + self.slack
        oldest = next(iter(state.waiting))
        newest = next(reversed(state.waiting))
        if state.clocks[newest] > limit:  # then every waiting worker is at limit + 1
            return []
        if state.clocks[oldest] > limit:  # the slowest has not moved: release only the newest
            return merge(state) + release(state, {newest})
        return merge(state) + release(state, {worker for worker in state.waiting if state.clocks[worker] <= limit})
