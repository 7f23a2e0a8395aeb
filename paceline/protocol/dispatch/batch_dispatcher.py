"""Assign batches to workers so that every example is used exactly once per epoch.

The dispatcher is a state machine in the coordinator, the process that directs a run. `epochs.py` passes each event to
`step`, and sends the resulting actions to the workers. In a normal training step:

1. A worker's loader sends `RequestBatch`, and gets `Assigned`. The batch is now *in flight*, under an id, its *grant*.
2. The worker computes a gradient, and the coordinator reports what became of it with `Settle`. The batch was used in an
   update, skipped, or put back to be assigned again.

A worker that finds no batch *stalls* until one is returned or the epoch ends, and updates do not wait for it meanwhile.

A batch consists of ranges of positions, which workers map to examples with a permutation computed from a common seed.
Until it is assigned, a range is either *reserved* for one worker, or in the *pool* for any. For example, an epoch of 10
examples opens with (0, 4) reserved for worker 0, (4, 8) for worker 1, and (8, 10) in the pool for the faster of them.
`batch_queues.py` holds and cuts these ranges.

A worker *breaks out* of an epoch if its script leaves the loop early, as with `break`. The others get its batches.
Two events show this:

- `LeaveEpoch` comes when the loop is left. It pools only the worker's reserved batches, and the worker does not stall.
- A `RequestBatch` with `wait` for a later epoch comes when the script starts its next loop. It also pools the worker's
  in-flight batches, except deferred ones, and the worker stalls. If all workers do this, the rest of the epoch is
  abandoned.
"""

from collections import deque
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

from paceline.policies.core import Paused, Resumed
from paceline.protocol.dispatch.batch_queues import MIN_SPLIT_BATCH, BatchQueues, merge_ranges, smallest_batch
from paceline.protocol.manifest import DataPosition, Range
from paceline.utils.records import Record

# Events ---------------------------------------------------------------------------------------------------------------


class AddWorker(Record):
    """A worker joins, with batch size `batch`."""

    worker: int
    batch: int


class RemoveWorker(Record):
    """A worker leaves, and its batches are reassigned."""

    worker: int


class StopAwaiting(Record):
    """Stop waiting for a replacement of this failed worker, although no other worker can load its data."""

    worker: int


class RequestBatch(Record):
    """A worker requests its next batch. If there is none, it gets `NoBatch`, or with `wait` it stalls until a batch is
    returned or the epoch ends. A worker waits only when it has no batch left to compute."""

    worker: int
    epoch: int
    wait: bool


class Settle(Record):
    """The outcome of in-flight batches.

    - "used": An update has used their gradient.
    - "deferred": Their gradient came too late for its update, and the next one will use it, even if their worker fails.
      They stay in flight until then.
    - "skipped": The script did not train on them, or their gradient was not finite. They count as done.
    - "returned": Their gradient was discarded, so they go back to the pool.
    - "kept": Their worker gave them back unused, as after `next(iter(loader))`. They are reserved for it again.
    """

    worker: int
    grants: tuple[int, ...]
    outcome: Literal["used", "deferred", "skipped", "returned", "kept"]


class LeaveEpoch(Record):
    """A worker has broken out of `epoch`, so its reserved batches go to the others."""

    worker: int
    epoch: int


class SetEpochSize(Record):
    """Set the size of a future epoch. The default is the size of the previous epoch."""

    epoch: int
    examples: int


class DivideBatches(Record):
    """Give the workers these `shares` of each global batch, until one joins or leaves.

    For example, `{0: 48, 1: 16}` replaces two batches of 32, so that the slower worker 1 has less to compute.
    """

    shares: dict[int, int]


class Stop(Record):
    """Training stops early, so no worker may stall any more."""


Event = (
    AddWorker | RemoveWorker | StopAwaiting | RequestBatch | Settle | LeaveEpoch | SetEpochSize | DivideBatches | Stop
)

# Actions --------------------------------------------------------------------------------------------------------------


class Assigned(Record):
    """The worker's next batch: the positions `ranges` of `epoch`, under the id `grant`."""

    worker: int
    grant: int
    epoch: int
    ranges: tuple[Range, ...]


class NoBatch(Record):
    """No batch is available now, but the epoch is not over."""

    worker: int


class EpochOver(Record):
    """The epoch has ended for this worker. `stopped` means that training has ended too."""

    worker: int
    epoch: int
    stopped: bool = False


class EpochEnded(Record):
    """An epoch has ended, with these counts of examples. The `abandoned` ones were left as all workers broke out."""

    epoch: int
    used: int
    skipped: int
    abandoned: int = 0


Action = Assigned | NoBatch | Paused | Resumed | EpochOver | EpochEnded
"""`Paused` and `Resumed` are not for the worker. They tell the coordinator when it stalls and when it goes on."""

# State ----------------------------------------------------------------------------------------------------------------


class InFlight(NamedTuple):
    """A batch that has been assigned, and whose outcome is not known yet."""

    worker: int
    ranges: tuple[Range, ...]


@dataclass(slots=True)
class BatchDispatcher:
    """The dispatcher's state, which `step` advances.

    "fixed" assignment reserves all batches round-robin when an epoch opens. "dynamic" reserves one per worker, so that
    no worker's epoch is empty, and pools the rest. Reserved batches return to the pool when workers fail or join.

    The last batch may be short; `drop_last` drops a remainder below the largest batch size. If workers take equally
    many steps (`is_even`), the remainder is split among them, and `drop_last` drops an incomplete *round*, which is one
    batch for each worker.

    With `examples = 0` each worker loads its own data, and an epoch ends when all of them have run out.
    """

    examples: int
    """The size of the current epoch."""
    drop_last: bool = False
    assignment: Literal["dynamic", "fixed"] = "dynamic"
    is_even: bool = False
    epoch: int = -1
    is_open: bool = False
    """Whether `epoch` is in progress. The first request for a batch of an epoch opens it."""
    workers: dict[int, int] = field(default_factory=dict)
    """The batch size of each worker."""
    shares: dict[int, int] = field(default_factory=dict)
    """The sizes from `DivideBatches`. They replace the batch sizes in whole rounds that are reserved from now on."""
    queues: BatchQueues = field(default_factory=BatchQueues)
    """The examples that are not assigned yet."""
    in_flight: dict[int, InFlight] = field(default_factory=dict)
    """The assigned batches, by grant."""
    deferred: set[int] = field(default_factory=set)
    """The grants of the in-flight batches that the next update will use."""
    stalled: dict[int, int] = field(default_factory=dict)
    """The epoch for which each stalled worker has requested a batch, in the order of the requests."""
    busy: set[int] = field(default_factory=set)
    """Workers whose scripts may still be working on a batch that is already used or skipped. They keep the epoch open
    until they stall or break out; see `_is_epoch_complete`."""
    epoch_sizes: dict[int, int] = field(default_factory=dict)
    """The sizes of future epochs."""
    stopped: bool = False
    next_grant: int = 0
    used: int = 0
    """The number of this epoch's examples that updates have used."""
    skipped: int = 0
    awaited: set[int] = field(default_factory=set)
    """Failed workers with their own data, which `missing_data.py` adds. No epoch ends until they are replaced."""


# Handling events ------------------------------------------------------------------------------------------------------


def step(state: BatchDispatcher, event: Event) -> list[Action]:
    """Apply one event and return the resulting actions."""
    match event:
        case RequestBatch(worker, epoch, wait):
            if worker not in state.workers:
                return [EpochOver(worker, epoch)]
            return _request(state, worker, epoch, wait)
        case Settle():
            return _settle(state, event)
        case AddWorker(worker, batch):
            return _add_worker(state, worker, batch)
        case RemoveWorker(worker):
            return _remove_worker(state, worker)
        case StopAwaiting(worker):
            state.awaited.discard(worker)
            return _maybe_end_epoch(state)
        case LeaveEpoch(worker, epoch):
            state.busy.discard(worker)
            if epoch == state.epoch:
                state.queues.unreserve(worker)
            return _serve_stalled(state) + _maybe_end_epoch(state)
        case SetEpochSize(epoch, examples):
            state.epoch_sizes[epoch] = examples
            return []
        case DivideBatches(shares):
            state.shares = shares
            if state.is_open:
                state.queues.divide(state, shares)
            return []
        case Stop():
            return _stop(state)


def _request(state: BatchDispatcher, worker: int, epoch: int, wait: bool) -> list[Action]:
    """Answer a `RequestBatch`, or stall its worker."""
    has_ended = epoch < state.epoch or (epoch == state.epoch and not state.is_open)
    if has_ended:
        return [EpochOver(worker, epoch)]
    if not state.is_open:
        _open_epoch(state, epoch)
    if epoch == state.epoch:  # Otherwise the worker asks for a later epoch, which must wait for the open one.
        assigned = _assign(state, worker)
        if assigned is not None:
            return [assigned]
    if not wait:
        return [NoBatch(worker)]
    return _stall(state, worker, epoch)


def _stall(state: BatchDispatcher, worker: int, epoch: int) -> list[Action]:
    """Let a worker wait for a batch of `epoch`. The open epoch may have been waiting only for this."""
    state.busy.discard(worker)
    if state.stopped:
        return [EpochOver(worker, epoch, stopped=True)]
    if epoch > state.epoch:
        # The worker's script has broken out of the open epoch, so the others take over its batches.
        _reclaim(state, worker)
    state.stalled[worker] = epoch
    return [Paused(worker), *_serve_stalled(state), *_maybe_end_epoch(state)]


def _assign(state: BatchDispatcher, worker: int) -> Assigned | None:
    """Put the worker's next batch in flight, if there is one."""
    ranges = state.queues.take(state, worker)
    if ranges is None:
        return None
    grant = state.next_grant
    state.next_grant += 1
    state.in_flight[grant] = InFlight(worker, ranges)
    return Assigned(worker, grant, state.epoch, ranges)


def _settle(state: BatchDispatcher, event: Settle) -> list[Action]:
    """Count the examples of finished batches, or put them back into a queue."""
    worker = event.worker
    # A grant may be listed twice. It may also be out of date, as when its examples have gone to another worker.
    grants = [
        grant
        for grant in dict.fromkeys(event.grants)
        if grant in state.in_flight and state.in_flight[grant].worker == worker
    ]
    if event.outcome == "deferred":
        state.deferred.update(grants)
        return []
    state.deferred.difference_update(grants)
    ranges = _pop_in_flight(state, grants)
    if event.outcome in ("returned", "kept"):
        # Reserving for a worker that has left would make it a part of the epoch again.
        is_reserved = event.outcome == "kept" and worker in state.workers
        state.queues.put_back(ranges, worker if is_reserved else None)
        return _serve_stalled(state) + _maybe_end_epoch(state)
    if event.outcome == "used":
        state.used += count(ranges)
    else:
        state.skipped += count(ranges)
    # A worker's entry exists even if nothing is reserved. `unreserve` deletes it when the worker breaks out or leaves.
    takes_part_in_epoch = worker in state.queues.reserved
    if grants and takes_part_in_epoch and worker not in state.stalled:
        state.busy.add(worker)
    return _maybe_end_epoch(state)


def _add_worker(state: BatchDispatcher, worker: int, batch_size: int) -> list[Action]:
    state.workers[worker] = batch_size
    state.shares = {}
    state.awaited.discard(worker)
    if state.is_open and state.assignment == "fixed" and state.queues.is_pool_exhausted(state):
        # All batches are reserved for the others, so the new worker would idle until the next epoch.
        state.queues.pool_all_but_next_batches(state)
    return _serve_stalled(state)


def _remove_worker(state: BatchDispatcher, worker: int) -> list[Action]:
    state.workers.pop(worker, None)
    state.shares = {}
    state.stalled.pop(worker, None)
    state.busy.discard(worker)
    _reclaim(state, worker)
    return _serve_stalled(state) + _maybe_end_epoch(state)


def _stop(state: BatchDispatcher) -> list[Action]:
    state.stopped = True
    actions: list[Action] = []
    for worker, epoch in state.stalled.items():
        actions += [Resumed(worker), EpochOver(worker, epoch, stopped=True)]
    state.stalled = {}
    return actions


def _reclaim(state: BatchDispatcher, worker: int) -> None:
    """Return a worker's reserved and in-flight batches to the pool. Deferred ones stay, as an update will use them."""
    state.queues.unreserve(worker)
    grants = [grant for grant, batch in state.in_flight.items() if batch.worker == worker]
    lost = [grant for grant in grants if grant not in state.deferred]
    state.queues.put_back(_pop_in_flight(state, lost))


def _pop_in_flight(state: BatchDispatcher, grants: list[int]) -> list[Range]:
    """Forget these grants, and return their ranges in order."""
    ranges: list[Range] = []
    for grant in grants:
        ranges += state.in_flight.pop(grant).ranges
    return ranges


def _serve_stalled(state: BatchDispatcher) -> list[Action]:
    """Assign returned batches to the workers that are stalled in the open epoch, first come, first served."""
    actions: list[Action] = []
    while state.queues.pool:
        worker = next((worker for worker, epoch in state.stalled.items() if epoch == state.epoch), None)
        if worker is None:
            break
        assigned = _assign(state, worker)
        if assigned is None:
            break
        del state.stalled[worker]
        actions += [Resumed(worker), assigned]
    return actions


# Opening and ending an epoch ------------------------------------------------------------------------------------------


def _open_epoch(state: BatchDispatcher, epoch: int) -> None:
    state.epoch = epoch
    state.is_open = True
    state.used = 0
    state.skipped = 0
    state.examples = state.epoch_sizes.get(epoch, state.examples)
    state.epoch_sizes = {later: size for later, size in state.epoch_sizes.items() if later > epoch}
    state.in_flight.clear()
    _distribute(state, [(0, _usable_examples(state))] if state.examples else [])


def _usable_examples(state: BatchDispatcher) -> int:
    """Return the epoch size, rounded down to whole rounds if both `drop_last` and `is_even` are set."""
    round_size = sum(state.workers.values())
    if state.drop_last and state.is_even and state.examples >= round_size:
        return state.examples - state.examples % round_size
    return state.examples


def _distribute(state: BatchDispatcher, ranges: list[Range]) -> None:
    """Fill the queues of the open epoch with these examples."""
    state.queues.fill(state, ranges, reserve_all=state.assignment == "fixed")
    if state.shares:
        state.queues.divide(state, state.shares)


def _is_epoch_complete(state: BatchDispatcher) -> bool:
    """Return whether all data is used or every worker broke out. Without workers, remaining data keeps it open.

    No worker may be `busy` either. After a step has used a worker's last batch, its script may still clamp weights or
    step another optimizer on that batch. Only stalling or breaking out shows that it has finished. The same holds for
    a skipped batch: the script may still use its gradient in an `optimizer.step()` below its `for` loop, and that
    update must not begin without this worker.
    """
    are_all_stalled = bool(state.workers) and state.workers.keys() <= state.stalled.keys()
    have_all_broken_out = are_all_stalled and all(epoch > state.epoch for epoch in state.stalled.values())
    if have_all_broken_out:
        return not state.deferred
    do_workers_load_own_data = not state.examples
    if do_workers_load_own_data:  # Each stalls when its data has run out.
        return are_all_stalled
    if state.in_flight or state.busy:
        return False
    return state.queues.is_pool_exhausted(state) and not any(state.queues.reserved.values())


def _maybe_end_epoch(state: BatchDispatcher) -> list[Action]:
    """End the epoch if it is complete. Workers that are waiting for a later epoch start that one."""
    if not state.is_open or state.awaited or not _is_epoch_complete(state):
        return []
    ended_epoch = state.epoch
    state.is_open = False
    waiting = state.stalled
    state.stalled = {}
    # Less than a batch is what `drop_last` drops. More is left only if all workers have broken out.
    abandoned = 0 if state.queues.is_pool_exhausted(state) else count(state.queues.pool)
    actions: list[Action] = [EpochEnded(ended_epoch, state.used, state.skipped, abandoned)]
    # The first request opens its epoch, so the earliest one must come first.
    for worker in sorted(waiting, key=lambda worker: waiting[worker]):
        requested_epoch = waiting[worker]
        actions.append(Resumed(worker))
        if requested_epoch <= ended_epoch:
            actions.append(EpochOver(worker, requested_epoch))
        else:
            actions += _request(state, worker, requested_epoch, wait=True)
    return actions


# Checkpoints ----------------------------------------------------------------------------------------------------------


def position(state: BatchDispatcher) -> DataPosition:
    """Return the state to checkpoint. In-flight batches count as unused, and stay with their worker if it is alive."""
    queues = state.queues
    # In the result, `own` has each worker's unused ranges, and `batches` has its batch size. An awaited worker appears
    # only in `own`, by which a resumed run recognizes it.
    held: dict[int, list[Range]] = {worker: [] for worker in (*queues.reserved, *sorted(state.awaited))}
    orphaned: list[Range] = []
    for _, batch in sorted(state.in_flight.items()):
        if batch.worker in state.workers:
            held.setdefault(batch.worker, []).extend(batch.ranges)
        else:
            orphaned.extend(batch.ranges)
    return DataPosition(
        assignment=state.assignment,
        epoch=state.epoch,
        is_open=state.is_open,
        examples=state.examples,
        used=state.used,
        skipped=state.skipped,
        pool=(*orphaned, *queues.pool),
        own={worker: (*ranges, *queues.reserved.get(worker, ())) for worker, ranges in held.items()},
        # Checkpoints do not store the shares of `DivideBatches`, so ranges that were cut by them must be cut anew.
        # An empty `batches` causes that: `resume` takes it for a change of the workers, and redistributes the ranges.
        batches={} if queues.divided else dict(state.workers),
    )


def resume(state: BatchDispatcher, position: DataPosition) -> None:
    """Restore a position before the first request. Redistribute if the workers or the assignment mode changed."""
    state.epoch = position.epoch
    state.is_open = position.is_open
    state.examples = position.examples
    state.used = position.used
    state.skipped = position.skipped
    has_same_batch_sizes = position.batches == state.workers
    if has_same_batch_sizes and position.assignment == state.assignment:
        state.queues.pool = deque(position.pool)
        state.queues.reserved = {worker: deque(ranges) for worker, ranges in position.own.items()}
    elif position.is_open:
        unused = list(position.pool)
        for ranges in position.own.values():
            unused += ranges
        _distribute(state, merge_ranges(unused))


# Queries --------------------------------------------------------------------------------------------------------------


def ranges(state: BatchDispatcher, grants: tuple[int, ...]) -> list[Range]:
    """Return the position ranges of those among these batches that are in flight."""
    found: list[Range] = []
    for grant in grants:
        if grant in state.in_flight:
            found += state.in_flight[grant].ranges
    return found


def assigned_since(state: BatchDispatcher, worker: int, grant: int) -> tuple[int, ...]:
    """Return the worker's in-flight batches that were assigned after `grant`, in order."""
    later = [other for other, batch in state.in_flight.items() if batch.worker == worker and other > grant]
    return tuple(sorted(later))


def is_divisible(state: BatchDispatcher) -> bool:
    """Return whether `DivideBatches` is allowed. A script that sets `drop_last` may rely on its batch size."""
    return state.examples > 0 and not state.drop_last and min(state.workers.values(), default=0) >= MIN_SPLIT_BATCH


def count(ranges: Iterable[Range]) -> int:
    """Return the number of positions in `ranges`."""
    return sum(stop - start for start, stop in ranges)


def count_assigned(state: BatchDispatcher) -> int:
    """Return the number of this epoch's examples that are used, skipped or in flight."""
    return state.used + state.skipped + sum(count(batch.ranges) for batch in state.in_flight.values())


def batches_per_epoch(examples: int, batches: Collection[int], drop_last: bool, is_even: bool = False) -> int:
    """Return how many batches the first worker gets from round-robin assignment with these batch sizes.

    For example, 21 examples with sizes 4 and 4 make two rounds. The other 5 give the first worker a third batch.
    """
    whole_rounds, remainder = divmod(examples, sum(batches))
    drops_last_round = drop_last and is_even and whole_rounds > 0
    if drops_last_round or remainder < smallest_batch(batches, drop_last):
        return whole_rounds
    return whole_rounds + 1
