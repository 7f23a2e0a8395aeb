"""Bulk synchronous parallel: every step waits for every worker."""

from dataclasses import dataclass
from typing import ClassVar

from paceline.policies.core import Action, Policy, State, merge, register, release


@register
@dataclass(frozen=True)
class BSP(Policy):
    """Synchronous training: each update averages the gradients of all active workers, weighted by examples.

    This is equivalent to one process on the combined batch, and runs at the pace of the slowest worker.
    Valiant, "A bridging model for parallel computation", 1990.

    >>> BSP()
    BSP()
    """

    kind: ClassVar[str] = "bsp"
    assignment: ClassVar[str] = "fixed"

    @property
    def in_step(self) -> bool:
        return True

    def settle(self, state: State) -> list[Action]:
        if not state.pending or len(state.pending) < state.active_count or not state.active <= state.pending.keys():
            return []
        return merge(state) + release(state, set(state.waiting))
