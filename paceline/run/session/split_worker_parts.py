"""The parts from which a session builds one rank of a split worker, or one machine."""

import contextlib
from pathlib import Path
from typing import Any

from paceline.client.connection import Client
from paceline.errors import PacelineError
from paceline.job import Job
from paceline.machines.exchange.checkpointer import MachinesWorkerState
from paceline.machines.exchange.worker import MachinesExchange
from paceline.machines.worker import JoinedMachinesWorker, MachinesWorker
from paceline.model.out_of_memory import is_out_of_memory
from paceline.run.session.worker_parts import WorkerParts
from paceline.split.exchange.worker import SplitExchange
from paceline.split.link_mesh import LinkMesh
from paceline.split.loop.client import SplitClient
from paceline.split.loop.worker import JoinedSplitWorker, SplitWorker
from paceline.split.loop.worker_state import SplitWorkerState
from paceline.split.mesh import RankMesh
from paceline.split.ranks.root_cause import forward_failures, root_cause
from paceline.store.events.event_log import EventLog
from paceline.store.events.time_breakdown import Meter
from paceline.train.exchange.interfaces import Exchange
from paceline.train.resume.worker_state import WorkerState
from paceline.train.worker import Worker


class SplitWorkerParts(WorkerParts):
    """Call `client` first, because the other parts share its command loop."""

    _exchange_class = SplitExchange

    def __init__(self, mesh: RankMesh, log: EventLog) -> None:
        self._mesh = mesh
        self._log = log

    def client(self, *args: Any) -> Client:
        client = SplitClient(self._mesh, *args)
        self._commands = client.commands
        if self._mesh.is_leader:
            forward_failures(self._mesh, client, self._log)
        return client

    def exchange(self, job: Job, client: Client, meter: Meter) -> Exchange:
        self._exchange = self._exchange_class(job, client, meter, self._commands)
        return self._exchange

    def state(self, *args: Any) -> WorkerState:
        return SplitWorkerState(*args)

    def worker_class(self, kind: type[Worker]) -> type[Worker]:
        return SplitWorker if kind is Worker else JoinedSplitWorker

    def save_own_weights(self, worker: Worker, path: Path) -> str:
        held, total = self._exchange.save_own_weights(path)
        return "" if not held else "the weights" if held == total else f"this stage's {held} of the {total} tensors"

    def fail_ranks(self, error: PacelineError) -> PacelineError:
        self._commands.is_abandoned = True  # The other ranks may be in any collective, or gone.
        return root_cause(self._mesh, error)


class MachineParts(SplitWorkerParts):
    """A machine also explains that it has run out of memory, and may leave the end of the script to the leader."""

    _exchange_class = MachinesExchange
    _mesh: LinkMesh

    def state(self, *args: Any) -> WorkerState:
        return MachinesWorkerState(*args)

    def worker_class(self, kind: type[Worker]) -> type[Worker]:
        return MachinesWorker if kind is Worker else JoinedMachinesWorker

    def explain_memory(self, error: BaseException, job: Job, step: int) -> PacelineError | None:
        mesh = self._mesh
        cause = error.__cause__ if isinstance(error, PacelineError) else error
        if mesh.failure() is not None or not (cause and is_out_of_memory(cause)):
            return None
        return mesh.first_failure.memory.explain(cause, mesh.machines[mesh.rank], step, job.restarts_for_memory)

    def offer_to_leave(self, error: BaseException, job: Job) -> None:
        mesh = self._mesh
        is_scripts = isinstance(error, Exception) and not isinstance(error, PacelineError)
        if not is_scripts or self._commands.is_abandoned:
            return
        # A train function knows that it runs on several machines, so its assertion is a check of that machine.
        if isinstance(error, AssertionError) and not job.command:
            return
        if mesh.is_between_passes:
            with contextlib.suppress(PacelineError):  # `fail_ranks` returns it.
                mesh.meetings.offer_to_leave(error)


def parts_of_rank(mesh: RankMesh, log: EventLog) -> SplitWorkerParts:
    """Return the parts that suit how the worker's ranks are connected."""
    return MachineParts(mesh, log) if isinstance(mesh, LinkMesh) else SplitWorkerParts(mesh, log)
