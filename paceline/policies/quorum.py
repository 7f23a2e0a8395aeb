"""Quorum: update after the first k workers, without waiting for stragglers."""

from dataclasses import dataclass
from typing import ClassVar, Literal, get_args

from paceline.errors import JobError, nearest
from paceline.policies.core import LATE, Action, Defer, Discard, Policy, State, Wake, merge, register, release

Late = Literal["drop", "inverse", "decay"]


@register
@dataclass(frozen=True)
class Quorum(Policy):
    """Straggler tolerance: update once `k` workers have sent a gradient for the current version.

    Late and zero-weight gradients do not count towards `k`. A late worker continues at once from the latest weights.
    Chen et al., "Revisiting Distributed Synchronous SGD", 2016 (arXiv 1604.00981); for the grace period,
    Douillard et al., "Decoupled DiLoCo for Resilient Distributed Pre-training", 2026 (arXiv 2604.21428).

    Args:
        k: The number of workers to wait for. If fewer are active, all of them form the quorum.
        grace_s: Extra seconds to wait for more workers. It does not apply to workers that are computing from an older
            version, or whose last step took more than two rounds.
        late: What to do with a gradient that is tau updates late. "drop" discards it and reassigns its examples.
            "inverse" and "decay" add it to the next update, with its weight times 1 / (1 + tau) or 0.5 ** tau.

    Raises:
        JobError: If `k` is below 1, `grace_s` is negative or not finite, or `late` is unknown.
    """

    k: int
    grace_s: float = 0.0
    late: Late = "drop"
    kind: ClassVar[str] = "quorum"

    def __post_init__(self) -> None:
        if self.k < 1:
            raise JobError(f"quorum k = {self.k}", "k must be 1 or more: the number of workers a step waits for")
        if not 0 <= self.grace_s < float("inf"):
            raise JobError(f"quorum grace_s = {self.grace_s}", "use a finite time in seconds, or 0 for no grace period")
        if self.late not in get_args(Late):
            raise JobError(f"quorum late = {self.late!r}", nearest(str(self.late), list(get_args(Late))))

    def is_even(self, workers: int) -> bool:
        return self.k >= workers

    def keeps(self, tau: int) -> float:
        """Return the weight factor of a contribution that is `tau` updates late."""
        return 0.5 ** min(tau, 1000) if self.late == "decay" else 1 / (1 + tau)  # the cap avoids underflow to 0

    def settle(self, state: State) -> list[Action]:
        if not (state.pending or state.late):
            return []
        newest = next(reversed(state.pending.values()), None)
        if (
            newest is not None and newest.version < state.version
        ):  # only the newest can be late: updates empty `pending`
            return self._release_straggler(state, newest.worker)
        if len(state.pending) < min(self.k, state.active_count):
            return []
        empty = sum(not c.weight > 0 for c in state.pending.values())
        if len(state.pending) - empty < min(self.k, state.active_count - empty):
            return []
        if self.grace_s > 0 and state.due < state.version and _expects_more(state):
            if state.asked == state.version:
                return []
            state.asked = state.version
            return [Wake(self.grace_s, state.version)]
        if self.grace_s > 0:
            state.behind = state.active - state.waiting.keys()
        return merge(state, keeps=self.keeps) + release(state, set(state.waiting))

    def _release_straggler(self, state: State, worker: int) -> list[Action]:
        contribution = state.pending.pop(worker)
        tau = state.version - contribution.version
        if tau == 1:  # a worker that took longer will probably be late again
            state.behind.discard(worker)
        if self.late == "drop" or not contribution.weight > 0:
            return [Discard(contribution, LATE), *release(state, {worker})]
        state.late.append(contribution)
        return [Defer(contribution, tau), *release(state, {worker})]


def _expects_more(state: State) -> bool:
    """Return whether a missing worker is computing from the current version, and so may still arrive in time."""
    behind = sum(w in state.clocks and w not in state.paused and w not in state.pending for w in state.behind)
    return state.active_count - len(state.pending) > behind
