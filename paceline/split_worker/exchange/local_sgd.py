"""Local SGD for a split worker: the ranks step their shards, and the leader's mirror catches up for each exchange."""

from __future__ import annotations

from collections import defaultdict
from typing import Any

from paceline.artifacts.events.time_breakdown import Meter
from paceline.exchange.client.connection import Client
from paceline.exchange.common.optimizer_control import LocalOptimizerState
from paceline.exchange.interfaces import Contribution, Exchange, StepResult
from paceline.exchange.local_sgd.worker import Fragment, LocalSGD
from paceline.job import Job
from paceline.split_worker.exchange.mirror import Mirror


class SplitLocalSGD(LocalSGD):
    """Runs on the leader, with the mirror as its model."""

    def __init__(self, job: Job, client: Client, meter: Meter, inner: Exchange, mirror: Mirror) -> None:
        super().__init__(job, client, meter, inner)
        self._mirror = mirror
        self._stale_parts: set[int] = set()
        """The optimizers whose latest steps the mirror lacks."""

    def catch_up(self) -> None:
        """Copy the local steps to the mirror, where they must not count as edits of the script."""
        if self._stale_parts:
            self._model.find_edits()
            self._mirror.gather([name for f in self._fragments if f.optimizer in self._stale_parts for name in f.names])
            self._replica.mark_clean()
            self._stale_parts.clear()

    def contribute(self, contribution: Contribution) -> StepResult:
        result = super().contribute(contribution)
        if not self._stale_parts:
            self._mirror.scatter(is_step=True)
        return result

    def _step_if_finite(self, contribution: Contribution) -> None:
        """The ranks have checked their gradients already."""
        self._mirror.step_shards(contribution.part, contribution.max_norm, contribution.max_value)
        self._stale_parts.add(contribution.part)

    def _exchange(self, fragment: Fragment, delay: int = 0) -> StepResult | None:
        self.catch_up()
        return super()._exchange(fragment, delay)

    def _merge(self, fragment: Fragment) -> StepResult | None:
        self.catch_up()
        return super()._merge(fragment)

    def stateful(self) -> dict[str, Any]:
        parts = range(len(self._optimizers))
        return super().stateful() | {f"moments {part}": ShardedMoments(self._mirror, part) for part in parts}


class ShardedMoments(LocalOptimizerState):
    """Checkpoints the ranks' optimizer state as that of an unsplit worker."""

    def __init__(self, mirror: Mirror, part: int) -> None:
        super().__init__(mirror.optimizers[part])
        self._mirror, self._part = mirror, part

    def state_dict(self) -> Any:
        self._mirror.gather_state(self._part)
        state, self._optimizer.state = super().state_dict(), defaultdict(dict)
        return state

    def load_state_dict(self, state: Any) -> None:
        super().load_state_dict(state)
        self._mirror.scatter_state(self._part)
