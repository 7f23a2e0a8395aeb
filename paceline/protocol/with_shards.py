"""A worker's conversations where shards hold the values: gradients go there, and the new values come back. Pure."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field

from paceline.protocol import messages as m
from paceline.protocol.contributor import Contributor, Do, Hear, Say, Talk, Values
from paceline.state.layout import Layout


@dataclass(frozen=True, slots=True)
class Upload(Do):
    """Send the initial values of these pieces to their shards."""

    pieces: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Receive(Do):
    """Take values into the model as they come (`Arrived.take`), until these pieces are there."""

    pieces: frozenset[int]


@dataclass(frozen=True, slots=True)
class Digest(Do):
    """The answer is a hash over the values that the model holds; "" where others may have changed them by now."""


@dataclass(frozen=True, slots=True)
class Edits(Do):
    """Send what the script has changed in the model since the last step to the shards. The answer is whether there is
    anything."""


@dataclass(frozen=True, slots=True)
class Meanwhile(Do):
    """The shards are at work on the gradient: now is the time for what need not be done before."""


@dataclass(slots=True)
class Arrived:
    """The values that a worker has at hand: `versions` of each part, but for the `missing` pieces, which are on their
    way. Of buffers that go with every part, those of the `newest` hold, which was updated last. Another thread may
    `hear`."""

    layout: Layout
    parts: int
    versions: list[int] = field(init=False)
    missing: set[int] = field(default_factory=set)
    newest: int = 0
    _here: dict[tuple[int, int], dict[int, m.Values]] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.versions = [0] * self.parts

    def expect(self, versions: Iterable[tuple[int, int]], everything: bool) -> None:
        """These versions of parts are on their way; of frozen pieces too, with `everything`."""
        for part, version in versions:
            self.versions[part] = version
            self.missing |= {
                piece.index
                for piece in self.layout.pieces
                if piece.part == part and (everything or piece.kind != "frozen")
            }
            for old in [cut for cut in list(self._here) if cut[0] == part and cut[1] < version]:
                del self._here[old]

    def hear(self, values: m.Values) -> None:
        """A piece has come, maybe before it is expected."""
        part = self.layout.pieces[values.piece].part
        self._here.setdefault((part, values.version), {})[values.piece] = values

    def has_next(self, part: int) -> bool:
        """Whether all pieces of a part's next version have arrived."""
        here = self._here.get((part, self.versions[part] + 1), {})
        return bool(here) and all(piece.index in here for piece in self.layout.of_part(part))

    def take(self) -> list[m.Values]:
        """The missing pieces that have come: they go into the model now."""
        found = []
        for cut in enumerate(self.versions):
            here = self._here.get(cut, {})
            found += [here.pop(piece) for piece in sorted(self.missing & here.keys())]
        self.missing.difference_update(values.piece for values in found)
        return found

    def forget(self) -> None:
        """What has come, and what was expected, is of no use any more."""
        self.missing.clear()
        self._here.clear()


class WithShards(Values):
    """Of a worker that registers with the result of `register()`, each time it joins."""

    def __init__(self, place: Contributor, register: Callable[[], m.Register], arrived: Arrived) -> None:
        self.arrived = arrived
        self._place = place
        self._register = register
        self._entered: tuple[int, m.Go] | None = None
        self._is_torn = False
        """Whether new values may be in a part of the model though leave to go on was not heard, which one that was
        interrupted never hears."""

    def join(self) -> Talk[m.Go]:
        """Take part from now on, with the values that everybody has."""
        return self._place.persist(self._join)

    def _join(self) -> Talk[m.Go]:
        if self._entered is not None and self._entered[0] == self._place.incarnation:
            return self._entered[1]
        return (yield from self.come_back())

    def come_back(self) -> Talk[m.Go]:
        self._is_torn = True
        yield Say(self._register())
        answer = yield Hear((m.Provide, m.Go), others=True)
        if isinstance(answer, m.Provide):
            yield Upload(answer.pieces)
            answer = yield Hear((m.Go,))
        go: m.Go = answer
        self.arrived.newest = go.versions.index(max(go.versions))  # most likely
        self.arrived.expect(enumerate(go.versions), everything=True)
        yield from self._receive()
        digest = yield Digest()  # A late joiner hashes too, to recognise later rewrites of the weights it received.
        if digest and not any(go.versions):
            yield Say(m.Digest(digest))
        self._place.stopped, self._is_torn = go.stop, False
        self._entered = self._place.incarnation, go
        return go

    def contribute(self, part: int, push: Callable[[], Talk[m.Announce]]) -> Talk[m.Go]:
        """Give the gradient of a part's step, and wait to be let on: the new values are on their way then."""
        yield from self.offer(push)
        return (yield from self.collect(part))

    def offer(self, push: Callable[[], Talk[m.Announce]]) -> Talk[None]:
        """Give the gradient of a step. `push` sends what has not left yet of it to the shards, then what the script has
        changed in the model, and gives the announcement of it."""
        yield from self._receive()
        yield Say((yield from push()))
        yield Meanwhile()

    def collect(self, part: int) -> Talk[m.Go]:
        """Wait to be let on after a part's step."""
        self._is_torn = True
        go: m.Go = yield Hear((m.Go,), others=True)
        self._is_torn = False
        self._place.stopped = self._place.stopped or go.stop
        self.arrived.newest = part
        self.arrived.expect(enumerate(go.versions) if go.everything else [(part, go.version)], go.everything)
        return go

    def need(self, pieces: Iterable[int]) -> Talk[None]:
        """Until these pieces are here, as far as they are still missing."""
        needed = frozenset(pieces)
        yield from self._place.persist(lambda: self._receive(needed))

    def wait(self) -> Talk[None]:
        yield from self.need(self.arrived.missing)

    def _receive(self, pieces: frozenset[int] | None = None) -> Talk[None]:
        missing = frozenset(self.arrived.missing if pieces is None else self.arrived.missing & pieces)
        if missing:
            yield Receive(missing)

    def settle(self) -> Talk[None]:
        if self._is_torn:
            return
        yield from self._receive()  # what comes meanwhile is no change of the script's
        if (yield Edits()):
            yield Say(m.Changed())

    def refresh(self, now: m.Now | None = None) -> Talk[None]:
        if now is None:
            yield from self.wait()
            now = yield from self._place.persist(self._fetch)
        self.arrived.expect(enumerate(now.versions), now.everything)
        yield from self.wait()

    def _fetch(self) -> Talk[m.Now]:
        yield from self.settle()
        yield Say(m.Fetch())
        return (yield Hear((m.Now,)))

    def take_last(self, versions: Sequence[int]) -> Talk[None]:
        self.arrived.expect(enumerate(versions), everything=True)
        yield from self.wait()
