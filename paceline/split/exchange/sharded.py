"""The tensor operations of a worker whose ranks step their own shards, so that no server holds the model."""

import time
from collections.abc import Callable, Sequence

from torch import nn
from torch.optim import Optimizer

from paceline.client.connection import Client
from paceline.job import Job
from paceline.links import transport
from paceline.model.replica.cpu import Replica
from paceline.model.serialization.model_checkpoint import ModelWriter, SavedModel
from paceline.protocol import messages as m
from paceline.split.exchange import checkpoints
from paceline.split.exchange.commands import Commands
from paceline.split.exchange.whole_model import WholeModel
from paceline.store.events.time_breakdown import Meter
from paceline.train.exchange.interfaces import Contribution
from paceline.workers.allreduce.operations import TensorOperations, Update


class ShardedOperations(TensorOperations):
    """All ranks construct it. The leader's `AllReduceExchange` calls it, and followers serve its commands."""

    def __init__(self, job: Job, client: Client, whole: WholeModel, commands: Commands) -> None:
        super().__init__()
        self.spec = whole.spec
        self.optimizers = whole.shards.optimizers
        self._client = client
        self._whole = whole
        self._files = checkpoints.ShardedFiles(job, client, whole, commands)
        self.archive = self._files.archive

    @property
    def replica(self) -> Replica:
        return self._whole.shards.replica

    def restore(self, saved: SavedModel) -> None:
        self._files.restore(saved)


class SingleWorkerOperations(ShardedOperations):
    """The run's only worker steps on its gradients in place. It has nothing to sum, and no edits to reconcile."""

    def __init__(self, job: Job, client: Client, meter: Meter, whole: WholeModel, commands: Commands) -> None:
        super().__init__(job, client, whole, commands)
        self._meter = meter
        self._step_all = commands.register("step", whole.shards.step)

    def open(
        self, model: nn.Module, optimizers: Sequence[Optimizer], data: m.DataSpec, expected_weight: Callable[[], float]
    ) -> m.Register:
        return m.Register(self.spec, data, m.RELAYED, transport.host())

    def reduce(self, contribution: Contribution) -> Update:
        self._meter.sent()
        weight = contribution.weight
        limits = (contribution.max_norm, contribution.max_value)
        return Update(weight, weight > 0, None, None, (), time.perf_counter(), limits=limits)

    def apply(self, optimizer_index: int, update: Update) -> float | None:
        return self._step_all(optimizer_index, *update.limits)[0] if update.weight else None

    def snapshot(self) -> tuple[ModelWriter, float]:
        return self._files.snapshot(), 0.0
