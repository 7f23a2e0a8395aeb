"""A simulation driver that also models CPU contention on one host and counts the bytes sent."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass
from functools import partial

import msgspec

from paceline.job import Job
from paceline.model.layout import Chunk
from paceline.protocol import messages as m
from paceline.protocol import shard as shards
from paceline.simulate import worker as workers
from paceline.simulate.cores import CoreScheduler
from paceline.simulate.driver import Driver, Frame, Process
from paceline.simulate.network_interfaces import NetworkInterfaces
from paceline.simulate.step_costs import StepCosts, chunk_cost_s
from paceline.simulate.throttle import ThrottledLink
from paceline.simulate.worker import SimWorker

HEADER_BYTES = 24
"""The size of a frame header in `paceline.comm.transport`."""

_encode = msgspec.msgpack.Encoder().encode


@dataclass
class StepTiming:
    """One step's time for computing, sending, waiting for others and pulling weights. Byte counts are cumulative."""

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
    """A slice of compute, which `awaits` one chunk's weights or `produces` one chunk's gradient."""

    alone_s: float
    awaits: int = -1
    produces: Chunk | None = None


class HostDriver(Driver):
    """Records the timing of every worker step in `steps`, and of each server's updates in `update_s`."""

    def __init__(
        self, job: Job, register: m.Register, epochs: int, compute_s: Callable[[int, int], float], work: StepCosts
    ) -> None:
        self.steps: list[StepTiming] = []
        self.update_s: dict[int, list[float]] = {index: [] for index in range(job.shards)}
        self._work = work
        self.cores = CoreScheduler(work.cores, lambda: self.now_s, self._at)
        self._interfaces = NetworkInterfaces(work.host_bits_per_s, lambda: self.now_s, self._at)
        self._throttled: dict[tuple[Process, Process, int], ThrottledLink] = {}
        self._commands: dict[int, deque[shards.Command]] = {index: deque() for index in range(job.shards)}
        self._send_counts: dict[tuple[int, int], int] = {}
        self._traffic: dict[SimWorker, list[int]] = {}
        self._marks: dict[SimWorker, dict[str, float]] = {}
        self._stages: dict[SimWorker, deque[Stage]] = {}
        self._waits: dict[SimWorker, float] = {}
        self._waited_s: dict[SimWorker, float] = {}
        super().__init__(job, register, epochs, compute_s, float("inf"), work.latency_s, ())
        self.is_far = False
        self._early = job.overlap != "none" and job.accumulate == 1

    def _run(self, thread: Hashable, work_s: float, then: Callable[[], None]) -> None:
        """Queue communication work on a thread."""
        self.cores.run(thread, work_s, then, self._work.together)

    # Links ------------------------------------------------------------------------------------------------------------

    def _send(self, source: Process, target: Process, message: Frame, nbytes: int = 0) -> None:
        put = partial(self._transmit, source, target, message, nbytes)
        match message:
            case m.Push(_, index):
                work_s = chunk_cost_s(self._work.push, self._layout.chunks[index])
                self._run(source, work_s + self._early * self._work.early_byte_s * nbytes, put)
            case m.Announce():
                self._run(source, self._work.push.step_s, put)
            case _:
                put()

    def _transmit(self, source: Process, target: Process, message: Frame, nbytes: int) -> None:
        """Count a frame's bytes, and pass it through the throttle and the network interfaces."""
        payload_bytes = self._compressed_bytes(message, nbytes)
        is_trained = isinstance(message, m.Weights) and self._layout.chunks[message.chunk].kind == "param"
        if self._work.shared and isinstance(message, m.Message) and (is_trained or isinstance(message, m.Push)):
            payload_bytes = 0
            where = {"shared": True} if isinstance(message, m.Push) else {"slot": 0}
            message = msgspec.structs.replace(message, **where)
        frame_bytes = HEADER_BYTES + len(_encode(message)) + payload_bytes
        for worker, way in ((target, 0), (source, 1)):
            if isinstance(worker, SimWorker):
                self._traffic.setdefault(worker, [0, 0])[way] += frame_bytes
        left_s = self.now_s
        if self._work.paced_bits_per_s and payload_bytes and isinstance(message, m.Push | m.InitialChunk | m.Weights):
            lane = message.chunk % self._work.lanes
            throttled = ThrottledLink(self._work.paced_bits_per_s, self._latency_s)
            left_s = self._throttled.setdefault((source, target, lane), throttled).departure_s(self.now_s, frame_bytes)
        passed = partial(self._transmitted, source, target, message)
        hosts = self._host(source), self._host(target)
        if self._work.host_bits_per_s and hosts[0] != hosts[1]:
            passed = partial(self._interfaces.send, *hosts, (source, target), frame_bytes, passed)
        self._at(left_s, passed)

    def _transmitted(self, source: Process, target: Process, message: Frame) -> None:
        """Deliver a frame that has passed all bandwidth limits. TCP backpressure blocked its sender until now."""
        if isinstance(source, SimWorker) and isinstance(message, m.Push | m.Announce):
            self._mark(source, "sent", self.now_s)
        arrived_s = self.now_s + (self._latency_s if source != target else 0.0)
        self._at(arrived_s, self._deliver, source, target, message, self.now_s)

    def _host(self, process: Process) -> Hashable:
        """Each worker has a host of its own; dedicated servers are where the job says."""
        if isinstance(process, SimWorker):
            return process.rank
        colocated = self._job.servers.placement == "colocated"
        return process if colocated else self._job.servers.host(process) or self._job.host

    # Servers ----------------------------------------------------------------------------------------------------------

    def _server_receive(self, index: int, source: SimWorker, message: m.Message) -> None:
        match message:
            case m.Push(_, chunk):
                work_s = chunk_cost_s(self._work.stage, self._layout.chunks[chunk])
            case m.Announce():
                work_s = self._work.stage.step_s
            case _:
                return super()._server_receive(index, source, message)
        return self._run(("server", index), work_s, partial(super()._server_receive, index, source, message))

    def _run_shard_actions(self, index: int, actions: list[shards.Action]) -> None:
        for action in actions:
            match action:
                case shards.Execute(command):
                    self._commands[index].append(command)
                    if len(self._commands[index]) == 1:
                        self._run(("server", index), 0.0, partial(self._execute_next, index))
                case _:
                    super()._run_shard_actions(index, [action])

    def _execute_next(self, index: int) -> None:
        commands = self._commands[index]
        match commands.popleft():
            case m.ComputeNorm(version, part=part):
                super()._run_shard_actions(index, [shards.Reply(m.PartialNorm(version, 0.0, part))])
            case m.Update(version, terms, to=ranks, part=part):
                self._update_and_send(index, sum(term[1] != 0.0 for term in terms), ranks, {part: version}, False)
            case m.SendWeights(ranks, versions, everything):
                self._update_and_send(index, None, ranks, versions, everything)
        if commands:
            self._run(("server", index), 0.0, partial(self._execute_next, index))

    def _update_and_send(
        self, index: int, terms: int | None, ranks: Sequence[int], versions: dict[int, int], everything: bool
    ) -> None:
        """Update a shard's chunks, unless `terms` is None, and send each one to `ranks`."""
        sends = [(rank, self._next_send_number(index, rank)) for rank in ranks]
        chunks = [p for p in self._layout.of_shard(index) if p.part in versions and (everything or p.kind != "frozen")]
        began_s = self.now_s
        for position, chunk in enumerate(chunks):
            work_s = len(sends) * chunk_cost_s(self._work.send, chunk)
            if terms is not None:
                work_s = self._work.update_s(chunk, terms, len(sends))
                work_s += self._work.update.step_s if position == 0 else 0.0
            work_s += len(sends) * self._work.send.step_s if position == 0 else 0.0
            last = began_s if terms is not None and chunk is chunks[-1] else None
            self._run(("server", index), work_s, partial(self._send_chunk, index, chunk, versions, sends, last))
        if terms is not None:
            self._run(("server", index), self._work.server_aside_s, no_op)

    def _next_send_number(self, index: int, rank: int) -> int:
        self._send_counts[index, rank] = self._send_counts.get((index, rank), 0) + 1
        return self._send_counts[index, rank]

    def _send_chunk(
        self, index: int, chunk: Chunk, versions: dict[int, int], sends: list[tuple[int, int]], began_s: float | None
    ) -> None:
        if began_s is not None:
            self.update_s[index].append(self.now_s - began_s)
        for rank, number in sends:
            values = m.Weights(versions[chunk.part], chunk.index, -1, number, self._sends_deltas)
            self._transmit(index, self.connected[index, rank], values, chunk.nbytes)

    # Workers ----------------------------------------------------------------------------------------------------------

    def _run_worker_actions(self, worker: SimWorker, actions: list[workers.Action]) -> None:
        for action in actions:
            match action:
                case workers.Compute(batches):
                    self._end_step(worker)
                    alone_s = self._compute_s(worker.rank, worker.step) * batches
                    self._compute(worker, alone_s)
                case _:
                    super()._run_worker_actions(worker, [action])

    def _compute(self, worker: SimWorker, alone_s: float) -> None:
        """Split forward and backward into one stage per chunk, as far as communication overlaps them."""
        chunks = [chunk for chunk in self._layout.chunks if chunk.kind == "param"]
        total_bytes = sum(chunk.nbytes for chunk in chunks)
        backward_s = alone_s * self._work.backward if self._early and total_bytes else 0.0
        forward_s = alone_s - backward_s
        stages: deque[Stage] = deque()
        if self._job.overlap == "full" and total_bytes:
            stages += [Stage(forward_s * p.nbytes / total_bytes, awaits=p.index) for p in chunks]
        else:
            stages.append(Stage(forward_s))
        if self._early and total_bytes:
            stages += [Stage(backward_s * p.nbytes / total_bytes, produces=p) for p in reversed(chunks)]
        self._stages[worker] = stages
        self._next_stage(worker)

    def _next_stage(self, worker: SimWorker) -> None:
        """Start the next compute stage if its weights have arrived."""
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

    def _end_wait(self, worker: SimWorker) -> None:
        began_s = self._waits.pop(worker, self.now_s)
        self._waited_s[worker] = self._waited_s.get(worker, 0.0) + self.now_s - began_s

    def _end_stage(self, worker: SimWorker, stage: Stage) -> None:
        if stage.produces is not None:
            self._gradient_ready(worker, stage.produces)
        self._next_stage(worker)

    def _gradient_ready(self, worker: SimWorker, chunk: Chunk) -> None:
        self._send(worker, chunk.shard, m.Push(worker.step, chunk.index), chunk.nbytes)

    def _slow_down(self, worker: SimWorker) -> None:
        """Add the sleep that `job.slow` gives to a straggler."""
        took_s = self.now_s - self._marks[worker]["began"] - self._waited_s.get(worker, 0.0)
        sleeps_s = took_s * (self._job.slow.get(worker.rank, 1.0) - 1)
        self.busy_s[worker] += took_s + sleeps_s
        self._due_s[worker] = self.now_s + sleeps_s
        self._at(self.now_s + sleeps_s, self._computed, worker)

    def _computed(self, worker: SimWorker) -> None:
        self._mark(worker, "computed", self.now_s)
        self._run(("aside", worker.rank), self._work.worker_aside_s, no_op)
        early = {p.index for p in self._layout.chunks if p.kind == "param" and self._early}
        remaining = [action for action in worker.computed() if not _was_sent_early(action, early)]
        super()._run_worker_actions(worker, remaining)

    def _worker_receive(self, worker: SimWorker, message: m.Message) -> None:
        match message:
            case m.Weights(_, index):
                work_s = chunk_cost_s(self._work.take, self._layout.chunks[index])
                self._run(worker, work_s, partial(self._weights_loaded, worker, message))
            case m.Release():
                self._mark(worker, "go", self.now_s)
                self._run(worker, self._work.take.step_s, partial(super()._worker_receive, worker, message))
            case _:
                super()._worker_receive(worker, message)

    def _weights_loaded(self, worker: SimWorker, values: m.Weights) -> None:
        super()._worker_receive(worker, values)
        if worker in self._waits:
            self._next_stage(worker)

    # Steps ------------------------------------------------------------------------------------------------------------

    def _mark(self, worker: SimWorker, what: str, time_s: float) -> None:
        marks = self._marks.setdefault(worker, {})
        marks[what] = max(time_s, marks.get(what, 0.0))

    def _end_step(self, worker: SimWorker) -> None:
        """Record the timing of the previous step, and start timing the next."""
        marks, waited_s = self._marks.pop(worker, {}), self._waited_s.pop(worker, 0.0)
        if "computed" in marks and "go" in marks:
            computed_s, go_s = marks["computed"], marks["go"]
            sent_s = min(go_s, max(computed_s, marks["sent"]))
            compute_s, pull_s = computed_s - marks["began"] - waited_s, self.now_s - go_s + waited_s
            took = (compute_s, sent_s - computed_s, go_s - sent_s, pull_s)
            self.steps.append(StepTiming(worker.rank, worker.step - 1, *took, *self._traffic[worker]))
        self._marks[worker] = {"began": self.now_s}


def _was_sent_early(action: workers.Action, early: set[int]) -> bool:
    message = action.message if isinstance(action, workers.SendToServer) else None
    return isinstance(message, m.Push) and message.chunk in early


def no_op() -> None:
    """The completion callback of background work."""
