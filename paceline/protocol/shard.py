"""A server shard's state machine. It tracks which gradient chunks have arrived; the driver holds the bytes."""

from collections import Counter
from dataclasses import dataclass, field

from paceline.model.layout import Layout
from paceline.policies.core import Key
from paceline.protocol import messages as m
from paceline.utils.records import Record


class Store(Record):
    """Keep the payload of one chunk of a contribution."""

    key: Key
    push: m.Push


class Discard(Record):
    """Drop all payloads kept under these keys."""

    keys: tuple[Key, ...]


Command = (
    m.ComputeNorm
    | m.Update
    | m.SendWeights
    | m.ForgetWorker
    | m.SaveTables
    | m.ResolveEdit
    | m.SendOptimizerState
    | m.SaveCheckpoint
    | m.HoldsInitial
)


class Execute(Record):
    """Run a coordinator command on the shard's tensors."""

    command: Command


class Reply(Record):
    """Send a message to the coordinator."""

    message: m.Message


class ReportStaged(Record):
    """Send the result of `report` to the coordinator, after handling all messages that have already arrived."""


Action = Store | Discard | Execute | Reply | ReportStaged


@dataclass(slots=True)
class ShardState:
    """The bookkeeping of one shard.

    `chunk_optimizers` maps each non-frozen chunk to its optimizer group. `staged` holds the stored attempt of each
    chunk of a contribution. `steps` holds the last settled step per (worker, incarnation, optimizer index), so that
    duplicates are ignored. `unreported` contributions, with their counts of repeated pushes, are reported once
    `together` are `complete`.
    """

    chunk_optimizers: dict[int, int]
    to_init: set[int]
    sizes: Counter[int] = field(init=False)
    """The number of chunks of each optimizer group on this shard."""
    versions: Counter[int] = field(default_factory=Counter)
    staged: dict[Key, dict[int, int]] = field(default_factory=dict)
    steps: dict[tuple[int, int, int], int] = field(default_factory=dict)
    departed: dict[int, int] = field(default_factory=dict)
    complete: set[Key] = field(default_factory=set)
    unreported: dict[Key, int] = field(default_factory=dict)
    together: int = 1
    report_scheduled: bool = False

    def __post_init__(self) -> None:
        self.sizes = Counter(self.chunk_optimizers.values())


def create_shard(layout: Layout, index: int) -> ShardState:
    """Return the initial state of shard `index`."""
    chunks = layout.of_shard(index)
    chunk_optimizers = {chunk.index: chunk.optimizer_index for chunk in chunks if chunk.kind != "frozen"}
    chunk_optimizers |= {layout.table_chunk(table): index for table, index in enumerate(layout.table_optimizers)}
    return ShardState(chunk_optimizers, {chunk.index for chunk in chunks})


def initialised(shard: ShardState, chunk: int) -> list[Action]:
    """Record that a chunk's initial weights have arrived."""
    if chunk not in shard.to_init:
        return []
    shard.to_init.discard(chunk)
    return [] if shard.to_init else [Reply(m.ShardInitialised())]


def push(shard: ShardState, worker: int, incarnation: int, message: m.Push) -> list[Action]:
    """Stage a gradient for one of `shard.chunk_optimizers`. Ignore duplicates and chunks from departed workers."""
    optimizer_index = shard.chunk_optimizers[message.chunk]
    key = (worker, incarnation, optimizer_index, message.step)
    held = shard.staged.get(key, {})
    settled = shard.steps.get(key[:3], -1)
    known = held.get(message.chunk, -1) >= message.attempt
    if known or message.step <= settled or incarnation <= shard.departed.get(worker, -1):
        return []
    held = shard.staged.setdefault(key, {})
    held[message.chunk] = message.attempt
    actions: list[Action] = [Store(key, message)]
    if len(held) < shard.sizes[optimizer_index]:
        return actions
    shard.complete.add(key)
    shard.unreported[key] = sum(held.values())
    return actions + _schedule_report(shard)


def _schedule_report(shard: ShardState) -> list[Action]:
    """Ask for a report if enough contributions are complete for the policy to act."""
    if shard.report_scheduled or not shard.unreported or len(shard.complete) < shard.together:
        return []
    shard.report_scheduled = True
    return [ReportStaged()]


def report(shard: ShardState) -> m.Staged:
    """Return and clear the unreported contributions."""
    unreported = shard.unreported
    shard.unreported = {}
    shard.report_scheduled = False
    return m.Staged(tuple(unreported.items()))


def handle_command(shard: ShardState, message: m.Message) -> list[Action]:
    """Handle a coordinator command. Every shard receives the same sequence."""
    match message:
        case m.Update(version, terms, optimizer_index=optimizer_index, together=together):
            for key, _, _ in terms:
                _settle(shard, key)
            shard.versions[optimizer_index] = version
            shard.together = together
            return [Execute(message), *_schedule_report(shard)]
        case m.FlushStaged():
            shard.together = 1
            return _schedule_report(shard)
        case m.DropGradient(key):
            _settle(shard, key)
            return [Discard((key,))]
        case m.ForgetWorker(worker, incarnation, but):
            shard.departed[worker] = max(incarnation, shard.departed.get(worker, -1))
            keys = tuple(key for key in shard.staged if key[:2] == (worker, incarnation) and key not in but)
            for key in keys:
                _remove(shard, key)
            for settled in [each for each in shard.steps if each[:2] == (worker, incarnation)]:
                del shard.steps[settled]
            return [Discard(keys), Execute(message)]
    return [Execute(message)] if isinstance(message, Command) else []


def _remove(shard: ShardState, key: Key) -> None:
    shard.staged.pop(key, None)
    shard.complete.discard(key)
    shard.unreported.pop(key, None)


def _settle(shard: ShardState, key: Key) -> None:
    _remove(shard, key)
    if key[1] > shard.departed.get(key[0], -1):
        shard.steps[key[:3]] = max(key[3], shard.steps.get(key[:3], -1))
