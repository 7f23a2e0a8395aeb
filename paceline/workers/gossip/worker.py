"""The worker's side of `via = "gossip"`: decentralised SGD (Lian et al. 2017, arXiv 1705.09056).

A script evaluates its own worker's model. The run's final model is the average over all workers.
"""

import contextlib
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from paceline.client.connection import Client
from paceline.config import backends
from paceline.errors import OptimizerError
from paceline.job import Job
from paceline.links import transport
from paceline.links.collectives import gossip_graphs
from paceline.model.describe import describe
from paceline.model.layout import lay_out
from paceline.model.replica.cpu import Replica
from paceline.model.serialization.model_checkpoint import SavedModel
from paceline.model.sparse.embedding import refuse_embeddings
from paceline.policies import BSP
from paceline.protocol import messages as m
from paceline.store.events.time_breakdown import Meter
from paceline.sums.group import GroupBroken
from paceline.train.exchange.checkpoint_restore import restore_replica
from paceline.train.exchange.frozen_archive import FrozenArchive
from paceline.train.exchange.independent_step import has_usable_gradient, report_step
from paceline.train.exchange.interfaces import Contribution, Exchange, JoinResult, StepResult
from paceline.train.exchange.optimizer_control import clip_and_step
from paceline.utils.log import notice
from paceline.workers.gossip.membership import GossipMembership
from paceline.workers.gossip.synchronous import SynchronousGossip


class GossipExchange(Exchange):
    """Steps the script's optimizer on this worker's model, then averages the model with its neighbours'."""

    def __init__(self, job: Job, client: Client, meter: Meter) -> None:
        assert isinstance(job.exchange, backends.Gossip)
        self.steps: list[int] = []
        self._job = job
        self._client = client
        self._meter = meter
        self._graph = gossip_graphs.parse(job.exchange.graph)
        self._membership: GossipMembership | None = None
        self._has_joined = self._has_stopped = False
        self._saved: SavedModel | None = None
        self._weights_at_join: Tensor | None = None
        """The weights that a late joiner received, kept until its first step."""

    @property
    def version(self) -> int:
        """The number of steps that this worker has made, since gossip has no global version."""
        return sum(self.steps)

    # Lifecycle --------------------------------------------------------------------------------------------------------

    def join(
        self, model: nn.Module, optimizers: Sequence[Optimizer], data: m.DataSpec, expected_weight: Callable[[], float]
    ) -> JoinResult:
        fix = 'use torch.nn.Embedding instead, or via = "servers"'
        refuse_embeddings(model, 'via = "gossip" has no parameter servers', fix)
        if len(optimizers) > 1:
            what = f'{len(optimizers)} optimizers with via = "gossip", which averages the whole model at every step'
            raise OptimizerError(what, 'use via = "allreduce" or "servers"')
        self.spec = describe(model, optimizers, here=True)
        self._replica = Replica(model, lay_out(self.spec, 1, self._job.piece_bytes), self.spec)
        self._optimizers = optimizers
        self.steps = [0]
        self._archive = FrozenArchive(self._client, self._replica)
        if self._saved is not None:
            restore_replica(self._saved, self._replica, optimizers, self._archive)
        self._membership = membership = GossipMembership(
            self._job, self._client, self._graph, self._replica, optimizers
        )
        self._client.request_handlers |= {
            m.Group: membership.join,
            m.Release: self._on_release,
            m.ContributeZeros: self._mix_without_batch,
            m.AverageModels: self._average,
        }
        self._client.abort_group = membership.abort
        self._register = m.Register(self.spec, data, membership.address, transport.host())
        result = self._client.retry(self._enter)
        self._has_joined = True
        return result

    @property
    def _members(self) -> GossipMembership:
        assert self._membership is not None
        return self._membership

    def _enter(self, is_first_entry: bool = True) -> JoinResult:
        self._client.send(self._archive.with_digests(self._register))
        release: m.Release = self._client.wait_for(m.Release, others=True)
        self._on_release(release)
        assert release.group is not None
        count = len(release.group.members)
        if self._client.rank == release.group.source and count > 1:
            what = f"each worker averages its model with its neighbours' ({self._job.via})"
            factor = (gossip_graphs.contraction if self._job.when == BSP() else gossip_graphs.pairwise_contraction)(
                self._graph, count
            )
            notice(f"{what}; {gossip_graphs.describe_gap(factor)}")
        if not any(release.versions) and is_first_entry:
            # Verify that all workers start alike. The source of a later group may have made an unreported step.
            if self._members.generation == 0:
                self._client.send(m.WeightsDigest(self._replica.digest(), self._members.generation))
        elif self._saved is None:
            self._replica.mark_clean()
            self._weights_at_join = self._members.weights.read()
        return JoinResult.from_message(release)

    def _on_release(self, release: m.Release) -> None:
        """Handle a stop or an admission. The others rely on this worker even if Ctrl-C interrupted its wait."""
        self._has_stopped = self._has_stopped or release.stop
        if release.group is not None:
            self._members.join(release.group)

    def rejoin(self) -> JoinResult | None:
        if self._membership is None or not self._has_joined:
            return None
        self._membership.leave()  # abort exchanges with the previous incarnation
        return self._enter(is_first_entry=False)

    # Steps ------------------------------------------------------------------------------------------------------------

    def contribute(self, contribution: Contribution) -> StepResult:
        self.submit(contribution)
        return self.collect(contribution.part)

    def submit(self, contribution: Contribution) -> None:
        """Step the optimizer, and send the new weights to the neighbours."""
        if self._undo_late_load():
            self._client.send(m.ReturnBatches(contribution.grants))
            contribution = replace(contribution, weight=0.0, grants=())
        self._submitted = contribution
        if is_applied := has_usable_gradient(self._job, self._client, self._replica, contribution, self.steps[0]):
            self._step(contribution)
        self._is_applied = is_applied
        with contextlib.suppress(GroupBroken):  # `collect` will notice and regroup
            self._begin()
        self._sent_s = time.perf_counter()

    def collect(self, optimizer_index: int, is_delayed: bool = False) -> StepResult:
        self._meter.sent()
        self._mix()
        self._meter.released()
        result = report_step(self._client, self._submitted, self.steps[0], 0, self._is_applied)
        self._client.sent_s = self._sent_s
        return replace(result, stop=result.stop or self._has_stopped)

    def _undo_late_load(self) -> bool:
        """Undo a late joiner's loading of initial weights. Return True if it did, which invalidates the gradient."""
        before = self._weights_at_join
        self._weights_at_join = None
        if before is None or not any(self._replica.edits(buffers=False)):
            return False
        self._members.weights.write(before)
        return True

    @torch.no_grad()
    def _step(self, contribution: Contribution) -> None:
        """Step the optimizer. The step is divided by the push-sum weight so that all workers count equally."""
        weight = self._members.weight
        trained = [p for group in self._optimizers[0].param_groups for p in group["params"]] if weight != 1 else []
        before = [parameter.detach().clone() for parameter in trained]
        clip_and_step(self._optimizers[0], self._replica, contribution)
        for parameter, old in zip(trained, before, strict=True):
            parameter.copy_(old.lerp(parameter, 1 / weight))

    def _begin(self) -> None:
        """Send the weights, and have the coordinator wake workers without a batch. Raises GroupBroken."""
        neighbours = self._members.neighbours
        if isinstance(neighbours, SynchronousGossip) and not neighbours.has_begun:
            self._client.send(m.AllReduceStarted(self.steps[0], 0, self._members.generation, neighbours.done))
            neighbours.begin()

    def _mix(self) -> None:
        """Average once, regrouping as often as needed."""
        while (neighbours := self._members.neighbours) is not None:
            try:
                self._begin()
                neighbours.mix()
                self._members.record_success()
                return
            except GroupBroken:
                self._members.regroup()

    def _mix_without_batch(self, fill: m.ContributeZeros) -> None:
        """Take part in the others' rounds. After a regrouping, the coordinator asks again."""
        self._undo_late_load()
        neighbours = self._members.neighbours
        try:
            while neighbours is not None and neighbours.done <= fill.step:
                neighbours.mix()
        except GroupBroken:
            self._members.regroup()

    # State ------------------------------------------------------------------------------------------------------------

    def refresh(self, now: m.WeightsSent | None = None) -> None:
        self._undo_late_load()
        if (neighbours := self._members.neighbours) is not None:
            neighbours.refresh()

    def optimizer_state(self, optimizer_index: int) -> defaultdict[Tensor, Any]:
        return self._optimizers[optimizer_index].state

    # Leaving ----------------------------------------------------------------------------------------------------------

    def _average(self, average: m.AverageModels) -> None:
        """Average all models once every worker has finished."""
        self._members.average(average.group, sum(self.steps))

    def close(self) -> None:
        if self._membership is not None:
            self._membership.close()

    # Checkpoints ------------------------------------------------------------------------------------------------------

    def resume_from(self, model: Sequence[Path]) -> None:
        self._saved = SavedModel(model)

    def finish_replay(self) -> None:
        if self._saved is not None:
            restore_replica(self._saved, self._replica, self._optimizers, self._archive)
            self._saved = None

    def snapshot(self) -> tuple[None, float]:
        """Jobs with gossip cannot enable checkpoints."""
        return None, 0.0


worker_side = GossipExchange
