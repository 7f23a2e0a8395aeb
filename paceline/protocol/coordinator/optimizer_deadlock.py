"""Break the deadlock in which workers wait for each other in the steps of different optimizers."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from paceline.policies import core
from paceline.protocol.actions import Action, notice
from paceline.protocol.backends.allreduce_group import optimizer_order_error
from paceline.protocol.coordinator.updates import UpdateLoop
from paceline.protocol.rounds import Rounds

UNEVEN_STEPS_WARNING = (
    "workers were at steps of different optimizers, so some updates did not include all workers. If a batch counter "
    "selects the optimizer, reset it every epoch, or set drop_last=True"
)


@dataclass(slots=True)
class DeadlockBreaker:
    """Lets one optimizer group update without the workers that are waiting in other groups."""

    updates: UpdateLoop
    has_warned: bool = False

    def resolve(self) -> list[Action]:
        """Force updates until a worker can continue. Raise OptimizerError if workers disagree from the first step."""
        updates = self.updates
        out = list[Action]()
        while waiting := _deadlocked(updates.rounds):
            if in_grace := [rounds for rounds in updates.rounds if rounds.state.in_grace]:  # no straggler can arrive
                for rounds in in_grace:
                    out += updates.feed_policy(rounds.optimizer_index, core.Due(rounds.version))
                continue
            rounds = _choose_group(updates.rounds, updates.optimizer_order, waiting)
            others = sorted(worker for worker, index in waiting.items() if index != rounds.optimizer_index)
            out += updates.feed_policy(rounds.optimizer_index, *map(core.Paused, others), *map(core.Resumed, others))
            # This is normal with an asynchronous policy, or when all workers flush for a final checkpoint.
            if rounds.policy.in_step and updates.checkpoints.last is None and not self.has_warned:
                self.has_warned = True
                out.append(notice(UNEVEN_STEPS_WARNING))
        return out


def _deadlocked(groups: Sequence[Rounds]) -> dict[int, int]:
    """Return the optimizer group in which each worker waits, or nothing if there is no deadlock."""
    waiting = {worker: group.optimizer_index for group in groups for worker in group.state.waiting}
    return waiting if len(set(waiting.values())) > 1 and groups[0].state.active <= waiting.keys() else {}


def _choose_group(groups: Sequence[Rounds], order: Sequence[int], waiting: Mapping[int, int]) -> Rounds:
    """Prefer a group whose workers lag, for example after an epoch with one batch fewer. Next prefer one that finishes
    a batch to one that starts a new batch. Break ties by the `order` of first updates."""
    if not order:
        raise optimizer_order_error(waiting)
    candidates = [groups[index] for index in [*order, *range(len(groups))] if index in waiting.values()]
    return min(candidates, key=lambda group: (not _is_behind(group, waiting), _starts_batch(group)))


def _is_behind(group: Rounds, waiting: Mapping[int, int]) -> bool:
    """Return whether a worker waits in a step that a worker in another group has already taken."""
    furthest = max(group.last_step[worker] for worker, index in waiting.items() if index != group.optimizer_index)
    return any(group.last_step[worker] <= furthest for worker in group.state.waiting)


def _starts_batch(group: Rounds) -> bool:
    return any(announce.grants for (worker, *_), announce in group.announced.items() if worker in group.state.waiting)
