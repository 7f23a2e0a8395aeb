"""A worker of joined machines, which keep their stage files on their own disks, and server 0's side of it.

One process stands for all machines. The links between them, and their forming of a group, are not simulated.
"""

from __future__ import annotations

import functools
from typing import Any

from paceline.errors import PacelineError
from paceline.protocol import actions as act
from paceline.protocol import messages as m
from paceline.protocol.completion import events
from paceline.protocol.lifecycle.state_machine import Role
from paceline.protocol.manifest import stage_file
from paceline.protocol.worker.machines import StepReports
from paceline.protocol.worker.requests import Await, Coroutine
from paceline.simulate.allreduce_worker import LocalWeights
from paceline.simulate.worker import Action
from tests.schedules.folder import ModelSlice, Weights, listing
from tests.schedules.processes import Link
from tests.schedules.script import Script
from tests.schedules.server import Primary
from tests.schedules.worker import JoinedWorker


class LeaderScript(Script):
    """Steps the optimizer itself, and runs ahead of the coordinator's receipts."""

    protocol_class = LocalWeights
    holds_model = reports_steps = True

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self.protocol.is_remote = True
        self._reports = StepReports(self.protocol, runs_ahead=True, saves_every=self.scenario.job.saves[0])
        self._model = tuple(self.process.primary.updates)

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

    def _contribute(self, optimizer_index: int, window: list[m.Batch]) -> Coroutine[None]:
        yield from self._reports.report(optimizer_index, self.step, len(window), tuple(each.grant for each in window))
        self._model += (self.gradients[self.step],)
        self.protocol.stopped |= self._reports.is_stopped

    def _save_stages(self, number: int) -> tuple[m.CheckpointFile, ...]:
        self._reports.has_captured, disks = True, self.world.disks
        for rank, disk in enumerate(disks):
            disk[number] = ModelSlice(self._model, rank, len(disks))
        return listing({stage_file(rank): disk[number] for rank, disk in enumerate(disks)})


class Machines(JoinedWorker):
    """Uploads the stage files that server 0 asks for, and deletes those that it no longer needs."""

    role = Role.LEADING_MACHINE
    stalled_rank = -1
    """The machine whose uploads hang, while its link stays alive."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self._requested: dict[int, int] = {}
        self.primary.checkpoint_event(events.MachinesFormed(self.job.machines))

    def _script_class(self) -> type[Script]:
        return LeaderScript

    def receive(self, link: Link, message: Any) -> None:
        match message:
            case act.RequestStage(rank, m.CopyStage(number, _, keep)):
                disk = self.world.disks[rank]
                for old in [each for each in disk if each not in keep and each < max(keep, default=0)]:
                    del disk[old]
                if 0 <= number != self._requested.get(rank) and rank != self.stalled_rank:
                    self._upload(rank, number)
                self._requested[rank] = number
            case _:
                super().receive(link, message)

    def _upload(self, rank: int, number: int) -> None:
        def done(saved: m.CheckpointSaved) -> None:
            self.send(events.StageReceived(number, rank, saved.problem))

        if (stage := self.world.disks[rank].get(number)) is None:
            done(m.CheckpointSaved(number, problem="the machine lacks the file"))
        else:
            self.world.folder.write(self, number, {stage_file(rank): stage}, done)


class Hub(Primary):
    """Ends the run when the machines are lost, or arrive without the stage files that it has resumed from."""

    def accepts_disks(self) -> bool:
        holdings = [
            {(number, stage_file(rank), hash(stage)) for number, stage in disk.items()}
            for rank, disk in enumerate(self.world.disks)
        ]
        if self.coordinator.order_machines(holdings) is not None:
            return True
        self.checkpoint_event(events.DisksLost(holdings))
        self._execute(self.run.abort("ServerLost", "the newest checkpoint is on a machine that has not joined"))
        return False

    def on_closed(self, link: Link) -> None:
        if link in self.members.values() and self.run.phase not in ("gathering", "ended"):
            error = "ServerLost" if self.job.restarts_servers else "WorkerLost"
            self._execute(self.run.abort(error, "the machines have left"))
        super().on_closed(link)

    def _stop(self, error: PacelineError | None) -> None:
        self.checkpoint_event(events.MachinesDismissed(keeps_stages=error is not None or self.run.is_cut_short))
        super()._stop(error)

    def _carry_out(self, action: act.Action) -> None:
        match action:
            case act.RequestStage():
                super()._carry_out(act.SendTo(("worker", 0), action))
            case act.CompleteCheckpoint(number):
                self._on_disk(functools.partial(self._complete, number))
            case act.SetAsideCheckpoint(number):
                self.world.reach("set aside")
                self.world.folder.remove(number)
            case _:
                super()._carry_out(action)

    def _complete(self, number: int) -> None:
        folder = self.world.folder
        problem = folder.commit(folder.pending[number]) if number in folder.pending else "it was deleted"
        if not problem:
            self.world.reach("stages copied")
            self.world.invariants.check_model(folder.committed[number])
        self.checkpoint_event(events.CheckpointCompleted(number, problem))
