"""The objects that a worker's preparation, steps and shutdown share."""

from contextlib import ExitStack
from dataclasses import dataclass, field

from torch import nn

from paceline.client.connection import Client
from paceline.errors import ModelError
from paceline.job import Job
from paceline.model.serialization.huggingface import Pretrained
from paceline.store.events.event_log import EventLog
from paceline.store.events.time_breakdown import Meter
from paceline.train.data.in_flight_batches import InFlightBatches
from paceline.train.data.loader import EpochIterator
from paceline.train.exchange.interfaces import Exchange
from paceline.train.loop_progress import LoopProgress
from paceline.train.resume.step_loops import StepLoops
from paceline.train.resume.worker_state import WorkerState


@dataclass(slots=True)
class WorkerContext:
    """One worker's connections and state. `prepare` sets `model` and `loader`, and may replace `exchange`."""

    rank: int
    job: Job
    client: Client
    exchange: Exchange
    log: EventLog
    meter: Meter
    state: WorkerState
    in_flight: InFlightBatches
    model: nn.Module | None = None
    loader: EpochIterator | None = None
    pretrained: Pretrained | None = None
    """On worker 0, the description of a Hugging Face model."""
    has_batch_size: bool = False
    """Whether the job's `batch_size` was applied to a loader."""
    in_lockstep: bool = False
    """Whether a library's loop needs all workers at every step."""
    expects_same_data: bool = False
    """Whether machines join by invitation, and the script has had no reason to give this worker other data so far."""
    cleanup: ExitStack = field(default_factory=ExitStack)
    """Removes hooks and patches when the worker leaves."""
    phase_cleanup: ExitStack = field(default_factory=ExitStack)
    """Removes those of the prepared model and optimizers, when the training phase ends or the worker leaves."""
    earlier_updates: int = 0
    """The number of updates in the training phases that have ended."""
    progress: LoopProgress = field(default_factory=LoopProgress)
    loops: StepLoops = field(init=False)

    def __post_init__(self) -> None:
        self.loops = StepLoops(self.state, self.in_flight.history.mark_save_point)

    def check_position_known(self) -> None:
        """Raise DataError if the job saves checkpoints, but its loop has no position to record."""
        if self.loops.loader is None and self.model is not None and (any(self.job.saves) or self.state.is_replaying):
            with self.state.checkpointer.refusing_on_error():
                self.loops.check_position_known()

    @property
    def epoch(self) -> int:
        return self.loader.epoch if self.loader is not None else 0

    @property
    def shares_steps(self) -> bool:
        """Whether each update is currently the average of all workers' gradients."""
        workers_are_in_step = self.job.max_workers > 1 and self.job.when.in_step
        exchange = self.exchange
        return workers_are_in_step and exchange.optimizer_home != "independent" and not exchange.steps_locally

    def prepared_model(self, call: str, fix: str = "prepare the model first") -> nn.Module:
        """Return the model, or raise ModelError because `call` came too early."""
        if self.model is None:
            raise ModelError(f"{call}() before prepare()", fix)
        return self.model
