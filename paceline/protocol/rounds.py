"""Run the consistency policy for one optimizer, and attach the workers' step metadata to its decisions.

A *contribution* is one worker's gradient for one step. The *policy*, such as synchronous or asynchronous SGD, decides
which contributions are averaged into an *update* (an optimizer step), and when each worker is *released* to start its
next step. The *version* counts the updates. Each of the script's optimizers has its own `Rounds` in the coordinator.

A policy knows only a contribution's id, version and weight. The rest, such as its batches and hyperparameters, is in
the worker's `Announce` message, which `Rounds` keeps until the policy has decided. `coordinator/updates.py` calls
`complete` when a contribution has fully arrived, and carries out the `Outcome`s that come back.
"""

from dataclasses import dataclass, field
from typing import NamedTuple

from paceline.policies import core
from paceline.policies.core import Contribution, Key, Policy
from paceline.protocol import messages as m
from paceline.utils.records import Record


class Updated(Record):
    """An update, and the workers that it releases. The workers of `deferred` contributions were released earlier."""

    update: core.Update
    announced: dict[Key, m.Announce]
    released: dict[int, m.Release]
    deferred: frozenset[Key] = frozenset()


class Dropped(Record):
    """A discarded contribution. `announce` is None if its worker has left."""

    contribution: Contribution
    reason: str
    announce: m.Announce | None


class Deferred(Record):
    """A late contribution that is kept for the next update while its worker continues."""

    worker: int
    announce: m.Announce


class Released(Record):
    """Workers that are released without an update."""

    released: dict[int, m.Release]


Outcome = Updated | Dropped | Deferred | Released | core.Wake
"""A decision of the policy. `Wake` asks for the timer of a grace period, in which an update waits for stragglers."""


class Receipt(NamedTuple):
    """What became of a worker's contribution: its staleness in updates, or the reason for which it was discarded."""

    staleness: int = 0
    discarded: str = ""


NO_RECEIPT = Receipt()


@dataclass(slots=True)
class Rounds:
    """One optimizer's policy with its state, and what the coordinator must remember about each contribution.

    A contribution's `Key` is (worker, incarnation, optimizer index, step). The incarnation tells apart successive
    workers with the same rank.
    """

    optimizer_index: int
    policy: Policy
    state: core.State = field(init=False)
    announced: dict[Key, m.Announce] = field(default_factory=dict)
    """The complete contributions that the policy has neither used nor discarded yet."""
    last_step: dict[int, int] = field(default_factory=dict)
    """The step of each worker's latest complete contribution."""
    receipts: dict[int, Receipt] = field(default_factory=dict)
    """What each worker's next release will tell it."""
    deferred: set[Key] = field(default_factory=set)
    """The late contributions that the next update will use."""
    blocked_at_version: dict[int, int] = field(default_factory=dict)
    """Each worker's version at its last `await_release`. An entry has no effect once the version has advanced."""

    def __post_init__(self) -> None:
        self.state = self.policy.initial()

    @property
    def version(self) -> int:
        return self.state.version

    @property
    def contributions_needed(self) -> int:
        """How many contributions the policy needs before it can act, provided that no worker leaves or pauses."""
        is_synchronous = self.policy.in_step
        return max(1, self.state.active_count) if is_synchronous else 1

    def join(self, worker: int) -> list[Outcome]:
        """Add a worker at the current version."""
        self.last_step[worker] = -1
        return self.feed(core.Joined(worker))

    def leave(self, worker: int) -> list[Outcome]:
        """Remove a worker and drop its pending contributions, except for deferred ones."""
        outcomes = self.feed(core.Left(worker))
        for key in list(self.announced):
            if key[0] == worker and key not in self.deferred:
                del self.announced[key]
        return outcomes

    def is_new(self, key: Key) -> bool:
        """Return False for a duplicate of a contribution that is already complete."""
        worker, _, _, step = key
        return step > self.last_step.get(worker, -1)

    def complete(self, key: Key, announce: m.Announce, weight: float) -> list[Outcome]:
        """Pass a complete contribution to the policy. `weight` counts its examples or tokens, and 0 discards it."""
        worker, incarnation, optimizer_index, step = key
        self.announced[key] = announce
        self.last_step[worker] = step
        contribution = Contribution(
            worker=worker,
            incarnation=incarnation,
            step=step,
            version=announce.version,
            weight=weight,
            part=optimizer_index,
        )
        outcomes = self.feed(core.Arrived(contribution))
        # The worker may have reported that it is blocked while its gradient was still on the way.
        return outcomes + self._end_grace_if_blocked(worker)

    def await_release(self, worker: int, version: int) -> list[Outcome]:
        """Record that a worker, which went on computing after it sent its contribution, now needs the result.

        This ends the grace period, because any further wait for stragglers would keep this worker idle.
        """
        self.blocked_at_version[worker] = version
        return self._end_grace_if_blocked(worker)

    def _end_grace_if_blocked(self, worker: int) -> list[Outcome]:
        has_unused_contribution = worker in self.state.pending
        is_blocked = self.blocked_at_version.get(worker) == self.version
        if not (has_unused_contribution and is_blocked):
            return []
        return self.feed(core.Due(self.version))  # The timer of the grace period sends the same event.

    def feed(self, event: core.Event) -> list[Outcome]:
        """Pass an event to the policy and return its decisions."""
        outcomes: list[Outcome] = []
        for action in self.policy.step(self.state, event):
            match action:
                case core.Update():
                    outcomes.append(self._on_update(action))
                case core.Discard(contribution, reason):
                    self.receipts[contribution.worker] = Receipt(discarded=reason)
                    outcomes.append(Dropped(contribution, reason, self.announced.pop(contribution.key, None)))
                case core.Defer(contribution, staleness):
                    self.receipts[contribution.worker] = Receipt(staleness)
                    self.deferred.add(contribution.key)
                    outcomes.append(Deferred(contribution.worker, self.announced[contribution.key]))
                case core.Wake():
                    outcomes.append(action)
                case core.Release(worker, version):
                    self._add_release(outcomes, worker, version)
        return outcomes

    def _on_update(self, update: core.Update) -> Updated:
        announced: dict[Key, m.Announce] = {}
        for term in update.terms:
            key = term.contribution.key
            announced[key] = self.announced.pop(key)
            self.receipts[term.contribution.worker] = Receipt(term.staleness)
        deferred = frozenset(self.deferred)
        self.deferred = set()
        return Updated(update, announced, released={}, deferred=deferred)

    def _add_release(self, outcomes: list[Outcome], worker: int, version: int) -> None:
        """Add a release to the update or the releases just before it, or else as an outcome of its own.

        The servers then know the recipients of an update, and send them new weights while it is still in progress.
        """
        receipt = self.receipts.pop(worker, NO_RECEIPT)
        release = m.Release(
            step=self.last_step[worker],
            version=version,
            staleness=receipt.staleness,
            discarded=receipt.discarded,
            optimizer_index=self.optimizer_index,
        )
        if outcomes and isinstance(outcomes[-1], (Updated, Released)):
            outcomes[-1].released[worker] = release
        else:
            outcomes.append(Released({worker: release}))
