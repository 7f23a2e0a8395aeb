"""A worker without a model: the plain loop, over the conversations that a live worker has too. Pure, as the rest of the
protocol: a driver carries its messages and lets its computations take their time."""

from __future__ import annotations

import copy
from dataclasses import dataclass
from typing import Any, ClassVar

from paceline.cadence import Every
from paceline.members.ledger import count
from paceline.protocol import contributor as talks
from paceline.protocol import messages as m
from paceline.protocol.contributor import Contributor, Do, Lapsed, Talk
from paceline.protocol.with_shards import Arrived, Digest, Edits, Receive, Upload, WithShards
from paceline.state.layout import Layout


@dataclass(frozen=True, slots=True)
class Say(Do):
    """Send `message` with a payload of `nbytes` to `server`."""

    server: int
    message: m.Message
    nbytes: int = 0


@dataclass(frozen=True, slots=True)
class Compute(Do):
    """Work through `batches` batches, then call `computed()`."""

    batches: int


@dataclass(frozen=True, slots=True)
class Meet:
    """Sum gradients of a part with the others of this group, or, without a part, have all take over one member's
    values; then call `met(generation)`. See `paceline.simulate.member`."""

    group: m.Group
    part: int | None


@dataclass(frozen=True, slots=True)
class ComeBack:
    """Put `again()` in this worker's place, which was taken for lost."""


@dataclass(frozen=True, slots=True)
class Done(Do):
    """The loop over the epochs has ended."""


Action = Say | Compute | Meet | ComeBack | Done


EACH = Every()


class Worker:
    """Takes a batch, computes, contributes, and so on for `epochs` epochs; with data of its own, which the ledger does
    not share out, for so many steps.

    A step takes `accumulate` batches, fewer where the data ends, and is one of each of the model's optimizers; `every`
    so many of them, of `steps` in all, there is an exchange. Where
    the next values come `late`, computing begins without them. `doing` is what it is at now.
    """

    values_by: ClassVar[type[WithShards]] = WithShards

    def __init__(
        self,
        rank: int,
        incarnation: int,
        register: m.Register,
        layout: Layout,
        epochs: int,
        accumulate: int,
        late: bool = False,
        every: Every = EACH,
        steps: int = 0,
    ) -> None:
        self.rank = rank
        self.incarnation = incarnation
        self.place = Contributor(incarnation)
        self.steps = [0] * len(register.spec.optimizers)
        self.arrived = Arrived(layout, len(self.steps))
        self.doing: Do | None = None
        self._register = register
        self._layout = layout
        self._epochs = epochs
        self._accumulate = accumulate
        self._every, self._steps_in_all, self._batches = every, steps, 0
        self._late = late
        self._values = self.values_by(self.place, lambda: register, self.arrived)
        self._unheard = layout.shards
        self._loop = self._run()

    @property
    def step(self) -> int:
        """How many steps it has made."""
        return self.steps[0]

    @property
    def is_computing(self) -> bool:
        return isinstance(self.doing, Compute)

    def again(self) -> Worker:
        """The next incarnation of this worker, which goes on where this one stands in its loop."""
        self.place.renew()
        self.arrived.forget()
        again = copy.copy(self)
        again.incarnation, again._unheard = self.place.incarnation, self._layout.shards
        return again

    def prepare(self) -> list[Action]:
        """Greet the servers."""
        hello = m.Hello("worker", self.rank, self.incarnation)
        return [Say(server, hello) for server in range(self._layout.shards)]

    def hear(self, message: m.Message) -> list[Action]:
        """A server says something."""
        match message:
            case m.Hello():
                self._unheard -= 1
                return [] if self._unheard else self._go_on(None)
            case m.Values():
                self.arrived.hear(message)
                self.arrived.take()
            case _:
                self.place.hear(message)
        if not isinstance(self.doing, talks.Hear | Receive):
            return []
        if (answer := self._find(self.doing)) is not None:
            return self._go_on(answer)
        return self._go_on(Lapsed()) if self.place.is_lost else []

    def computed(self) -> list[Action]:
        """The gradient is there."""
        return self._go_on(None)

    # The loop ---------------------------------------------------------------------------------------------------------

    def _run(self) -> Talk[None]:
        """What a process does with the user's script."""
        last = yield from self._train()
        yield Done()
        bye = yield from self.place.finish(last)
        if bye.save:
            yield talks.Say(m.Saved())

    def _train(self) -> Talk[m.Finished | m.Failed]:
        """The script: how it has ended."""
        yield from self._prepare()
        for turn in range(self._epochs):
            if self._register.data.examples:
                yield from self._pass(m.Order(turn, self._register.data.examples))
            else:
                yield from self._step([])
        return m.Finished()

    def _prepare(self) -> Talk[None]:
        self.place.values = self._values
        yield from self._values.join()

    def _pass(self, order: m.Order) -> Talk[None]:
        """One epoch. Where several batches make a step, the loader looks one ahead to know the last."""
        place, looks_ahead = self.place, self._accumulate * self._every.most > 1
        window: list[m.Granted] = []
        batch = yield from place.draw(order)
        while not place.stopped:
            while batch is not None and not place.stopped:
                ahead = (yield from place.draw(order)) if looks_ahead else None
                if place.holds(batch.grant):
                    window.append(batch)
                if len(window) >= self._window() or (looks_ahead and ahead is None and window):
                    yield from self._step(window)
                    window = []
                elif place.is_far:  # so the next one is on its way meanwhile
                    yield Compute(1)
                batch = ahead if looks_ahead else (yield from place.draw(order))
            if place.stopped or (batch := (yield from place.stand(order.epoch))) is None:
                return

    def _window(self) -> int:
        """The batches behind the next exchange."""
        return self._accumulate * self._every.at(self._batches // self._accumulate, self._steps_in_all)

    def _step(self, window: list[m.Granted]) -> Talk[None]:
        """Compute, and step each optimizer."""
        incarnation = self.place.incarnation
        yield Compute(1 if window and self.place.is_far else len(window) or self._window())
        self._batches += len(window) or self._window()
        for part in range(len(self.steps)):
            held = [granted.grant for granted in window if self.place.holds(granted.grant)]
            in_vain = incarnation != self.place.incarnation or len(held) < len(window)
            if not (yield from self.place.attempt(lambda part=part: self._contribute(part, window), in_vain)):  # type: ignore[misc]
                held = [grant for grant in held if self.place.holds(grant)]
                if held and part == 0:
                    yield talks.Say(m.GiveBack(tuple(held)))
            self.steps[part] += 1

    def _contribute(self, part: int, window: list[m.Granted]) -> Talk[None]:
        yield from self._values.contribute(part, lambda: self._push(part, window))
        if not self._late:
            yield from self._values.wait()

    def _push(self, part: int, window: list[m.Granted]) -> Talk[m.Announce]:
        step = self.steps[part]
        for piece in self._layout.of_part(part):
            yield Say(piece.shard, m.Push(step, piece.index), piece.nbytes)
        weight = float(sum(count(granted.ranges) for granted in window)) if window else 1.0
        grants = () if part else tuple(granted.grant for granted in window)
        groups = self._register.spec.optimizers[part].groups
        return m.Announce(step, self.arrived.versions[part], weight, grants, groups, part=part)

    # What the conversations want --------------------------------------------------------------------------------------

    def _go_on(self, answer: Any) -> list[Action]:
        """Let the loop run until it waits for something; an exception is raised in it."""
        actions: list[Action] = []
        while True:
            try:
                do = self._loop.throw(answer) if isinstance(answer, BaseException) else self._loop.send(answer)
            except StopIteration:
                self.doing = None
                return actions
            self.doing, answer = do, None
            match do:
                case Compute():
                    return [*actions, do]
                case talks.Connect():
                    return [*actions, ComeBack()]
                case talks.Hear() | Receive():
                    if (answer := self._find(do)) is None:
                        if not self.place.is_lost:
                            return actions
                        answer = Lapsed()
                case Say() | Done():
                    actions.append(do)
                case talks.Say(message):
                    actions.append(Say(0, message))
                case Upload(indices):
                    pieces = [self._layout.pieces[index] for index in indices]
                    actions += [Say(piece.shard, m.Init(piece.index), piece.nbytes) for piece in pieces]
                case Digest():
                    answer = "same"
                case Edits():
                    answer = False

    def _find(self, awaited: talks.Hear | Receive) -> Any:
        """What it waits for, once that is here."""
        if isinstance(awaited, talks.Hear):
            return self.place.heard(awaited.kinds)
        self.arrived.take()
        return None if self.arrived.missing & awaited.pieces else awaited.pieces
