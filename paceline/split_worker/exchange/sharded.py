"""The exchanges in which each rank steps its own shards, and no server holds the model."""

from __future__ import annotations

import dataclasses
import time
from abc import abstractmethod
from collections.abc import Callable, Sequence

from torch import nn
from torch.optim import Optimizer

from paceline.artifacts.events.time_breakdown import Meter
from paceline.comm import transport
from paceline.exchange.allreduce import group_factory
from paceline.exchange.allreduce.worker import AllReduceExchange, Update
from paceline.exchange.client.connection import Client
from paceline.exchange.common.frozen_archive import FrozenArchive
from paceline.exchange.interfaces import Contribution, JoinResult, StepResult
from paceline.job import Job
from paceline.model.serialization.model_checkpoint import ModelWriter, SavedModel
from paceline.protocol import messages as m
from paceline.split_worker.exchange import checkpoints
from paceline.split_worker.exchange.commands import Commands
from paceline.split_worker.exchange.whole_model import WholeModel


class ShardedExchange(AllReduceExchange):
    """The leader follows the all-reduce protocol with the coordinator. Followers only serve its commands."""

    def __init__(self, job: Job, client: Client, meter: Meter, whole: WholeModel, commands: Commands) -> None:
        super().__init__(job, client, meter, lambda device: group_factory(job, self._host, client.token, device))
        self.spec, self.steps = whole.spec, [0] * len(whole.spec.optimizers)
        self._whole, self._shards = whole, whole.shards
        self._replica, self._optimizers = whole.shards.replica, whole.shards.optimizers
        self._frozen = checkpoints.FrozenWeights(whole, commands, is_archived=any(job.saves))
        self._archive = FrozenArchive(client, self._frozen)
        self._host = ""
        self._limits: tuple[float | None, float | None] = None, None
        """The clipping norm and value of the pending update."""
        self._norm: float | None = None

    @abstractmethod
    def _registration(self, data: m.DataSpec) -> m.Register:
        """Set all ranks up for training, and describe this worker to the coordinator."""

    def join(
        self, model: nn.Module, optimizers: Sequence[Optimizer], data: m.DataSpec, expected_weight: Callable[[], float]
    ) -> JoinResult:
        self._register = self._registration(data)
        if self._saved is not None:
            self._restore(self._saved)
        result = self._client.retry(self._enter)
        self._has_joined = True
        return result

    def contribute(self, contribution: Contribution) -> StepResult:
        self._replica, self._norm = self._shards.replica, None
        return dataclasses.replace(super().contribute(contribution), norm=self._norm)

    def _restore(self, saved: SavedModel) -> None:
        saved.download = self._archive.download
        self._whole.refresh()
        checkpoints.restore(self._whole, saved, self._still_archived())

    def _still_archived(self) -> set[str]:
        archived = self._client.folder.archived
        return {name for name, digest in self._frozen.digests(archived).items() if digest == archived[name]}

    def _snapshot(self, member: int, members: int) -> ModelWriter:
        """Copy one member's share of the tensors. Dealing them out by size keeps the shares even."""
        self._whole.refresh()
        specs, archived = self._whole.specs, self._still_archived()
        names = sorted(specs, key=lambda name: -specs[name].numel)[member::members]
        return checkpoints.snapshot(self._whole, [name for name in names if name not in archived])


class SingleWorkerExchange(ShardedExchange):
    """The run's only worker steps on its gradients in place. It has nothing to sum, and no edits to reconcile."""

    def __init__(self, job: Job, client: Client, meter: Meter, whole: WholeModel, commands: Commands) -> None:
        super().__init__(job, client, meter, whole, commands)
        self._step_all = commands.register("step", whole.shards.step)

    def _registration(self, data: m.DataSpec) -> m.Register:
        return m.Register(self.spec, data, m.RELAYED, transport.host())

    def _all_reduce(self, contribution: Contribution) -> Update:
        self._limits = contribution.max_norm, contribution.max_value
        self._meter.sent()
        return Update(contribution.weight, contribution.weight > 0, None, None, (), time.perf_counter())

    def _apply(self, index: int, update: Update) -> None:
        if update.weight:
            self._norm = self._step_all(index, *self._limits)[0]

    def snapshot(self) -> tuple[ModelWriter, float]:
        return self._snapshot(0, 1), 0.0

    def _connect(self, group: m.Group) -> None:
        return

    def _mark_synced(self) -> None:
        return

    def discard(self, part: int) -> None:
        return

    def publish_edits(self) -> None:
        return

    def refresh(self, now: m.WeightsSent | None = None) -> None:
        return
