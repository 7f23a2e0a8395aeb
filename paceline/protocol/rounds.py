"""Run the consistency policy of one optimizer group, and attach the workers' step metadata to its decisions."""

from __future__ import annotations

from dataclasses import dataclass, field

from paceline.policies import core
from paceline.policies.core import Contribution, Key, Policy
from paceline.protocol import messages as m


@dataclass(frozen=True, slots=True)
class Updated:
    """An update, and the workers that it releases. The workers of `deferred` contributions were released earlier."""

    update: core.Update
    announced: dict[Key, m.Announce]
    released: dict[int, m.Release]
    deferred: frozenset[Key] = frozenset()


@dataclass(frozen=True, slots=True)
class Dropped:
    """A discarded contribution. `announce` is None if its worker has left."""

    contribution: Contribution
    reason: str
    announce: m.Announce | None


@dataclass(frozen=True, slots=True)
class Deferred:
    """A late contribution that is kept for the next update while its worker continues."""

    worker: int
    announce: m.Announce


@dataclass(frozen=True, slots=True)
class Released:
    """Workers that are released without an update."""

    released: dict[int, m.Release]


Outcome = Updated | Dropped | Deferred | Released | core.Wake


@dataclass(slots=True)
class Rounds:
    """The policy state of one optimizer group. `last_step` holds each worker's latest complete step, and
    `last_outcomes` its staleness and discard reason until the worker is released."""

    optimizer_index: int
    policy: Policy
    state: core.State = field(init=False)
    announced: dict[Key, m.Announce] = field(default_factory=dict)
    last_step: dict[int, int] = field(default_factory=dict)
    last_outcomes: dict[int, tuple[int, str]] = field(default_factory=dict)
    deferred: set[Key] = field(default_factory=set)
    awaited: dict[int, int] = field(default_factory=dict)
    """The base version of the contribution on which each worker last blocked."""

    def __post_init__(self) -> None:
        self.state = self.policy.initial()

    @property
    def version(self) -> int:
        return self.state.version

    @property
    def contributions_needed(self) -> int:
        """How many contributions the policy needs before it can act, provided that no worker leaves or pauses."""
        return max(1, self.state.active_count) if self.policy.in_step else 1

    def join(self, worker: int) -> list[Outcome]:
        """Add a worker at the current version."""
        self.last_step[worker] = -1
        return self.step(core.Joined(worker))

    def leave(self, worker: int) -> list[Outcome]:
        """Remove a worker and drop its pending contributions, except for deferred ones."""
        outcomes = self.step(core.Left(worker))
        for key in [key for key in self.announced if key[0] == worker and key not in self.deferred]:
            del self.announced[key]
        return outcomes

    def is_new(self, key: Key) -> bool:
        """Return False for a duplicate of a contribution that is already complete."""
        return key[3] > self.last_step.get(key[0], -1)

    def complete(self, key: Key, announce: m.Announce, weight: float) -> list[Outcome]:
        """Pass a complete contribution to the policy."""
        worker, incarnation, optimizer_index, step = key
        self.announced[key] = announce
        self.last_step[worker] = step
        outcomes = self.step(
            core.Arrived(Contribution(worker, incarnation, step, announce.version, weight, optimizer_index))
        )
        return outcomes + self._end_grace_if_blocked(worker)

    def await_release(self, worker: int, version: int) -> list[Outcome]:
        """Record that a worker is blocked on its contribution, which ends the grace period."""
        self.awaited[worker] = version
        return self._end_grace_if_blocked(worker)

    def _end_grace_if_blocked(self, worker: int) -> list[Outcome]:
        is_here = worker in self.state.pending and self.awaited.get(worker) == self.version
        return self.step(core.Due(self.version)) if is_here else []

    def step(self, event: core.Event) -> list[Outcome]:
        """Pass an event to the policy and return its decisions."""
        outcomes: list[Outcome] = []
        for action in self.policy.step(self.state, event):
            match action:
                case core.Update(_, terms):
                    for term in terms:
                        self.last_outcomes[term.contribution.worker] = (term.staleness, "")
                    announced = {key: self.announced.pop(key) for key in [term.contribution.key for term in terms]}
                    deferred, self.deferred = frozenset(self.deferred), set()
                    outcomes.append(Updated(action, announced, {}, deferred))
                case core.Discard(contribution, reason):
                    self.last_outcomes[contribution.worker] = (0, reason)
                    outcomes.append(Dropped(contribution, reason, self.announced.pop(contribution.key, None)))
                case core.Defer(contribution, staleness):
                    self.last_outcomes[contribution.worker] = (staleness, "")
                    self.deferred.add(contribution.key)
                    outcomes.append(Deferred(contribution.worker, self.announced[contribution.key]))
                case core.Wake():
                    outcomes.append(action)
                case core.Release(worker, version):
                    staleness, reason = self.last_outcomes.pop(worker, (0, ""))
                    release = m.Release(
                        self.last_step[worker], version, staleness, reason, optimizer_index=self.optimizer_index
                    )
                    match outcomes[-1:]:
                        case [Updated(released=released) | Released(released)]:
                            released[worker] = release
                        case _:
                            outcomes.append(Released({worker: release}))
        return outcomes
