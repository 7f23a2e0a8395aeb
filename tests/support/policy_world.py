"""Run a policy alone under random schedules, and check its invariants."""

import dataclasses
import itertools
from collections.abc import Iterable, Sequence
from typing import Any, Literal, get_args, get_origin, get_type_hints

from paceline.errors import JobError
from paceline.policies import REGISTRY, Policy, Quorum
from paceline.policies.core import (
    Action,
    Arrived,
    Contribution,
    Defer,
    Discard,
    Due,
    Event,
    Joined,
    Key,
    Left,
    Paused,
    Release,
    Resumed,
    Update,
    Wake,
)

Move = tuple[str, int, float]
"""What to do, to which worker (modulo those that can), and the weight of a contribution."""


def instances(kind: str) -> list[Policy]:
    """The policy called `kind` with a few values for each of its settings, without those that it refuses. Of more
    than two settings, every second combination, in which all pairs are."""
    cls = REGISTRY[kind]
    hints = get_type_hints(cls)
    choices: list[Sequence[Any]] = []
    for field in dataclasses.fields(cls):
        hint = hints[field.name]
        if get_origin(hint) is Literal:
            choices.append(get_args(hint))
        else:
            known: dict[Any, list[Any]] = {int: [-1, 0, 1, 2, 3, 7], float: [-1.0, 0.0, 0.5], bool: [False, True]}
            choices.append(known.get(hint, [field.default]))
    made = []
    for places in itertools.product(*(range(len(values)) for values in choices)):
        values = [values[place] for values, place in zip(choices, places, strict=True)]
        if len(values) > 2 and sum(places) % 2:
            continue
        try:
            made.append(cls(*values))
        except JobError:
            continue
    return made


POLICIES = [policy for kind in REGISTRY for policy in instances(kind)]


def kept(policy: Policy, weight: float, staleness: int) -> float:
    """What the policy leaves of a contribution's weight that is so many updates late."""
    late = policy.late if isinstance(policy, Quorum) else "drop"
    return weight * {"drop": 1.0, "inverse": 1 / (1 + staleness), "decay": 0.5**staleness}[late]


def check_weights(policy: Policy, update: Update) -> None:
    """The divisor is the weight used."""
    weights = [kept(policy, term.contribution.weight, term.staleness) for term in update.terms]
    assert min(weights) > 0
    for term, weight in zip(update.terms, weights, strict=True):
        assert term.coefficient == weight / sum(weights)


def check_quorum(policy: Quorum, contributed: int, active: int) -> None:
    """So many of the active workers, who could, contributed to the version that an update was made from."""
    if policy.grace_s:
        assert min(policy.k, active) <= contributed <= active, "a quorum, and who came in time"
    else:
        assert contributed == min(policy.k, active), "exactly k, or all"


class Pace:
    """A policy with well-behaved workers, which contribute once per release.

    It checks the invariants of all policies after each event, and keeps a history for policy-specific checks.
    """

    def __init__(self, policy: Policy) -> None:
        self.policy = policy
        self.state = policy.initial()
        self.reads: dict[int, int] = {}
        self.waits: set[int] = set()
        self.idle: set[int] = set()
        self.steps: dict[int, int] = {}
        self.lives: dict[int, int] = {}
        self.events: list[Event] = []
        self.actions: list[list[Action]] = []
        self.clock_of: dict[Key, int] = {}
        self.update_of: dict[Key, int] = {}
        self.discards: dict[Key, str] = {}
        self.deferred: set[Key] = set()
        self.wakes: list[int] = []
        self.version = 0

    @property
    def live(self) -> set[int]:
        return self.reads.keys() | self.waits | self.idle

    def say(self, event: Event) -> list[Action]:
        before = set(self.state.active)
        actions = self.policy.step(self.state, event)
        self.events.append(event)
        self.actions.append(actions)
        for action in actions:
            self._check(action, before)
        self._check_state()
        return actions

    def join(self, worker: int) -> list[Action]:
        self.lives[worker] = self.lives.get(worker, -1) + 1
        self.steps[worker] = 0
        self.reads[worker] = self.version
        actions = self.say(Joined(worker))
        self.reads[worker] = self.version
        return actions

    def leave(self, worker: int) -> list[Action]:
        self.reads.pop(worker, None)
        self.waits.discard(worker)
        self.idle.discard(worker)
        return self.say(Left(worker))

    def pause(self, worker: int) -> list[Action]:
        del self.reads[worker]
        self.idle.add(worker)
        return self.say(Paused(worker))

    def resume(self, worker: int) -> list[Action]:
        self.idle.discard(worker)
        self.reads[worker] = self.version
        actions = self.say(Resumed(worker))
        self.reads[worker] = self.version
        return actions

    def arrive(self, worker: int, weight: float = 1.0) -> list[Action]:
        contribution = Contribution(worker, self.lives[worker], self.steps[worker], self.reads.pop(worker), weight)
        self.steps[worker] += 1
        self.waits.add(worker)
        self.clock_of[contribution.key] = self.state.clocks[worker]
        return self.say(Arrived(contribution))

    def wake(self) -> list[Action]:
        """The time has passed that the policy asked for first."""
        return self.say(Due(self.wakes.pop(0)))

    def move(self, what: str, which: int, weight: float) -> None:
        """Make one move if any worker can."""
        if what == "wake":
            if self.wakes:
                self.wake()
            return
        can: dict[str, Iterable[int]] = {
            "arrive": self.reads,
            "pause": self.reads,
            "resume": self.idle,
            "leave": self.live,
            "join": set(range(5)) - self.live,
        }
        workers = sorted(can[what])
        if workers:
            worker = workers[which % len(workers)]
            self.arrive(worker, weight) if what == "arrive" else getattr(self, what)(worker)

    def _check(self, action: Action, before: set[int]) -> None:
        match action:
            case Update(version, parts):
                assert version == self.version + 1, "versions are numbered one by one"
                self.version = version
                assert [part.contribution for part in parts] == sorted(
                    (part.contribution for part in parts), key=lambda c: c.key
                ), "in the order of the workers"
                workers = [part.contribution.worker for part in parts if part.contribution.key not in self.deferred]
                assert len(workers) == len(set(workers)), "distinct workers, but for late contributions"
                check_weights(self.policy, action)
                for part in parts:
                    contribution = part.contribution
                    assert part.staleness == version - 1 - contribution.version
                    self.deferred.discard(contribution.key)
                    self._end(contribution.key)
                    self.update_of[contribution.key] = version
            case Discard(contribution, reason):
                assert reason
                self._end(contribution.key)
                assert contribution.key not in self.deferred, "what is deferred is used"
                self.discards[contribution.key] = reason
            case Defer(contribution, staleness):
                assert staleness == self.version - contribution.version > 0
                self.deferred.add(contribution.key)
            case Wake(after_s, version):
                assert after_s > 0
                assert version == self.version
                self.wakes.append(version)
            case Release(worker, version):
                assert worker in self.waits, "who goes on has waited"
                assert version == self.version, "who goes on gets the newest version"
                self.waits.discard(worker)
                self.reads[worker] = version

    def _end(self, key: Key) -> None:
        assert key in self.clock_of
        assert key not in self.update_of, "a contribution is applied once"
        assert key not in self.discards, "a contribution ends once"

    def _check_state(self) -> None:
        state = self.state
        assert state.version == self.version
        assert set(state.waiting) == self.waits
        assert state.clocks.keys() == self.live
        assert state.active_count == len(state.active)
        tally: dict[int, int] = {}
        for worker in state.active:
            tally[state.clocks[worker]] = tally.get(state.clocks[worker], 0) + 1
        assert state.tally == tally
        open_keys = self.clock_of.keys() - self.update_of.keys() - self.discards.keys()
        assert {c.key for c in (*state.pending.values(), *state.late)} == open_keys, "none is lost"
        assert {c.key for c in state.late} == self.deferred
        assert not self.waits or self.reads, "nobody waits when nobody is left to wait for"
        assert not self.deferred or self.reads, "who comes late is not forgotten when all have gone"
