"""A worker's half of the protocol: its conversations with the sequencer, each written down once, in order. Pure.

A conversation is a generator: it yields what is to be done next, is sent what came of that, and returns when the loop
may go on. A live worker holds one at a time, in the places where a script would compute in one process, and stands
still where it waits. A simulated worker is a small loop over the same conversations, on virtual time.

Any of them may find that this worker was taken for lost while it slept. It then takes part again, as its next
incarnation and with nothing in hand, and asks once more.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from dataclasses import dataclass, field
from typing import Any, TypeVar

from paceline.protocol import messages as m


class Lapsed(Exception):
    """This worker was taken for lost while it slept: nobody will answer what it asked."""


class Do:
    """What is to be done in a conversation."""


@dataclass(frozen=True, slots=True)
class Connect(Do):
    """Leave the links to all servers, call `Contributor.renew`, and greet them over new ones."""


@dataclass(frozen=True, slots=True)
class Say(Do):
    """Send a message to the sequencer."""

    message: m.Message


@dataclass(frozen=True, slots=True)
class Hear(Do):
    """Wait for a message of one of these kinds from the sequencer, which is the answer (`Contributor.heard`). Where
    that may have to wait for `others`, the user can interrupt it: this worker has broken off then."""

    kinds: tuple[type[m.Message], ...]
    others: bool = False


DEALT = (m.Granted, m.Empty, m.Over)
"""What a worker gets that asks for a batch."""

MOST_AHEAD = 64

Result = TypeVar("Result")
Talk = Generator[Do, Any, Result]


def blocking(function: Callable[[], Result]) -> Talk[Result]:
    """What a live worker does by itself, as a conversation."""
    yield from ()
    return function()


class Values:
    """How a worker comes to hold everybody's values: by the exchange that it takes part in. Here, not at all."""

    def come_back(self) -> Talk[object]:
        """Take part again, from the newest values."""
        return self.wait()

    def wait(self) -> Talk[None]:
        """Until all values are here that are on their way."""
        yield from ()

    def settle(self) -> Talk[None]:
        """What the script has changed since the last step holds for all from now on."""
        yield from ()

    def refresh(self, now: m.Now | None = None) -> Talk[None]:
        """Take in the newest values, or those that are on their way `now`."""
        yield from ()

    def catch_up(self) -> Talk[None]:
        """Hold what all have, whatever the script has done to the model."""
        return self.refresh()

    def take_last(self, versions: Sequence[int]) -> Talk[None]:
        """Take in the run's final values."""
        yield from ()


@dataclass(slots=True)
class Contributor:
    """A worker's place in the run. `values` are set when it joins."""

    incarnation: int = 0
    values: Values = field(default_factory=Values)
    stopped: bool = False
    """Whether training has ended for this worker."""
    is_lost: bool = False
    """Whether it was taken for lost, and has to take part again before anybody answers."""
    broke_off: bool = False
    """Whether it has not waited for its last answer: only its next incarnation can ask again."""
    is_far: bool = False
    """Whether the sequencer's answers take long: then batches are asked for while others are computed."""
    _ahead: int = 1
    """How many: one more each time that it had to wait all the same."""
    _asked: int = 0
    """For how many it has asked."""
    _in_vain: int = 0
    """How many answers will come that it has no use for."""
    _taken: int = -1
    """The newest grant that the loop knows of."""
    _inbox: list[m.Message] = field(default_factory=list)
    _newest_grant: int = -1
    _lost_grant: int = -1
    _ordered: tuple[int, int] | None = None

    # What it hears ----------------------------------------------------------------------------------------------------

    def hear(self, message: m.Message) -> None:
        """The sequencer says something."""
        match message:
            case m.Lapsed():
                self.is_lost = True
                return
            case m.Granted(grant):
                self._newest_grant = grant
            case m.Group():  # what was to be done in an earlier one is void
                self._inbox = [other for other in self._inbox if not isinstance(other, m.Fill | m.Group)]
        self._inbox.append(message)

    def heard(self, kinds: tuple[type[m.Message], ...]) -> Any:
        """The first message of one of these kinds, if it is here."""
        for place, message in enumerate(self._inbox):
            if isinstance(message, kinds):
                return self._inbox.pop(place)
        return None

    @property
    def is_released(self) -> bool:
        """Whether a step result that lets training continue is waiting to be read."""
        return any(isinstance(message, m.Go) and not message.stop for message in self._inbox)

    @property
    def has_new_group(self) -> bool:
        """Whether this worker is to sum with others than before, and has not taken notice."""
        return any(isinstance(message, m.Group) for message in self._inbox)

    def renew(self) -> None:
        """The old links are left: what came over them counts no longer, and what was granted is others'."""
        self.incarnation += 1
        self.is_lost = self.broke_off = False
        self._asked = self._in_vain = 0
        self._lost_grant = self._newest_grant
        self._inbox.clear()

    @property
    def must_return(self) -> bool:
        """Whether only its next incarnation will be answered."""
        return self.is_lost or self.broke_off

    def holds(self, grant: int | None) -> bool:
        """Whether a batch that this worker was granted is not another's by now."""
        return grant is None or grant > self._lost_grant

    # Asking -----------------------------------------------------------------------------------------------------------

    def persist(self, request: Callable[[], Talk[Result]]) -> Talk[Result]:
        """Make a request; where this worker was taken for lost meanwhile, take part again, and make it once more."""
        while True:
            try:
                if self.must_return:
                    yield Connect()
                    yield from self.values.come_back()
                return (yield from request())
            except Lapsed:
                self.is_lost = True

    def attempt(self, step: Callable[[], Talk[object]], in_vain: bool) -> Talk[bool]:
        """Make a step, if all that it is made of is still this worker's; whether it was made. Where this worker was
        taken for lost since the step began (`in_vain`) or is so now, the next begins from the newest values."""
        if not (in_vain or self.must_return):
            try:
                yield from step()
            except Lapsed:
                self.is_lost = True
            else:
                return True
        yield from self.persist(Values().wait)
        return False

    # Data -------------------------------------------------------------------------------------------------------------

    def draw(self, order: m.Order) -> Talk[m.Granted | None]:
        """The next batch of the epoch that has this order, or None where there is none at present."""
        return self.persist(lambda: self._draw(order))

    def _draw(self, order: m.Order) -> Talk[m.Granted | None]:
        if self._ordered != (order.epoch, self.incarnation):
            self._ordered = order.epoch, self.incarnation
            yield Say(order)
        answer = None
        if self._asked and not any(isinstance(message, DEALT) for message in self._inbox):
            self._ahead = min(self._ahead + 1, MOST_AHEAD)
        while self._asked and not isinstance(answer, m.Granted):
            answer = yield from self._dealt()
            self._asked -= 1
        if not isinstance(answer, m.Granted):  # something may have come back since
            yield Say(m.Take(order.epoch, wait=False))
            answer = yield from self._dealt()
        if not isinstance(answer, m.Granted):
            return None
        while self.is_far and self._asked < self._ahead:
            yield Say(m.Take(order.epoch, wait=False))
            self._asked += 1
        return answer

    def _dealt(self, others: bool = False) -> Talk[m.Granted | m.Empty | m.Over]:
        """What this worker gets that takes a batch. First come the answers that it has not waited for."""
        while True:
            answer = yield Hear(DEALT, others)
            if not self._in_vain:
                self._taken = answer.grant if isinstance(answer, m.Granted) else self._taken
                return answer
            self._in_vain -= 1

    def put_back(self, grants: tuple[int, ...]) -> Talk[None]:
        """The loop leaves the epoch: these batches, and those that were asked for, are the next that it takes."""
        since = self._taken if self._asked else None
        self._in_vain, self._asked = self._in_vain + self._asked, 0
        if grants or since is not None:
            yield Say(m.GiveBack(grants, since=since))

    def stand(self, epoch: int) -> Talk[m.Granted | None]:
        """Nothing is left to draw: wait until something comes back, or, with None, until the epoch is over for all.
        The others may have gone on meanwhile: the values come with which all do."""
        answer = yield from self.persist(lambda: self._stand(epoch))
        yield from self.values.refresh(answer.now)
        if isinstance(answer, m.Granted):
            return answer
        self.stopped = self.stopped or answer.stop
        return None

    def _stand(self, epoch: int) -> Talk[m.Granted | m.Over]:
        yield from self.values.settle()
        yield Say(m.Take(epoch, wait=True))
        answer = yield from self._dealt(others=True)
        assert not isinstance(answer, m.Empty)
        return answer

    # Cuts -------------------------------------------------------------------------------------------------------------

    def catch_up(self) -> Talk[None]:
        """The script has come to where the run was resumed: what it has changed in the model until then is undone, as
        it was made long ago, and what it changes from now on holds."""
        yield from self.values.catch_up()
        yield Say(m.CaughtUp())

    # The end ----------------------------------------------------------------------------------------------------------

    def finish(self, last: m.Finished | m.Failed) -> Talk[m.Bye]:
        """Leave the run; who is told to save has the final values then."""
        self.broke_off = False  # it leaves without the answer
        if isinstance(last, m.Finished):
            yield from self.values.wait()
        bye = yield from self.persist(lambda: self._finish(last))
        if bye.save:
            yield from self.values.take_last(bye.versions)
        return bye

    def _finish(self, last: m.Finished | m.Failed) -> Talk[m.Bye]:
        if isinstance(last, m.Finished):
            yield from self.values.settle()
        yield Say(last)
        return (yield Hear((m.Bye,)))
