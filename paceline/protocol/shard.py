"""A shard's half of the protocol: which contributions it holds in whole, and what to do with them. Pure: the driver
keeps the bytes and carries out what is said here."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field

from paceline.policies.core import Key
from paceline.protocol import messages as m
from paceline.state.layout import Layout


@dataclass(frozen=True, slots=True)
class Store:
    """Keep the payload of one piece of a contribution."""

    key: Key
    push: m.Push


@dataclass(frozen=True, slots=True)
class Discard:
    """Drop all payloads kept under these keys."""

    keys: tuple[Key, ...]


Order = m.Reduce | m.Update | m.Send | m.Forget | m.Keep | m.Adopt | m.SendState | m.SaveCut | m.HoldsInitial


@dataclass(frozen=True, slots=True)
class Do:
    """Carry out an order on the values."""

    order: Order


@dataclass(frozen=True, slots=True)
class Tell:
    """Send a message to the sequencer."""

    message: m.Message


@dataclass(frozen=True, slots=True)
class Report:
    """Send the sequencer what `report` says, once all is taken in that came at the same time."""


Action = Store | Discard | Do | Tell | Report


@dataclass(slots=True)
class Shard:
    """Pieces of contributions by key, with the attempt that is held of each. `parts` tells of which part each piece is
    that changes; `steps` holds the last step of each (worker, incarnation, part) that is settled, so that a message
    that comes twice changes nothing. `whole` are the contributions that are here in whole, `news` those of them that
    the sequencer is yet to hear of, and how many pieces came again; it hears once there are as many as `together`."""

    parts: dict[int, int]
    to_init: set[int]
    sizes: Counter[int] = field(init=False)
    """How many pieces each part has here."""
    versions: Counter[int] = field(default_factory=Counter)
    staged: dict[Key, dict[int, int]] = field(default_factory=dict)
    steps: dict[tuple[int, int, int], int] = field(default_factory=dict)
    gone: dict[int, int] = field(default_factory=dict)
    whole: set[Key] = field(default_factory=set)
    news: dict[Key, int] = field(default_factory=dict)
    together: int = 1
    reports: bool = False

    def __post_init__(self) -> None:
        self.sizes = Counter(self.parts.values())


def lay_open(layout: Layout, index: int) -> Shard:
    """The shard `index` of a layout, which holds nothing yet."""
    mine = layout.of_shard(index)
    parts = {piece.index: piece.part for piece in mine if piece.kind != "frozen"}
    parts |= {layout.table_piece(table): part for table, part in enumerate(layout.table_parts)}
    return Shard(parts, {piece.index for piece in mine})


def initialised(shard: Shard, piece: int) -> list[Action]:
    """The initial values of a piece are here."""
    if piece not in shard.to_init:
        return []
    shard.to_init.discard(piece)
    return [] if shard.to_init else [Tell(m.Initialised())]


def push(shard: Shard, worker: int, incarnation: int, message: m.Push) -> list[Action]:
    """A piece of a contribution is here. Repeats, and what a lost worker sent, are ignored. The pieces must be of
    `shard.parts`."""
    part = shard.parts[message.piece]
    key = (worker, incarnation, part, message.step)
    held = shard.staged.get(key, {})
    settled = shard.steps.get(key[:3], -1)
    known = held.get(message.piece, -1) >= message.attempt
    if known or message.step <= settled or incarnation <= shard.gone.get(worker, -1):
        return []
    held = shard.staged.setdefault(key, {})
    held[message.piece] = message.attempt
    actions: list[Action] = [Store(key, message)]
    if len(held) < shard.sizes[part]:
        return actions
    shard.whole.add(key)
    shard.news[key] = sum(held.values())
    return actions + _tell(shard)


def _tell(shard: Shard) -> list[Action]:
    """Have the sequencer hear of the news, where they may be enough for it to decide something."""
    if shard.reports or not shard.news or len(shard.whole) < shard.together:
        return []
    shard.reports = True
    return [Report()]


def report(shard: Shard) -> m.Staged:
    """What the sequencer is to hear of now."""
    news, shard.news, shard.reports = shard.news, {}, False
    return m.Staged(tuple(news.items()))


def order(shard: Shard, message: m.Message) -> list[Action]:
    """The sequencer orders; orders come in one sequence, the same on every shard."""
    match message:
        case m.Update(version, terms, part=part, together=together):
            for key, _, _ in terms:
                _settle(shard, key)
            shard.versions[part], shard.together = version, together
            return [Do(message), *_tell(shard)]
        case m.Hurry():
            shard.together = 1
            return _tell(shard)
        case m.Reduce() | m.Send() | m.Keep() | m.Adopt() | m.SendState() | m.SaveCut() | m.HoldsInitial():
            return [Do(message)]
        case m.Drop(key):
            _settle(shard, key)
            return [Discard((key,))]
        case m.Forget(worker, incarnation, but):
            shard.gone[worker] = max(incarnation, shard.gone.get(worker, -1))
            keys = tuple(key for key in shard.staged if key[:2] == (worker, incarnation) and key not in but)
            for key in keys:
                _remove(shard, key)
            for settled in [each for each in shard.steps if each[:2] == (worker, incarnation)]:
                del shard.steps[settled]
            return [Discard(keys), Do(message)]
    return []


def _remove(shard: Shard, key: Key) -> None:
    shard.staged.pop(key, None)
    shard.whole.discard(key)
    shard.news.pop(key, None)


def _settle(shard: Shard, key: Key) -> None:
    _remove(shard, key)
    if key[1] > shard.gone.get(key[0], -1):
        shard.steps[key[:3]] = max(key[3], shard.steps.get(key[:3], -1))
