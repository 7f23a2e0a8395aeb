"""The parts from which a session builds a worker of one process."""

from pathlib import Path
from typing import Any

from paceline.client.connection import Client
from paceline.errors import PacelineError
from paceline.job import Job
from paceline.store.events.time_breakdown import Meter
from paceline.train.exchange.interfaces import Exchange
from paceline.train.resume.worker_state import WorkerState
from paceline.train.worker import Worker
from paceline.workers.factory import create_exchange


class WorkerParts:
    """A factory. `client` and `state` take the arguments of the classes that they return."""

    def client(self, *args: Any) -> Client:
        return Client(*args)

    def exchange(self, job: Job, client: Client, meter: Meter) -> Exchange:
        return create_exchange(job, client, meter)

    def state(self, *args: Any) -> WorkerState:
        return WorkerState(*args)

    def worker_class(self, kind: type[Worker]) -> type[Worker]:
        return kind

    def save_own_weights(self, worker: Worker, path: Path) -> str:
        """Write what this process holds without any other's help. Describe it, or return "" if it is of no use."""
        worker._write_weights(path)  # noqa: SLF001
        return "the weights"

    def explain_memory(self, error: BaseException, job: Job, step: int) -> PacelineError | None:
        """Return the run's error if this is one of several machines, and `error` is its own failed allocation."""
        return None

    def offer_to_leave(self, error: BaseException, job: Job) -> None:
        """Let the worker's leader finish without this rank, if training is over. The call then does not return."""

    def fail_ranks(self, error: PacelineError) -> PacelineError | None:
        """Fail a split worker, and return the first error of any rank. None means that the caller must report it."""
        return None
