"""Assign batches to workers so that every example is used exactly once per epoch.

A batch consists of ranges of positions, which workers map to examples with a permutation computed from a common seed.
Each assignment has an id, its *grant*. It ends up used in an update, skipped (not trained on, or its gradient was not
finite), or returned for reassignment (its worker failed or only peeked at it, or its gradient was discarded).

An epoch ends when no batch is left or in flight and the workers of the last batches have asked for more. Until they
ask, their scripts may still clamp weights or step another optimizer on the same batch. Skipped batches count too,
because a step after the loop may use their gradients, and must not begin without one of the workers.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from itertools import accumulate, chain, cycle
from typing import Literal

from paceline.policies.core import Paused, Resumed
from paceline.protocol.manifest import DataPosition, Range

MIN_SPLIT_BATCH = 2
"""The smallest batch when an epoch's remainder is split among workers. Some layers fail on a single example."""

# Events ---------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class AddWorker:
    """A worker joins, with batch size `batch`."""

    worker: int
    batch: int


@dataclass(frozen=True, slots=True)
class RemoveWorker:
    """A worker leaves, and its batches are reassigned."""

    worker: int


@dataclass(frozen=True, slots=True)
class StopAwaiting:
    """Epochs may end without this failed worker's own data."""

    worker: int


@dataclass(frozen=True, slots=True)
class RequestBatch:
    """A worker requests its next batch. If there is none, it gets `NoBatch`, or with `wait` it stalls until a batch is
    returned or the epoch ends. A worker waits only when it has no batch left to compute."""

    worker: int
    epoch: int
    wait: bool


@dataclass(frozen=True, slots=True)
class Settle:
    """The outcome of in-flight batches. "deferred" batches go into the next update even if their worker fails.
    "returned" batches go to any worker, and "kept" batches to the same worker again."""

    worker: int
    grants: tuple[int, ...]
    outcome: Literal["used", "deferred", "skipped", "returned", "kept"]


@dataclass(frozen=True, slots=True)
class LeaveEpoch:
    """A worker has broken out of `epoch`, so its reserved batches go to the others."""

    worker: int
    epoch: int


@dataclass(frozen=True, slots=True)
class SetEpochSize:
    """Set the size of a future epoch. The default is the size of the previous epoch."""

    epoch: int
    examples: int


@dataclass(frozen=True, slots=True)
class DivideBatches:
    """Give the workers these `shares` of each global batch, until one joins or leaves. They add up to its size."""

    shares: dict[int, int]


@dataclass(frozen=True, slots=True)
class Stop:
    """Training stops early, so no worker may stall any more."""


Event = (
    AddWorker | RemoveWorker | StopAwaiting | RequestBatch | Settle | LeaveEpoch | SetEpochSize | DivideBatches | Stop
)

# Actions --------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Assigned:
    worker: int
    grant: int
    epoch: int
    ranges: tuple[Range, ...]


@dataclass(frozen=True, slots=True)
class NoBatch:
    """No batch is available now, but the epoch is not over."""

    worker: int


@dataclass(frozen=True, slots=True)
class EpochOver:
    """The epoch has ended for this worker. `stopped` means that training has ended too."""

    worker: int
    epoch: int
    stopped: bool = False


@dataclass(frozen=True, slots=True)
class EpochEnded:
    """`abandoned` examples were left when every worker had broken out of the epoch."""

    epoch: int
    used: int
    skipped: int
    abandoned: int = 0


Action = Assigned | NoBatch | Paused | Resumed | EpochOver | EpochEnded


@dataclass(slots=True)
class BatchDispatcher:
    """The dispatcher's state, which `step` advances.

    "fixed" assignment reserves all batches round-robin when an epoch opens. "dynamic" reserves one per worker, so that
    no worker's epoch is empty, and pools the rest. Reserved batches return to the pool when workers fail or join.

    The last batch may be short; `drop_last` drops a remainder below the largest batch size. If workers take equally
    many steps (`is_even`), the remainder is split among them, and `drop_last` drops an incomplete round.

    With `examples = 0` each worker loads its own data, and an epoch ends when all of them have run out.
    """

    examples: int
    drop_last: bool = False
    assignment: Literal["dynamic", "fixed"] = "dynamic"
    is_even: bool = False
    epoch: int = -1
    is_open: bool = False
    workers: dict[int, int] = field(default_factory=dict)
    """The batch size of each worker."""
    shares: dict[int, int] = field(default_factory=dict)
    """Replaces those sizes in whole rounds of batches that are reserved from now on."""
    divided: set[Range] = field(default_factory=set)
    """The reserved batches of this epoch that were cut by `shares`."""
    pool: deque[Range] = field(default_factory=deque)
    reserved: dict[int, deque[Range]] = field(default_factory=dict)
    """The batches held for each worker that takes part in this epoch, until it leaves the epoch."""
    in_flight: dict[int, tuple[int, tuple[Range, ...]]] = field(default_factory=dict)
    deferred: set[int] = field(default_factory=set)
    """The in-flight batches that the next update will use."""
    stalled: dict[int, int] = field(default_factory=dict)
    busy: set[int] = field(default_factory=set)
    """Workers that have used or skipped a batch and have not stalled or left the epoch since."""
    epoch_sizes: dict[int, int] = field(default_factory=dict)
    stopped: bool = False
    next_grant: int = 0
    used: int = 0
    skipped: int = 0
    awaited: set[int] = field(default_factory=set)
    """Failed workers with their own data. No epoch ends until they are replaced."""


def step(state: BatchDispatcher, event: Event) -> list[Action]:
    """Apply one event and return the resulting actions."""
    match event:
        case AddWorker(worker, batch):
            state.workers[worker], state.shares = batch, {}
            state.awaited.discard(worker)
            if state.is_open and state.assignment == "fixed" and _is_exhausted(state):
                _rebalance(state)
            return _serve_stalled(state)
        case RemoveWorker(worker):
            state.workers.pop(worker, None)
            state.shares = {}
            state.stalled.pop(worker, None)
            state.busy.discard(worker)
            _reclaim(state, worker)
            return _serve_stalled(state) + _maybe_end_epoch(state)
        case StopAwaiting(worker):
            state.awaited.discard(worker)
            return _maybe_end_epoch(state)
        case RequestBatch(worker, epoch, wait):
            return _request(state, worker, epoch, wait) if worker in state.workers else [EpochOver(worker, epoch)]
        case Settle(worker, grants, outcome):
            owned = [g for g in dict.fromkeys(grants) if g in state.in_flight and state.in_flight[g][0] == worker]
            if outcome == "deferred":
                state.deferred.update(owned)
                return []
            state.deferred.difference_update(owned)
            if outcome in ("returned", "kept"):
                queue = state.pool if outcome == "returned" else state.reserved.setdefault(worker, deque())
                _requeue(state, owned, queue)
                return _serve_stalled(state) + _maybe_end_epoch(state)
            examples = sum(count(state.in_flight.pop(g)[1]) for g in owned)
            if outcome == "used":
                state.used += examples
            else:
                state.skipped += examples
            if owned and worker in state.reserved and worker not in state.stalled:
                state.busy.add(worker)
            return _maybe_end_epoch(state)
        case LeaveEpoch(worker, epoch):
            state.busy.discard(worker)
            if epoch == state.epoch:
                _unreserve(state, worker)
            return _serve_stalled(state) + _maybe_end_epoch(state)
        case SetEpochSize(epoch, examples):
            state.epoch_sizes[epoch] = examples
            return []
        case DivideBatches(shares):
            state.shares = shares
            _divide(state)
            return []
        case Stop():
            state.stopped = True
            waiting, state.stalled = state.stalled, {}
            replies = [EpochOver(worker, epoch, stopped=True) for worker, epoch in waiting.items()]
            return [action for reply in replies for action in (Resumed(reply.worker), reply)]


def ranges(state: BatchDispatcher, grants: tuple[int, ...]) -> list[Range]:
    """Return the position ranges of in-flight batches."""
    return [found for grant in grants if grant in state.in_flight for found in state.in_flight[grant][1]]


def assigned_since(state: BatchDispatcher, worker: int, grant: int) -> tuple[int, ...]:
    """Return the worker's in-flight batches that were assigned after `grant`, in order."""
    return tuple(sorted(later for later, (holder, _) in state.in_flight.items() if holder == worker and later > grant))


def position(state: BatchDispatcher) -> DataPosition:
    """Return the state to checkpoint. In-flight batches count as unused, and stay with their worker if it is alive."""
    held: dict[int, list[Range]] = {worker: [] for worker in (*state.reserved, *sorted(state.awaited))}
    left: list[Range] = []
    for _, (worker, found) in sorted(state.in_flight.items()):
        (held.setdefault(worker, []) if worker in state.workers else left).extend(found)
    return DataPosition(
        state.assignment,
        state.epoch,
        state.is_open,
        state.examples,
        state.used,
        state.skipped,
        (*left, *state.pool),
        {worker: (*found, *state.reserved.get(worker, ())) for worker, found in held.items()},
        {} if state.divided else dict(state.workers),  # A resumed run redistributes divided batches.
    )


def is_divisible(state: BatchDispatcher) -> bool:
    """Return whether `DivideBatches` is allowed. A script that sets `drop_last` may rely on its batch size."""
    return state.examples > 0 and not state.drop_last and min(state.workers.values(), default=0) >= MIN_SPLIT_BATCH


def count(ranges: Iterable[Range]) -> int:
    """Return the number of positions in `ranges`."""
    return sum(stop - start for start, stop in ranges)


def count_assigned(state: BatchDispatcher) -> int:
    """Return the number of this epoch's examples that are used, skipped or in flight."""
    return state.used + state.skipped + sum(count(ranges) for _, ranges in state.in_flight.values())


def batches_per_epoch(examples: int, batches: Collection[int], drop_last: bool, is_even: bool = False) -> int:
    """Return how many batches the first worker gets from round-robin assignment with these batch sizes."""
    whole, rest = divmod(examples, sum(batches))
    return whole if drop_last and is_even and whole else whole + (rest >= _min_batch(batches, drop_last))


def _min_batch(batches: Collection[int], drop_last: bool) -> int:
    return max(batches, default=1) if drop_last else 1


def _request(state: BatchDispatcher, worker: int, epoch: int, wait: bool) -> list[Action]:
    if epoch < state.epoch or (epoch == state.epoch and not state.is_open):
        return [EpochOver(worker, epoch)]
    if epoch > state.epoch and not state.is_open:
        _open_epoch(state, epoch)
    if epoch == state.epoch and (granted := _assign(state, worker)) is not None:
        return [granted]
    if not wait:
        return [NoBatch(worker)]
    state.busy.discard(worker)
    if state.stopped:
        return [EpochOver(worker, epoch, stopped=True)]
    if epoch > state.epoch:
        _reclaim(state, worker)
    state.stalled[worker] = epoch
    return [Paused(worker), *_serve_stalled(state), *_maybe_end_epoch(state)]


def _open_epoch(state: BatchDispatcher, epoch: int) -> None:
    state.epoch, state.is_open, state.used, state.skipped = epoch, True, 0, 0
    state.examples = state.epoch_sizes.get(epoch, state.examples)
    state.epoch_sizes = {later: size for later, size in state.epoch_sizes.items() if later > epoch}
    state.in_flight.clear()
    _distribute(state, [(0, _usable_examples(state))] if state.examples else [])


def _usable_examples(state: BatchDispatcher) -> int:
    """Return the epoch size, rounded down to whole rounds if both `drop_last` and `is_even` are set."""
    batches = state.workers.values()
    is_trimmed = state.drop_last and state.is_even and state.examples >= sum(batches)
    return state.examples - state.examples % sum(batches) if is_trimmed else state.examples


def resume(state: BatchDispatcher, position: DataPosition) -> None:
    """Restore a position before the first request. Redistribute if the workers or the assignment mode changed."""
    state.epoch, state.is_open, state.examples = position.epoch, position.is_open, position.examples
    state.used, state.skipped = position.used, position.skipped
    if (position.batches, position.assignment) == (state.workers, state.assignment):
        state.pool = deque(position.pool)
        state.reserved = {worker: deque(left) for worker, left in position.own.items()}
    elif position.is_open:
        left = [*position.pool, *(found for left in position.own.values() for found in left)]
        _distribute(state, _merge_ranges(left))


def _merge_ranges(ranges: Iterable[Range]) -> list[Range]:
    joined: list[Range] = []
    for start, stop in sorted(ranges):
        if joined and joined[-1][1] == start:
            joined[-1] = joined[-1][0], stop
        else:
            joined.append((start, stop))
    return joined


def _distribute(state: BatchDispatcher, left: Iterable[Range]) -> None:
    """Reserve the remaining ranges according to the assignment mode."""
    state.pool = deque(left)
    state.reserved = {worker: deque() for worker in sorted(state.workers)}
    is_fixed = state.assignment == "fixed"
    for worker, owned in cycle(state.reserved.items()) if is_fixed else state.reserved.items():
        if _is_exhausted(state):
            break
        owned.extend(_pop_batch(state, state.pool, worker))
    if is_fixed:
        state.pool.clear()
    state.divided.clear()
    if state.shares:
        _divide(state)


def _divide(state: BatchDispatcher) -> None:
    """Cut the rest of the epoch by `shares`, from the first round of which no batch has been assigned.

    Every round keeps its examples, so a synchronous step has the same global batch however it is divided.
    """
    left = _merge_ranges(chain(state.pool, *state.reserved.values()))
    if not (state.is_open and left):
        return
    workers, (start, stop) = sorted(state.shares), left[-1]
    if not state.pool:  # A round begins with the first worker's batch.
        start = min((first for first, _ in state.reserved.get(workers[0], ()) if first >= start), default=stop)
    for queue in (state.pool, *(state.reserved.setdefault(worker, deque()) for worker in workers)):
        earlier = [found for found in queue if found[0] < start]
        queue.clear()
        queue.extend(earlier)
    for _ in range((stop - start) // sum(state.shares.values())):
        for worker in workers:
            batch = start, start + state.shares[worker]
            state.reserved[worker].append(batch)
            state.divided.add(batch)
            start = batch[1]
    rest, turns = deque([(start, stop)] if start < stop else []), cycle(workers)
    while rest:
        worker = next(turns)
        state.reserved[worker].extend(_pop_batch(state, rest, worker))


def _rebalance(state: BatchDispatcher) -> None:
    """Pool all but each worker's next batch, so that a late joiner gets work under fixed assignment."""
    for worker, owned in state.reserved.items():
        following = _pop_batch(state, owned, worker)
        state.pool.extend(owned)
        owned.clear()
        owned.extend(following)
    state.pool = deque(sorted(state.pool))


def _is_exhausted(state: BatchDispatcher) -> bool:
    """Return whether the pool is too small for another batch."""
    least = _min_batch(state.workers.values(), state.drop_last)
    return not any(total >= least for total in accumulate(stop - start for start, stop in state.pool))


def _batch_limit(state: BatchDispatcher, start: int) -> float:
    """Return the position that a batch from `start` may not cross, so that a returned batch keeps its boundaries."""
    if state.drop_last:
        return math.inf
    sizes, workers = set(state.workers.values()), len(state.workers)
    rest = state.examples % (workers * max(sizes)) if state.is_even and len(sizes) == 1 else 0
    if rest < workers * MIN_SPLIT_BATCH:
        return state.examples
    shared = state.examples - rest
    turn = max(0, -(-(start - shared + 1) * workers // rest))  # rounded up
    return shared + rest * turn // workers


def _pop_batch(state: BatchDispatcher, queue: deque[Range], worker: int) -> tuple[Range, ...]:
    ranges: list[Range] = []
    missing = state.workers[worker]
    while queue and missing:
        start, end = queue.popleft()
        limit = _batch_limit(state, start)
        stop = int(min(end, start + missing, limit))
        if stop < end:
            queue.appendleft((stop, end))
        ranges.append((start, stop))
        missing -= stop - start
        if stop == limit:
            break
    return tuple(ranges)


def _assign(state: BatchDispatcher, worker: int) -> Assigned | None:
    queue = state.reserved.get(worker) or state.pool
    if queue is state.pool and _is_exhausted(state):
        return None
    is_divided = queue is not state.pool and queue[0] in state.divided
    ranges = (queue.popleft(),) if is_divided else _pop_batch(state, queue, worker)
    grant, state.next_grant = state.next_grant, state.next_grant + 1
    state.in_flight[grant] = (worker, ranges)
    state.reserved.setdefault(worker, deque())
    return Assigned(worker, grant, state.epoch, ranges)


def _requeue(state: BatchDispatcher, grants: list[int], queue: deque[Range]) -> None:
    """Put grants back at the front of `queue`, in their order."""
    queue.extendleft(reversed([found for grant in grants for found in state.in_flight.pop(grant)[1]]))


def _reclaim(state: BatchDispatcher, worker: int) -> None:
    """Return a worker's reserved and in-flight batches to the pool."""
    _unreserve(state, worker)
    held = [grant for grant, (holder, _) in state.in_flight.items() if holder == worker and grant not in state.deferred]
    _requeue(state, held, state.pool)


def _unreserve(state: BatchDispatcher, worker: int) -> None:
    state.pool.extendleft(reversed(state.reserved.pop(worker, ())))


def _serve_stalled(state: BatchDispatcher) -> list[Action]:
    """Assign returned batches to stalled workers, first come, first served."""
    actions: list[Action] = []
    while state.pool:
        worker = next((w for w, epoch in state.stalled.items() if epoch == state.epoch), None)
        if worker is None or (granted := _assign(state, worker)) is None:
            break
        del state.stalled[worker]
        actions += [Resumed(worker), granted]
    return actions


def _is_epoch_complete(state: BatchDispatcher) -> bool:
    """Return whether all data is used or every worker broke out. Without workers, remaining data keeps it open."""
    all_stalled = bool(state.workers) and state.workers.keys() <= state.stalled.keys()
    if all_stalled and all(epoch > state.epoch for epoch in state.stalled.values()):
        return not state.deferred
    if state.examples:
        return _is_exhausted(state) and not (state.in_flight or state.busy or any(state.reserved.values()))
    return all_stalled


def _maybe_end_epoch(state: BatchDispatcher) -> list[Action]:
    """End the epoch if it is complete. Workers that are waiting for a later epoch start that one."""
    if not state.is_open or state.awaited or not _is_epoch_complete(state):
        return []
    ended, state.is_open = state.epoch, False
    waiting, state.stalled = state.stalled, {}
    abandoned = 0 if _is_exhausted(state) else count(state.pool)
    actions: list[Action] = [EpochEnded(ended, state.used, state.skipped, abandoned)]
    for worker, epoch in sorted(waiting.items(), key=lambda item: item[1]):
        actions.append(Resumed(worker))
        actions += [EpochOver(worker, epoch)] if epoch <= ended else _request(state, worker, epoch, wait=True)
    return actions
