"""The worker's side of `machines`: report each step to the coordinator, and let every machine step what it holds."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer

from paceline.artifacts.events.time_breakdown import Meter
from paceline.comm import transport
from paceline.exchange.client.connection import Client
from paceline.exchange.interfaces import Contribution, Exchange, JoinResult, OptimizerHome, StepResult
from paceline.job import Job
from paceline.model.serialization.model_checkpoint import ModelWriter, SavedModel
from paceline.protocol import messages as m
from paceline.protocol.worker.machines import StepReports
from paceline.split_worker.exchange.commands import Commands
from paceline.split_worker.exchange.stage_files import StageFiles
from paceline.split_worker.exchange.whole_model import WholeModel


class MachinesExchange(Exchange):
    """All machines construct it. The leader calls it once the gradients are final, and followers serve its commands."""

    optimizer_home: OptimizerHome = "replicated"
    is_replaceable = False

    def __init__(self, job: Job, client: Client, meter: Meter, whole: WholeModel, commands: Commands) -> None:
        self.spec, self.steps = whole.spec, [0] * len(whole.spec.optimizers)
        self._client, self._meter, self._shards = client, meter, whole.shards
        self.files = StageFiles(job, client, whole, commands)
        self._step_all = commands.register_one_way("step", whole.shards.step)
        every_updates, _, is_replicated = job.saves
        self._reports = StepReports(client.protocol, client.is_tunnelled, 1 if is_replicated else every_updates)
        self._saved: SavedModel | None = None
        self._has_joined = False
        client.protocol.is_remote = client.outbox.may_hold = client.is_tunnelled
        client.request_handlers[m.Release] = self._reports.on_release

    def contribute(self, contribution: Contribution) -> StepResult:
        index, weight = contribution.part, contribution.weight
        self._meter.sent()
        sent_s = time.perf_counter()
        self._client.run(
            self._reports.report(index, self.steps[index], weight, contribution.grants, contribution.examples)
        )
        self._meter.released()
        self._client.sent_s = sent_s
        norm = self._step_all(index, contribution.max_norm, contribution.max_value)[0] if weight else None
        return StepResult(self._reports.is_stopped, discarded=not weight, norm=norm)

    # Lifecycle --------------------------------------------------------------------------------------------------------

    def join(
        self, model: nn.Module, optimizers: Sequence[Optimizer], data: m.DataSpec, expected_weight: Callable[[], float]
    ) -> JoinResult:
        self._register = m.Register(self.spec, data, host=transport.host(), reports_steps=True)
        if self._saved is not None:
            self.files.restore(self._saved)
        result = self._client.retry(self._enter)
        self._has_joined = True
        return result

    def rejoin(self) -> JoinResult | None:
        return self._enter() if self._has_joined else None

    def _enter(self) -> JoinResult:
        self._client.send(self.files.archive.with_digests(self._register))
        release: m.Release = self._client.wait_for(m.Release, others=True)
        self._reports.on_release(release)
        return JoinResult.from_message(release)

    # State ------------------------------------------------------------------------------------------------------------

    @property
    def version(self) -> int:
        return sum(self._reports.versions)

    def optimizer_state(self, optimizer_index: int) -> defaultdict[Tensor, Any]:
        return self._shards.optimizers[optimizer_index].state

    def refresh(self, now: m.WeightsSent | None = None) -> None:
        """The machines have the only copy of the weights, so it is always current."""

    # Checkpoints ------------------------------------------------------------------------------------------------------

    def save_stages(self, number: int) -> m.CheckpointSaved:
        self._reports.has_captured = True
        return self.files.save(number)

    def snapshot(self) -> tuple[ModelWriter, float]:
        return self.files.snapshot(), 0.0

    def resume_from(self, model: Sequence[Path]) -> None:
        self._saved = self.files.open(model)

    def finish_replay(self) -> None:
        if self._saved is not None:
            self.files.restore(self._saved)
            self._saved = None
