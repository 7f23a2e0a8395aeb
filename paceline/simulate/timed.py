"""The driver on virtual time for one host: what processes do takes their cores' time, and bytes are counted."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass
from functools import partial

import msgspec

from paceline.job import Job
from paceline.protocol import messages as m
from paceline.protocol import shard as shards
from paceline.simulate import worker as workers
from paceline.simulate.cores import Cores
from paceline.simulate.driver import Driver, Frame, Process
from paceline.simulate.interfaces import Interfaces
from paceline.simulate.throttle import ThrottledLink
from paceline.simulate.work import StepWork, of_piece
from paceline.simulate.worker import Worker
from paceline.state.layout import Piece

HEADER_BYTES = 24
"""What comes before a message on the wire; see `paceline.wire.frames`."""

_encode = msgspec.msgpack.Encoder().encode


@dataclass
class Step:
    """One step of a worker, in seconds: computing, until the last byte has left, until it was let on, until it had the
    new values. `bytes_in` and `bytes_out` count since its start."""

    worker: int
    step: int
    compute_s: float = 0.0
    send_s: float = 0.0
    others_s: float = 0.0
    pull_s: float = 0.0
    bytes_in: int = 0
    bytes_out: int = 0

    @property
    def total_s(self) -> float:
        return self.compute_s + self.send_s + self.others_s + self.pull_s


@dataclass
class Stage:
    """A part of computing: the piece that it awaits, and the one whose gradient is there after it."""

    alone_s: float
    awaits: int = -1
    leaves: Piece | None = None


class TimedDriver(Driver):
    """`steps` holds what each worker's steps took; `update_s` what each server's updates took, in order."""

    def __init__(
        self, job: Job, register: m.Register, epochs: int, compute_s: Callable[[int, int], float], work: StepWork
    ) -> None:
        self.steps: list[Step] = []
        self.update_s: dict[int, list[float]] = {index: [] for index in range(job.shards)}
        self._work = work
        self.cores = Cores(work.cores, lambda: self.now_s, self._at)
        self._interfaces = Interfaces(work.host_bits_per_s, lambda: self.now_s, self._at)
        self._throttled: dict[tuple[Process, Process, int], ThrottledLink] = {}
        self._orders: dict[int, deque[shards.Order]] = {index: deque() for index in range(job.shards)}
        self._sendings: dict[tuple[int, int], int] = {}
        self._traffic: dict[Worker, list[int]] = {}
        self._marks: dict[Worker, dict[str, float]] = {}
        self._stages: dict[Worker, deque[Stage]] = {}
        self._waits: dict[Worker, float] = {}
        self._waited_s: dict[Worker, float] = {}
        super().__init__(job, register, epochs, compute_s, float("inf"), work.latency_s, ())
        self.is_far = False
        self._early = job.overlap != "none" and job.accumulate == 1

    def _run(self, thread: Hashable, work_s: float, then: Callable[[], None]) -> None:
        """Work of an exchange."""
        self.cores.run(thread, work_s, then, self._work.together)

    # Links ------------------------------------------------------------------------------------------------------------

    def _send(self, source: Process, target: Process, message: Frame, nbytes: int = 0) -> None:
        put = partial(self._put, source, target, message, nbytes)
        match message:
            case m.Push(_, index):
                work_s = of_piece(self._work.push, self._layout.pieces[index])
                self._run(source, work_s + self._early * self._work.early_byte_s * nbytes, put)
            case m.Announce():
                self._run(source, self._work.push.step_s, put)
            case _:
                put()

    def _put(self, source: Process, target: Process, message: Frame, nbytes: int) -> None:
        """The bytes go on their way."""
        payload_bytes = self._coded(message, nbytes)
        is_trained = isinstance(message, m.Values) and self._layout.pieces[message.piece].kind == "param"
        if self._work.shared and isinstance(message, m.Push | m.Values) and (is_trained or isinstance(message, m.Push)):
            payload_bytes = 0
            where = {"shared": True} if isinstance(message, m.Push) else {"slot": 0}
            message = msgspec.structs.replace(message, **where)
        frame_bytes = HEADER_BYTES + len(_encode(message)) + payload_bytes
        for worker, way in ((target, 0), (source, 1)):
            if isinstance(worker, Worker):
                self._traffic.setdefault(worker, [0, 0])[way] += frame_bytes
        left_s = self.now_s
        if self._work.paced_bits_per_s and payload_bytes and isinstance(message, m.Push | m.Init | m.Values):
            lane = message.piece % self._work.lanes
            throttled = ThrottledLink(self._work.paced_bits_per_s, self._latency_s)
            left_s = self._throttled.setdefault((source, target, lane), throttled).leaves_s(self.now_s, frame_bytes)
        passed = partial(self._passed, source, target, message)
        hosts = self._host(source), self._host(target)
        if self._work.host_bits_per_s and hosts[0] != hosts[1]:
            passed = partial(self._interfaces.send, *hosts, (source, target), frame_bytes, passed)
        self._at(left_s, passed)

    def _passed(self, source: Process, target: Process, message: Frame) -> None:
        """All bytes are through what slows them; TCP has held back who sends until now."""
        if isinstance(source, Worker) and isinstance(message, m.Push | m.Announce):
            self._mark(source, "sent", self.now_s)
        arrived_s = self.now_s + (self._latency_s if source != target else 0.0)
        self._at(arrived_s, self._deliver, source, target, message, self.now_s)

    def _host(self, process: Process) -> Hashable:
        """Each worker has a host of its own; dedicated servers are where the job says."""
        if isinstance(process, Worker):
            return process.rank
        colocated = self._job.servers.placement == "colocated"
        return process if colocated else self._job.servers.host(process) or self._job.host

    # Servers ----------------------------------------------------------------------------------------------------------

    def _take(self, index: int, source: Worker, message: m.Message) -> None:
        match message:
            case m.Push(_, piece):
                work_s = of_piece(self._work.stage, self._layout.pieces[piece])
            case m.Announce():
                work_s = self._work.stage.step_s
            case _:
                return super()._take(index, source, message)
        return self._run(("server", index), work_s, partial(super()._take, index, source, message))

    def _act(self, index: int, actions: list[shards.Action]) -> None:
        for action in actions:
            match action:
                case shards.Do(order):
                    self._orders[index].append(order)
                    if len(self._orders[index]) == 1:
                        self._run(("server", index), 0.0, partial(self._work_off, index))
                case _:
                    super()._act(index, [action])

    def _work_off(self, index: int) -> None:
        """Carry out the next order."""
        orders = self._orders[index]
        match orders.popleft():
            case m.Reduce(version, part=part):
                super()._act(index, [shards.Tell(m.Reduced(version, 0.0, part))])
            case m.Update(version, terms, to=ranks, part=part):
                self._change(index, sum(term[1] != 0.0 for term in terms), ranks, {part: version}, False)
            case m.Send(ranks, versions, everything):
                self._change(index, None, ranks, versions, everything)
        if orders:
            self._run(("server", index), 0.0, partial(self._work_off, index))

    def _change(
        self, index: int, terms: int | None, ranks: Sequence[int], versions: dict[int, int], everything: bool
    ) -> None:
        """Update the pieces of some parts, or (`terms` is None) leave them as they are, and send each to all who are to
        have it."""
        sends = [(rank, self._number(index, rank)) for rank in ranks]
        pieces = [p for p in self._layout.of_shard(index) if p.part in versions and (everything or p.kind != "frozen")]
        began_s = self.now_s
        for position, piece in enumerate(pieces):
            work_s = len(sends) * of_piece(self._work.send, piece)
            if terms is not None:
                work_s = self._work.update_s(piece, terms, len(sends))
                work_s += self._work.update.step_s if position == 0 else 0.0
            work_s += len(sends) * self._work.send.step_s if position == 0 else 0.0
            last = began_s if terms is not None and piece is pieces[-1] else None
            self._run(("server", index), work_s, partial(self._changed, index, piece, versions, sends, last))
        if terms is not None:
            self._run(("server", index), self._work.server_aside_s, nothing)

    def _number(self, index: int, rank: int) -> int:
        self._sendings[index, rank] = self._sendings.get((index, rank), 0) + 1
        return self._sendings[index, rank]

    def _changed(
        self, index: int, piece: Piece, versions: dict[int, int], sends: list[tuple[int, int]], began_s: float | None
    ) -> None:
        if began_s is not None:
            self.update_s[index].append(self.now_s - began_s)
        for rank, number in sends:
            values = m.Values(versions[piece.part], piece.index, -1, number, self._differs)
            self._put(index, self.greeted[index, rank], values, piece.nbytes)

    # Workers ----------------------------------------------------------------------------------------------------------

    def _do(self, worker: Worker, actions: list[workers.Action]) -> None:
        for action in actions:
            match action:
                case workers.Compute(batches):
                    self._end_step(worker)
                    alone_s = self._compute_s(worker.rank, worker.step) * batches
                    self._compute(worker, alone_s)
                case _:
                    super()._do(worker, [action])

    def _compute(self, worker: Worker, alone_s: float) -> None:
        """Forward, then backward: with "full", forward waits for each piece; where gradients leave early, each piece
        leaves once its part of backward is done."""
        pieces = [piece for piece in self._layout.pieces if piece.kind == "param"]
        total_bytes = sum(piece.nbytes for piece in pieces)
        backward_s = alone_s * self._work.backward if self._early and total_bytes else 0.0
        forward_s = alone_s - backward_s
        stages: deque[Stage] = deque()
        if self._job.overlap == "full" and total_bytes:
            stages += [Stage(forward_s * p.nbytes / total_bytes, awaits=p.index) for p in pieces]
        else:
            stages.append(Stage(forward_s))
        if self._early and total_bytes:
            stages += [Stage(backward_s * p.nbytes / total_bytes, leaves=p) for p in reversed(pieces)]
        self._stages[worker] = stages
        self._go_on(worker)

    def _go_on(self, worker: Worker) -> None:
        """The next stage of computing, when what it awaits is here."""
        stages = self._stages[worker]
        if not stages:
            self._run(worker, 0.0, partial(self._slow_down, worker))
        elif stages[0].awaits not in worker.arrived.missing:
            self._end_wait(worker)
            stage = stages.popleft()
            then = partial(self._end_stage, worker, stage)
            self.cores.run(worker, stage.alone_s, then, self._work.computing_together, self._work.threads)
        else:
            self._waits.setdefault(worker, self.now_s)

    def _end_wait(self, worker: Worker) -> None:
        began_s = self._waits.pop(worker, self.now_s)
        self._waited_s[worker] = self._waited_s.get(worker, 0.0) + self.now_s - began_s

    def _end_stage(self, worker: Worker, stage: Stage) -> None:
        if stage.leaves is not None:
            self._leave(worker, stage.leaves)
        self._go_on(worker)

    def _leave(self, worker: Worker, piece: Piece) -> None:
        """A piece's gradient is there."""
        self._send(worker, piece.shard, m.Push(worker.step, piece.index), piece.nbytes)

    def _slow_down(self, worker: Worker) -> None:
        """A worker that is to be slower sleeps."""
        took_s = self.now_s - self._marks[worker]["began"] - self._waited_s.get(worker, 0.0)
        sleeps_s = took_s * (self._job.slow.get(worker.rank, 1.0) - 1)
        self.busy_s[worker] += took_s + sleeps_s
        self._due_s[worker] = self.now_s + sleeps_s
        self._at(self.now_s + sleeps_s, self._computed, worker)

    def _computed(self, worker: Worker) -> None:
        self._mark(worker, "computed", self.now_s)
        self._run(("aside", worker.rank), self._work.worker_aside_s, nothing)
        early = {p.index for p in self._layout.pieces if p.kind == "param" and self._early}
        super()._do(worker, [said for said in worker.computed() if not _has_left(said, early)])

    def _hear(self, worker: Worker, message: m.Message) -> None:
        match message:
            case m.Values(_, index):
                work_s = of_piece(self._work.take, self._layout.pieces[index])
                self._run(worker, work_s, partial(self._took, worker, message))
            case m.Go():
                self._mark(worker, "go", self.now_s)
                self._run(worker, self._work.take.step_s, partial(super()._hear, worker, message))
            case _:
                super()._hear(worker, message)

    def _took(self, worker: Worker, values: m.Values) -> None:
        super()._hear(worker, values)
        if worker in self._waits:
            self._go_on(worker)

    # Steps ------------------------------------------------------------------------------------------------------------

    def _mark(self, worker: Worker, what: str, time_s: float) -> None:
        marks = self._marks.setdefault(worker, {})
        marks[what] = max(time_s, marks.get(what, 0.0))

    def _end_step(self, worker: Worker) -> None:
        """The next step's computing begins: what the last one took."""
        marks, waited_s = self._marks.pop(worker, {}), self._waited_s.pop(worker, 0.0)
        if "computed" in marks and "go" in marks:
            computed_s, go_s = marks["computed"], marks["go"]
            sent_s = min(go_s, max(computed_s, marks["sent"]))
            compute_s, pull_s = computed_s - marks["began"] - waited_s, self.now_s - go_s + waited_s
            took = (compute_s, sent_s - computed_s, go_s - sent_s, pull_s)
            self.steps.append(Step(worker.rank, worker.step - 1, *took, *self._traffic[worker]))
        self._marks[worker] = {"began": self.now_s}


def _has_left(action: workers.Action, early: set[int]) -> bool:
    return isinstance(action, workers.Say) and isinstance(action.message, m.Push) and action.message.piece in early


def nothing() -> None:
    """What comes after work that nobody waits for."""
