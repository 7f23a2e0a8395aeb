"""The simulated worker for `via = "allreduce"`."""

import msgspec

from paceline.protocol import messages as m
from paceline.protocol.worker.requests import Coroutine
from paceline.protocol.worker.servers import ServerProtocol
from paceline.simulate.worker import Action, Collective, SendToServer, SimWorker


class LocalWeights(ServerProtocol):
    """Every member applies every update, so weights are never fetched."""

    def refresh(self, now: m.WeightsSent | None = None) -> Coroutine[None]:
        yield from ()


class AllReduceWorker(SimWorker):
    """Announces a contribution after its all-reduce, and retries if the group changes before the release.

    An idle worker contributes zeros. Messages that arrive meanwhile, or during a broadcast, wait in `_backlog`.
    """

    protocol_class = LocalWeights
    group: m.Group | None = None
    _in_flight: m.Announce | None = None
    _in_broadcast = False
    _backlog: tuple[m.Message, ...] = ()

    def next_incarnation(self) -> SimWorker:
        successor = super().next_incarnation()
        assert isinstance(successor, AllReduceWorker)
        successor.group = None
        successor._in_flight = None  # noqa: SLF001
        successor._in_broadcast = False  # noqa: SLF001
        successor._backlog = ()  # noqa: SLF001
        return successor

    def receive(self, message: m.Message) -> list[Action]:
        match message:
            case m.LeaseExpired():
                return super().receive(message)
            case m.Group():
                self._backlog = tuple(later for later in self._backlog if not isinstance(later, m.ContributeZeros))
                return self._enter_group(message)
            case m.Release(group=m.Group() as group):
                self._backlog = (msgspec.structs.replace(message, group=None), *self._backlog)
                self._in_flight = None
                return self._enter_group(group)
            case m.Release(step, version, optimizer_index=optimizer_index) if step < -1:
                self._in_flight = None
                self.arrived.versions[optimizer_index] = version
                return self._drain_backlog()
            case _ if self._in_broadcast or (self._in_flight is not None and self._in_flight.step < 0):
                self._backlog += (message,)
                return []
            case m.ContributeZeros(step, optimizer_index):
                version = self.arrived.versions[optimizer_index]
                return self._reduce(
                    m.Announce(step, version, 0.0, (), (), pushed=False, optimizer_index=optimizer_index)
                )
            case m.Release():
                self._in_flight = None
        return self._reduce_before_announce(super().receive(message))

    def computed(self) -> list[Action]:
        return self._reduce_before_announce(super().computed())

    def collective_done(self, generation: int) -> list[Action]:
        """Continue after a `Collective` action has finished."""
        assert self.group is not None
        if generation != self.group.generation:
            return []
        if self._in_broadcast:
            self._in_broadcast = False
            return [SendToServer(0, m.WeightsDigest("", generation)), *self._retry()]
        assert self._in_flight is not None
        return [SendToServer(0, msgspec.structs.replace(self._in_flight, generation=generation))]

    def _reduce_before_announce(self, actions: list[Action]) -> list[Action]:
        out: list[Action] = []
        for action in actions:
            match action:
                case SendToServer(_, m.Announce() as announce):
                    out += self._reduce(announce)
                case _:
                    out.append(action)
        return out

    def _reduce(self, announce: m.Announce) -> list[Action]:
        assert self.group is not None
        self._in_flight = msgspec.structs.replace(announce, groups=())  # workers use their own hyperparameters
        started = SendToServer(0, m.AllReduceStarted(announce.step, announce.optimizer_index, self.group.generation))
        collective = Collective(self.group, announce.optimizer_index)
        return [started, collective] if announce.step >= 0 else [collective]

    def _enter_group(self, group: m.Group) -> list[Action]:
        self.group = group
        self._in_broadcast = bool(group.new)
        return [Collective(group, None)] if self._in_broadcast else self._retry()

    def _retry(self) -> list[Action]:
        """Repeat an interrupted all-reduce in the new group. The coordinator asks again if it needs zeros."""
        announce = self._in_flight
        self._in_flight = None
        return self._reduce(announce) if announce is not None and announce.step >= 0 else self._drain_backlog()

    def _drain_backlog(self) -> list[Action]:
        out: list[Action] = []
        while self._backlog and not self._in_broadcast and self._in_flight is None:
            first = self._backlog[0]
            self._backlog = self._backlog[1:]
            out += self.receive(first)
        return out
