"""The discrete-event loop that carries messages between the coordinator, the shards and simulated workers."""

import dataclasses
import heapq
import itertools
import random
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from paceline.errors import TimedOut
from paceline.job import Job
from paceline.model.layout import lay_out
from paceline.protocol import messages as m
from paceline.protocol import shard as shards
from paceline.protocol.actions import Action, EndRun, LogEvent, SendTo, SetTimer
from paceline.protocol.coordinator.coordinator import Coordinator
from paceline.protocol.coordinator.state import RunState
from paceline.simulate import worker as workers
from paceline.simulate.allreduce_time import CollectiveQueue, collective_time_s
from paceline.simulate.allreduce_worker import AllReduceWorker
from paceline.simulate.faults import Event, Faults, Join, Kill, Pause
from paceline.simulate.worker import SimWorker

Process = SimWorker | int
"""An end of a link: a worker, or the index of a server."""


Frame = m.Message | list[m.Message]
"""One message, or a batch of messages for the same peer."""


class Closed(m.Message, tag="Closed"):
    """Marks the end of a dead worker's link."""


class Driver:
    """Runs the protocol on virtual time. A batch takes `compute_s(worker, step)`. Each link sends one transfer at a
    time at `bandwidth_bits_per_s`, and delivers it `latency_s` later."""

    def __init__(
        self,
        job: Job,
        register: m.Register,
        epochs: int,
        compute_s: Callable[[int, int], float],
        bandwidth_bits_per_s: float,
        latency_s: float,
        events: Sequence[Event],
    ) -> None:
        state = RunState(
            job.workers,
            job.shards,
            job.when,
            job.dealing,
            job.lease_s,
            job.start_s,
            job.when_lost,
            job.piece_bytes,
            complete=job.exchange.complete,
        )
        self.coordinator = Coordinator(state)
        self.shards: dict[int, shards.ShardState] = {}
        self.workers: dict[int, SimWorker] = {}
        self.connected: dict[tuple[int, int], SimWorker] = {}
        self.now_s = 0.0
        self.log: list[tuple[float, str, dict[str, Any]]] = []
        self.end: EndRun | None = None
        self.began_s: dict[SimWorker, float] = {}
        self.ended_s: dict[SimWorker, float] = {}
        self.busy_s: dict[SimWorker, float] = {}
        self._job = job
        self._sends_deltas = job.codec_down != "none"
        self._register = register
        self._epochs = epochs
        self._compute_s = compute_s
        self._bandwidth_bits_per_s = bandwidth_bits_per_s
        self._latency_s = latency_s
        self._layout = lay_out(register.spec, job.shards, job.piece_bytes)
        self._heap: list[tuple[float, int, Callable[..., None], tuple[Any, ...]]] = []
        self._numbers = itertools.count()
        self._links: dict[tuple[Process, Process], tuple[float, float]] = {}
        self._outbox: dict[Process, list[m.Message]] = {}
        self._dead: dict[SimWorker, float] = {}
        self._due_s: dict[SimWorker, float] = {}
        self._frozen_s: dict[SimWorker, float] = {}
        self._backlog: dict[SimWorker, deque[m.Message]] = {}
        self._collectives: dict[int, CollectiveQueue] = {}
        self._faults = next((event for event in events if isinstance(event, Faults)), Faults(0))
        self._rng = random.Random(self._faults.seed)
        for index in range(job.shards):
            self._run_actions(self.coordinator.connect(("server", index), 0, 0.0))
        for rank in range(job.workers):
            self._at(0.0, self._start, rank)
        for event in events:
            match event:
                case Kill(rank, at_s):
                    self._at(at_s, self._kill, rank)
                case Join(rank, at_s):
                    self._at(at_s, self._start, rank)
                case Pause(rank, at_s, for_s):
                    self._at(at_s, self._pause, rank, for_s)

    def run(self) -> EndRun:
        """Process events until the run ends. Raise TimedOut on a deadlock."""
        while self._heap and self.end is None:
            self.now_s, _, call, args = heapq.heappop(self._heap)
            call(*args)
        if self.end is None:
            waiting = sum(worker not in self._dead for worker in self.workers.values())
            raise TimedOut(
                f"the simulation is deadlocked at {self.now_s:g} s, with {waiting} workers waiting",
                'with on_failure="restart", add a Join event for each failed worker',
            )
        return self.end

    def _at(self, time_s: float, call: Callable[..., None], *args: Any) -> None:
        heapq.heappush(self._heap, (time_s, next(self._numbers), call, args))

    # Links ------------------------------------------------------------------------------------------------------------

    def _compressed_bytes(self, message: Frame, nbytes: int) -> int:
        """Estimate a payload's size after compression."""
        up = isinstance(message, m.Push)
        down = isinstance(message, m.Weights) and message.difference
        codec = self._job.codec if up else self._job.codec_down if down else "none"
        if codec == "none":
            return nbytes
        from paceline import codecs  # lazy, because it imports torch

        return round(nbytes * codecs.share(codec))

    def _send(self, source: Process, target: Process, message: Frame, nbytes: int = 0) -> None:
        if source == target:
            return self._at(self.now_s, self._deliver, source, target, message, self.now_s)
        nbytes = self._compressed_bytes(message, nbytes)
        left_s, arrived_s = self._links.get((source, target), (0.0, 0.0))
        for _ in range(2 if self._is_duplicated(message) else 1):
            left_s = max(self.now_s, left_s) + nbytes * 8 / self._bandwidth_bits_per_s
            late_s = self._rng.uniform(0.0, self._faults.delay_s) if self._faults.delay_s else 0.0
            arrived_s = max(arrived_s, left_s + self._latency_s + late_s)
            self._at(arrived_s, self._deliver, source, target, message, left_s)
        self._links[source, target] = left_s, arrived_s
        return None

    def _is_duplicated(self, message: Frame) -> bool:
        named = isinstance(message, m.Announce | m.Push | m.Staged)
        return self._faults.duplicate > 0 and named and self._rng.random() < self._faults.duplicate

    def _deliver(self, source: Process, target: Process, message: Frame, left_s: float) -> None:
        if isinstance(message, list):
            for each in message:
                self._deliver(source, target, each, left_s)
        elif isinstance(target, SimWorker):
            self._worker_receive(target, message)
        elif isinstance(source, SimWorker):
            if left_s <= self._dead.get(source, left_s) or isinstance(message, Closed):
                self._server_receive(target, source, message)
        elif target == 0 and isinstance(message, m.ShardReady | m.ShardInitialised | m.Staged | m.PartialNorm):
            self._run_actions(self.coordinator.receive(("server", source), 0, message, self.now_s))
        else:
            self._shard_receive(target, message)

    # Servers ----------------------------------------------------------------------------------------------------------

    def _server_receive(self, index: int, source: SimWorker, message: m.Message) -> None:
        rank = source.rank
        incarnation = source.incarnation
        match message:
            case m.Push():
                self._run_shard_actions(index, shards.push(self.shards[index], rank, incarnation, message))
            case m.InitialChunk(chunk):
                self._run_shard_actions(index, shards.initialised(self.shards[index], chunk))
            case m.Hello():
                self.connected[index, rank] = source
                if index == 0:
                    self._run_actions(self.coordinator.connect(("worker", rank), incarnation, self.now_s))
                self._send(index, source, m.Hello("server", index))
            case Closed():
                self._run_actions(
                    self.coordinator.disconnect(("worker", rank), incarnation, "it was killed", self.now_s)
                )
            case _:
                self._run_actions(self.coordinator.receive(("worker", rank), incarnation, message, self.now_s))

    def _run_actions(self, actions: list[Action]) -> None:
        for action in actions:
            match action:
                case LogEvent(kind, fields):
                    self.log.append((self.now_s, kind, fields))
                case SendTo(("server", 0), message):
                    self._shard_receive(0, message)
                case SendTo((role, index), message):
                    if not self._outbox:
                        self._at(self.now_s, self._flush_outbox)
                    self._outbox.setdefault(index if role == "server" else self.connected[0, index], []).append(message)
                case SetTimer(after_s, message):
                    self._at(self.now_s + after_s, self._fire_timer, message)
                case EndRun():
                    self.end = action

    def _fire_timer(self, message: m.Message) -> None:
        self._run_actions(self.coordinator.receive(("server", 0), 0, message, self.now_s))

    def _flush_outbox(self) -> None:
        """Send the coordinator's replies, once all simultaneous messages have been handled."""
        outbox = self._outbox
        self._outbox = {}
        for target, messages in outbox.items():
            self._send(0, target, messages)

    def _shard_receive(self, index: int, message: m.Message) -> None:
        if isinstance(message, m.SetUpShard):
            self.shards[index] = shards.create_shard(dataclasses.replace(self._layout, table_optimizers=()), index)
            self._send(index, 0, m.ShardReady())
        elif index in self.shards:
            self._run_shard_actions(index, shards.handle_command(self.shards[index], message))

    def _run_shard_actions(self, index: int, actions: list[shards.Action]) -> None:
        for action in actions:
            match action:
                case shards.Reply(message):
                    self._send(index, 0, message)
                case shards.ReportStaged():
                    self._at(self.now_s, self._report, index)
                case shards.Execute(m.Update(version, to=ranks, optimizer_index=optimizer_index)):
                    self._send_weights(index, ranks, {optimizer_index: version})
                case shards.Execute(m.SendWeights(ranks, versions, everything)):
                    self._send_weights(index, ranks, versions, everything)

    def _report(self, index: int) -> None:
        self._send(index, 0, shards.report(self.shards[index]))

    def _send_weights(
        self, index: int, ranks: Sequence[int], versions: dict[int, int], everything: bool = False
    ) -> None:
        chunks = [
            p
            for p in self._layout.of_shard(index)
            if p.optimizer_index in versions and (everything or p.kind != "frozen")
        ]
        for rank in ranks:
            for chunk in chunks:
                values = m.Weights(
                    versions[chunk.optimizer_index], chunk.index, difference=not everything and self._sends_deltas
                )
                self._send(index, self.connected[index, rank], values, chunk.nbytes)

    # Workers ----------------------------------------------------------------------------------------------------------

    def _start(self, rank: int) -> None:
        incarnation = self.workers[rank].incarnation + 1 if rank in self.workers else 0
        self._kill(rank)
        kind = SimWorker
        layout = self._layout
        late = self._job.overlap == "full"
        if self._job.exchange.complete == "summed":
            kind = AllReduceWorker
            layout = dataclasses.replace(layout, chunks=())
        job = self._job
        data = self._register.data
        steps = -(-self._epochs * data.examples // max(1, data.batch * job.workers * job.accumulate))
        worker = kind(
            rank, incarnation, self._register, layout, self._epochs, job.accumulate, late, job.interval, steps
        )
        worker.protocol.is_remote = self._latency_s > 0
        self._add_worker(worker)

    def _add_worker(self, worker: SimWorker) -> None:
        self.workers[worker.rank] = worker
        self.began_s[worker] = self.now_s
        self.busy_s[worker] = 0.0
        self._run_worker_actions(worker, worker.prepare())

    def _run_worker_actions(self, worker: SimWorker, actions: list[workers.Action]) -> None:
        for action in actions:
            match action:
                case workers.SendToServer(server, message, nbytes):
                    self._send(worker, server, message, nbytes)
                case workers.Compute(batches):
                    slow = self._job.slow.get(worker.rank, 1.0)
                    seconds = self._compute_s(worker.rank, worker.step) * batches * slow
                    self.busy_s[worker] += seconds
                    self._due_s[worker] = self.now_s + seconds
                    self._at(self.now_s + seconds, self._computed, worker)
                    if self._faults.kill and self._rng.random() < self._faults.kill:
                        self._at(self.now_s + 2 * seconds * self._rng.random(), self._kill, worker.rank, True)
                case workers.Rejoin():
                    self._end(worker)
                    self._add_worker(worker.next_incarnation())
                case workers.Done():
                    self.ended_s[worker] = self.now_s
                case workers.Collective():
                    self._start_collective(worker, action)

    def _worker_receive(self, worker: SimWorker, message: m.Message) -> None:
        if worker in self._frozen_s:
            self._backlog[worker].append(message)
        elif worker not in self._dead:
            self._run_worker_actions(worker, worker.receive(message))

    def _start_collective(self, worker: SimWorker, collective: workers.Collective) -> None:
        optimizer_index = collective.optimizer_index
        copies = optimizer_index is None
        members = len(collective.group.members)
        chunks = self._layout.chunks if optimizer_index is None else self._layout.of_optimizer(optimizer_index)
        nbytes = sum(chunk.nbytes for chunk in chunks)
        seconds = collective_time_s(nbytes, members, self._bandwidth_bits_per_s, self._latency_s, copies)
        generation = collective.group.generation
        if generation not in self._collectives:
            ranks = [member.rank for member in collective.group.members]
            self._collectives[generation] = CollectiveQueue(ranks, lambda: self.now_s, self._at)
        self._collectives[generation].begin(worker.rank, seconds, partial(self._collective_done, worker, generation))

    def _collective_done(self, worker: SimWorker, generation: int) -> None:
        if worker in self._frozen_s:
            self._at(self._frozen_s[worker], self._collective_done, worker, generation)
        elif worker not in self._dead:
            assert isinstance(worker, AllReduceWorker)
            self._run_worker_actions(worker, worker.collective_done(generation))

    def _computed(self, worker: SimWorker) -> None:
        if worker in self._dead:
            return
        if self.now_s < self._due_s[worker]:
            self._at(self._due_s[worker], self._computed, worker)
        else:
            self._run_worker_actions(worker, worker.computed())

    def _kill(self, rank: int, spare_last: bool = False) -> None:
        worker = self.workers.get(rank)
        if worker is None or worker in self.ended_s:
            return
        if not spare_last or any(w is not worker and w not in self.ended_s for w in self.workers.values()):
            self._end(worker)
            self._send(worker, 0, Closed())

    def _end(self, worker: SimWorker) -> None:
        self._dead[worker] = self.ended_s[worker] = self.now_s
        self.busy_s[worker] -= max(0.0, self._due_s.get(worker, 0.0) - self.now_s)

    def _pause(self, rank: int, for_s: float) -> None:
        worker = self.workers.get(rank)
        if worker is None or worker in self.ended_s:
            return
        self._frozen_s[worker] = max(self.now_s + for_s, self._frozen_s.get(worker, 0.0))
        self._backlog.setdefault(worker, deque())
        if worker.is_computing:
            self._due_s[worker] += for_s
        self._at(self.now_s + for_s, self._resume, worker)
        if for_s > self._job.lease_s:
            for quarter in range(1, 7):
                self._at(self.now_s + quarter * self._job.lease_s / 4, self._tick)

    def _resume(self, worker: SimWorker) -> None:
        if self.now_s >= self._frozen_s.get(worker, float("inf")):
            del self._frozen_s[worker]
            for message in self._backlog.pop(worker):
                self._worker_receive(worker, message)

    def _tick(self) -> None:
        """Send a heartbeat from every running process, then check the leases."""
        for index in range(self._job.shards):
            self.coordinator.receive(("server", index), 0, m.Heartbeat(), self.now_s)
        for worker in self.workers.values():
            if worker not in self._frozen_s and worker not in self._dead:
                self.coordinator.receive(("worker", worker.rank), worker.incarnation, m.Heartbeat(), self.now_s)
        self._run_actions(self.coordinator.tick(self.now_s))
