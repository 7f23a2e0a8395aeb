"""The worker that a group of machines forms. It runs in machine 0, and each of its steps needs all members."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from paceline.errors import PacelineError, TooFewMachines
from paceline.protocol import messages as m
from paceline.protocol.lifecycle.state_machine import Role
from paceline.protocol.manifest import stage_file
from paceline.protocol.worker.machines import StepReports
from paceline.protocol.worker.requests import Await, Coroutine, Send
from paceline.simulate.allreduce_worker import LocalWeights
from paceline.simulate.worker import Action
from tests.schedules.folder import ModelSlice, Weights, WorkerState, listing
from tests.schedules.machine_links import TunnelEnd
from tests.schedules.processes import Link, Process
from tests.schedules.script import Busy, Script
from tests.schedules.worker import JoinedWorker

if TYPE_CHECKING:
    from tests.schedules.hub import Seat
    from tests.schedules.machines import Machine

POLL_S = 5.0
"""How long a leader that waits for a member may take to notice news."""


class LeaderScript(Script):
    """Steps the optimizer itself, and runs ahead of the coordinator's receipts."""

    protocol_class = LocalWeights
    holds_model = reports_steps = True

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self.protocol.is_remote = True
        self._reports = StepReports(self.protocol, runs_ahead=True, saves_every=self.scenario.job.saves[0])
        self._model = tuple(self.process.primary.updates)
        self._group = self.process.group
        self._is_given_up = False

    @property
    def weights(self) -> Weights:
        return self._model

    def receive(self, message: m.Message) -> list[Action]:
        is_awaited = isinstance(self.blocked_on, Await) and m.Release in self.blocked_on.kinds
        if isinstance(message, m.Release) and (message.step < 0 or not is_awaited):
            self._reports.on_release(message)
            if not is_awaited:
                return []
        return super().receive(message)

    def _train(self) -> Coroutine[None]:
        if self.world.rng.random() < 0.5:  # Otherwise, only the first step shows it.
            self._check_memory()
        yield from super()._train()

    def _check_memory(self) -> None:
        if len(self._group) < self.scenario.needed_machines:
            raise TooFewMachines(f"the model needs {self.scenario.needed_machines} machines")

    def _contribute(self, optimizer_index: int, window: list[m.Batch]) -> Coroutine[None]:
        self._check_memory()
        has_carried = len(self.gradients[self.step]) > len(window)
        yield from self._await_members(None if has_carried else window[0].epoch)
        yield from self._reports.report(optimizer_index, self.step, len(window), tuple(each.grant for each in window))
        self._model += (self.gradients[self.step],)
        self.protocol.stopped |= self._reports.is_stopped

    def _save_stages(self, number: int, epoch: int) -> Coroutine[tuple[m.CheckpointFile, ...]]:
        self._check_memory()
        yield from self._await_members(epoch)
        self._reports.has_captured = True
        return self._write_stages(number, self._group)

    def _save_weights(self) -> Coroutine[None]:
        while not (self._has_all_weights or self._is_whole):
            yield from self._pause()
        yield from super()._save_weights()

    def _write_stages(self, number: int, machines: list[Machine]) -> tuple[m.CheckpointFile, ...]:
        files = {stage_file(rank): ModelSlice(self._model, rank, len(machines)) for rank in range(len(machines))}
        for machine, (file, stage) in zip(machines, files.items(), strict=True):
            machine.host.disk[number, file] = stage
        return listing(files)

    @property
    def _has_all_weights(self) -> bool:
        return self.scenario.saves_alone or len(self._group) == 1

    @property
    def _is_whole(self) -> bool:
        return all(machine.is_reachable for machine in self._group)

    def _pause(self) -> Coroutine[None]:
        if self.process.ending is not None:
            yield Await((m.Abort,))  # The process leaves once it reads that.
        yield Busy(0, POLL_S)

    def _await_members(self, epoch: int | None) -> Coroutine[None]:
        """Return once all members are present. `epoch` is that of the step's start, if the state there can be saved."""
        while True:
            due = self.process.captures.due
            if due is not None and due.alone and not self._is_given_up:
                self._is_given_up = True
                yield from self._save_alone(due.number, epoch)
            if self._is_whole and not self._is_given_up:
                return
            yield from self._pause()

    def _save_alone(self, number: int, epoch: int | None) -> Coroutine[None]:
        if not self._has_all_weights or epoch is None or not self.process.can_capture:
            yield Send(m.CannotSaveAlone(number, "it lacks a part of the state"))
            return
        state = WorkerState(epoch, self.step, (self, self.incarnation))
        capture = {f"worker-{self.rank}.safetensors": state}, self._write_stages(number, self._group[:1])
        yield Busy(0, self.scenario.batch_s)
        if self.process.captures.offer(number, capture):
            self.world.reach("saved alone")
            yield Send(m.StateCaptured(number))


class Leader(JoinedWorker):
    """Lives in the process of `group[0]`, whose `seat` on server 0 has the tunnel."""

    role = Role.LEADING_MACHINE

    def __init__(self, group: list[Machine], seat: Seat, rank: int, incarnation: int) -> None:
        self.group, self._seat = group, seat
        super().__init__(group[0].world, rank, incarnation)

    @property
    def ending(self) -> PacelineError | None:
        return self._ending

    def _script_class(self) -> type[Script]:
        return LeaderScript

    def connect(self, other: Process) -> Link:
        here, there = TunnelEnd(self, self.group[0].stream.post), TunnelEnd(other, self._seat.stream.post)
        here.other, there.other = there, here
        self._seat.tunnel = there
        return here

    def end(self, error: PacelineError | None) -> None:
        self.server_links[0].send(None)
        super().end(error)

    def exit(self, code: int) -> None:
        if self.is_alive:
            super().exit(code)
            self.group[0].on_worker_ended()
