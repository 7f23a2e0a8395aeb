"""The `Policy` base class, with its events, actions, state and registry. See `Policy` for how to write one."""

import dataclasses
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, ClassVar

from paceline.errors import JobError, nearest

Key = tuple[int, int, int, int]
"""A contribution's unique id: (worker, incarnation, optimizer index, step)."""


@dataclass(frozen=True, slots=True)
class Contribution:
    """One worker's gradient for one step of the optimizer with index `part`, from the weights at `version`.

    `weight` counts its examples or tokens. It is 0 for a gradient that must be ignored, such as a non-finite one.
    """

    worker: int
    incarnation: int
    step: int
    version: int
    weight: float
    part: int = 0

    @property
    def key(self) -> Key:
        return (self.worker, self.incarnation, self.part, self.step)


# Events ---------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Joined:
    """A worker has joined."""

    worker: int


@dataclass(frozen=True, slots=True)
class Left:
    """A worker has finished or failed."""

    worker: int


@dataclass(frozen=True, slots=True)
class Paused:
    """A worker has no data, so updates must not wait for it."""

    worker: int


@dataclass(frozen=True, slots=True)
class Resumed:
    """A paused worker has data again."""

    worker: int


@dataclass(frozen=True, slots=True)
class Arrived:
    """A contribution is complete."""

    contribution: Contribution


@dataclass(frozen=True, slots=True)
class Due:
    """The grace period for the update after `version` has expired, or was ended because it blocked a worker."""

    version: int


Event = Joined | Left | Paused | Resumed | Arrived | Due

# Actions --------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Term:
    """One contribution in an update. It is `staleness` updates old; `lam` is the strength of delay compensation."""

    contribution: Contribution
    coefficient: float
    staleness: int
    lam: float = 0.0


@dataclass(frozen=True, slots=True)
class Update:
    """Apply `sum(coefficient * gradient)` over `terms` as the optimizer step that makes `version`.

    The learning rate of this update is multiplied by `lr_scale`.
    """

    version: int
    terms: tuple[Term, ...]
    lr_scale: float = 1.0


@dataclass(frozen=True, slots=True)
class Discard:
    """Drop a contribution without using it."""

    contribution: Contribution
    reason: str


@dataclass(frozen=True, slots=True)
class Defer:
    """Keep a late contribution for the next update, even if its worker leaves."""

    contribution: Contribution
    staleness: int


@dataclass(frozen=True, slots=True)
class Release:
    """A worker may begin its next step, from `version`."""

    worker: int
    version: int


@dataclass(frozen=True, slots=True)
class Wake:
    """Ask for a `Due(version)` event after `after_s` seconds."""

    after_s: float
    version: int


Action = Update | Discard | Defer | Release | Wake

LATE = "late"
LEFT = "worker left"
NO_WEIGHT = "no weight"
OUT_OF_TURN = "out of turn"


@dataclass(slots=True)
class State:
    """The mutable state of a policy, as plain data that can be copied and compared.

    Attributes:
        version: The number of updates so far.
        clocks: The number of finished steps of each live worker.
        tally: The number of active workers at each clock value.
        paused: The workers that have no data.
        pending: Each worker's unused contribution, in arrival order.
        waiting: The workers that are waiting for a release, in arrival order.
        late: The contributions deferred to the next update.
        asked: The last version at which a grace period started.
        due: The last version at which a grace period ended.
        behind: The workers that missed the last update, and will probably miss the next.
    """

    version: int = 0
    clocks: dict[int, int] = field(default_factory=dict)
    tally: dict[int, int] = field(default_factory=dict)
    paused: set[int] = field(default_factory=set)
    pending: dict[int, Contribution] = field(default_factory=dict)
    waiting: dict[int, None] = field(default_factory=dict)
    late: list[Contribution] = field(default_factory=list)
    asked: int = -1
    due: int = -1
    behind: set[int] = field(default_factory=set)

    @property
    def in_grace(self) -> bool:
        """Whether the next update is waiting only for a grace period."""
        return self.due < self.asked == self.version

    @property
    def active(self) -> set[int]:
        """The live workers that have data. An update may wait only for these."""
        return self.clocks.keys() - self.paused

    @property
    def active_count(self) -> int:
        """The size of `active`, in constant time."""
        return len(self.clocks) - len(self.paused)


@dataclass(frozen=True)
class Policy:
    """Decides when contributions become an update, and when each worker may start its next step.

    To write a policy (`bsp.py` is the shortest example):

    1. Subclass `Policy` as a frozen dataclass, set `kind`, and decorate it with `register`. The fields are its
       settings; check them in `__post_init__` and raise JobError. The docstring's first paragraph is its CLI help.
    2. Implement `settle`, usually with `merge` and `release`. The base class handles joins, failures and pauses.
    3. Override `assignment`, `in_step`, `is_even` or `needs_read` if their defaults do not fit.
    4. Import the module in `policies/__init__.py`, so that every process and the conformance tests know it.

    A policy must be deterministic, and keep everything that changes in its `State`. It has no access to tensors or a
    clock; to wait for some time, return `Wake`.
    """

    kind: ClassVar[str]
    assignment: ClassVar[str] = "dynamic"
    """The default batch assignment: "dynamic" (on demand) or "fixed" (round-robin)."""

    @property
    def in_step(self) -> bool:
        """Whether every update waits for all active workers, so that no gradient is ever stale."""
        return False

    def is_even(self, workers: int) -> bool:
        """Return whether all workers take the same number of steps in a run with `workers` workers."""
        return self.in_step

    @property
    def needs_read(self) -> bool:
        """Whether shards must keep the weights that each worker read, for delay compensation."""
        return False

    def initial(self) -> State:
        """Return a new state. Each optimizer group has its own."""
        return State()

    def step(self, state: State, event: Event) -> list[Action]:
        """Apply `event` to `state` in place, call `settle`, and return the resulting actions in order."""
        actions: list[Action] = []
        match event:
            case Joined(worker):
                if worker not in state.clocks:
                    state.clocks[worker] = slowest(state)
                    _count(state, worker, 1)
            case Left(worker):
                _count(state, worker, -1)
                state.clocks.pop(worker, None)
                state.paused.discard(worker)
                state.waiting.pop(worker, None)
                if (lost := state.pending.pop(worker, None)) is not None:
                    actions.append(Discard(lost, LEFT))
            case Paused(worker):
                if worker in state.clocks:
                    _count(state, worker, -1)
                    state.paused.add(worker)
            case Resumed(worker):
                if worker in state.paused:
                    state.clocks[worker] = max(state.clocks[worker], slowest(state))
                    state.paused.discard(worker)
                    _count(state, worker, 1)
            case Arrived(contribution):
                worker = contribution.worker
                if worker not in state.clocks or worker in state.pending:
                    return [Discard(contribution, OUT_OF_TURN if worker in state.clocks else LEFT)]
                _count(state, worker, -1)
                state.clocks[worker] += 1
                _count(state, worker, 1)
                state.pending[worker] = contribution
                state.waiting[worker] = None
            case Due(version):
                state.due = max(state.due, version)
        return actions + self.settle(state)

    def settle(self, state: State) -> list[Action]:
        """Make every decision that is possible now. This is called after each event.

        Each pending contribution must eventually be merged or discarded, and each waiting worker released. Waiting for
        a worker outside `state.active` can deadlock the run.

        Args:
            state: The policy's state, to be changed in place.

        Returns:
            The actions to perform, in order, or an empty list to keep waiting.
        """
        raise TypeError(f"{type(self).__name__} must define settle(state)")


def slowest(state: State) -> int:
    """Return the lowest clock of the active workers. If there are none, return the highest paused clock, or 0."""
    return min(state.tally) if state.tally else max(state.clocks.values(), default=0)


def _count(state: State, worker: int, change: int) -> None:
    """Adjust `tally` at a worker's clock, if the worker is active."""
    if worker in state.clocks and worker not in state.paused:
        clock = state.clocks[worker]
        state.tally[clock] = state.tally.get(clock, 0) + change
        if not state.tally[clock]:
            del state.tally[clock]


def merge(
    state: State, lr_scale: float = 1.0, lam: float = 0.0, keeps: Callable[[int], float] = lambda tau: 1.0
) -> list[Action]:
    """Combine all pending and deferred contributions into one update: their weighted mean, summed in rank order.

    Args:
        state: The policy's state. Its contributions are removed, and an update advances its version.
        lr_scale: A factor for this update's learning rate.
        lam: The strength of delay compensation; see `Policy.needs_read`.
        keeps: Maps a contribution's staleness to a factor for its weight.

    Returns:
        A `Discard` for each contribution of weight 0, then an `Update` if any others remain.
    """
    contributions = sorted([*state.late, *state.pending.values()], key=lambda c: c.worker)
    state.late.clear()
    state.pending.clear()
    actions: list[Action] = [Discard(c, NO_WEIGHT) for c in contributions if not c.weight > 0]
    used = [c for c in contributions if c.weight > 0]
    if used:
        taus = [state.version - c.version for c in used]
        weights = [c.weight * keeps(tau) for c, tau in zip(used, taus, strict=True)]
        total = sum(weights)
        terms = tuple(Term(c, w / total, tau, lam) for c, w, tau in zip(used, weights, taus, strict=True))
        state.version += 1
        actions.append(Update(state.version, terms, lr_scale))
    return actions


def release(state: State, workers: set[int]) -> list[Action]:
    """Remove `workers` from `state.waiting`, and return their releases at the current version, in rank order."""
    for worker in workers:
        state.waiting.pop(worker, None)
    return [Release(worker, state.version) for worker in sorted(workers)]


# The registry ---------------------------------------------------------------------------------------------------------

REGISTRY: dict[str, type[Policy]] = {}


def register(cls: type[Policy]) -> type[Policy]:
    """Class decorator that makes a policy available under its `kind`. Raises TypeError if that name is taken."""
    if cls.kind in REGISTRY:
        raise TypeError(f"two policies are called {cls.kind!r}")
    REGISTRY[cls.kind] = cls
    return cls


def find(kind: str) -> type[Policy]:
    """Return the policy class called `kind`, or raise a JobError that suggests the nearest name."""
    if kind not in REGISTRY:
        raise JobError(f"unknown policy {kind!r}", nearest(kind, list(REGISTRY)))
    return REGISTRY[kind]


def settings(cls: type[Policy]) -> dict[str, Any]:
    """The settings of a policy and their defaults, in the order of the short form `kind:first,second`."""
    return {f.name: f.default for f in dataclasses.fields(cls)}
