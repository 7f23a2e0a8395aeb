"""The worker's side of `via = "allreduce"`: every worker steps the script's optimizer on the average gradient.

An update is applied by all members or by none. Members sum their weighted gradients, compare step metadata and announce
the sum. The coordinator releases them to apply the update only after all have announced.
"""

from __future__ import annotations

import contextlib
import functools
import math
import time
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec
import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from paceline.artifacts.events.time_breakdown import Meter
from paceline.comm import transport
from paceline.costs.units import Bytes
from paceline.exchange.allreduce import joint_clipping
from paceline.exchange.allreduce.custom_optimizers import identical_step, training_mode
from paceline.exchange.allreduce.gradients import GradientReducer
from paceline.exchange.allreduce.model_buffers import BufferSync
from paceline.exchange.allreduce.model_edits import (
    EditTracker,
    RepeatedEditFilter,
    edit_source,
    encode_settings,
    override_hyperparameters,
    warn_if_missed,
)
from paceline.exchange.client.connection import Client
from paceline.exchange.common.checkpoint_restore import restore_replica
from paceline.exchange.common.frozen_archive import FrozenArchive
from paceline.exchange.common.optimizer_control import step_optimizer
from paceline.exchange.groups.base import Group, GroupBroken
from paceline.exchange.groups.factory import GroupFactory
from paceline.exchange.groups.regrouping import Regrouper
from paceline.exchange.groups.state_broadcast import broadcast_bytes, broadcast_state
from paceline.exchange.groups.step_metadata import (
    ADOPTED,
    MetadataGather,
    StepMetadata,
    differ,
    digest,
    furthest,
    total_weight,
)
from paceline.exchange.interfaces import Contribution, Exchange, JoinResult, OptimizerHome, StepResult, check_finite
from paceline.job import Job
from paceline.log import notice
from paceline.model.describe import check_step, describe, is_standard
from paceline.model.layout import Chunk, lay_out
from paceline.model.optimizers.snapshot import is_flat, snapshot
from paceline.model.replica.cpu import Replica
from paceline.model.replica.device_transfer import can_overlap
from paceline.model.serialization.model_checkpoint import ModelWriter, SavedModel
from paceline.model.serialization.optimizer_state import State, slice_state
from paceline.model.sparse.embedding import refuse_embeddings
from paceline.model.spec import FROZEN
from paceline.protocol import messages as m

COMPARE_EVERY = 1000
"""Replicas are compared at this interval of updates, because different processors may round differently."""


@dataclass(slots=True)
class Part:
    """An optimizer with its communication buffers."""

    optimizer: Optimizer
    gradients: GradientReducer
    board: MetadataGather | None = None


@dataclass(frozen=True, slots=True)
class Update:
    """The outcome of an all-reduce, to be applied once the coordinator commits it.

    `present` counts the gradients for each parameter, and is None if no member contributed. `groups` overrides the
    hyperparameters. `buffers` pairs each buffer with its new value. `norm` is the average's, if it was clipped by norm.
    `weight`, `is_finite` and `sent_s` describe this worker's own contribution.
    """

    weight: float
    is_finite: bool
    present: Sequence[float] | None
    groups: Sequence[Mapping[str, Any]] | None
    buffers: Sequence[tuple[Tensor, Tensor]]
    sent_s: float
    norm: float | None = None


class AllReduceExchange(Exchange):
    """Averages gradients with the other workers, and regroups when one fails or joins."""

    optimizer_home: OptimizerHome = "replicated"

    def __init__(
        self, job: Job, client: Client, meter: Meter, make_factory: Callable[[torch.device], GroupFactory]
    ) -> None:
        self.steps: list[int] = []
        self._job = job
        self._client = client
        self._meter = meter
        self._make_factory = make_factory
        self._is_open = False
        self._group: Group | None = None
        self._generation = -1
        self._versions: list[int] = []
        self._is_late = False
        self._published_digest = 0.0
        self._regrouper = Regrouper(client)
        self._has_joined = False
        self._announced: tuple[int, Update] | None = None
        """The optimizer and update for which this worker awaits the coordinator's commit."""
        self._saved: SavedModel | None = None
        self._parts: list[Part] = []
        self._optimizers: Sequence[Optimizer] = ()
        client.request_handlers |= {
            m.ContributeZeros: self._step_without_batch,
            m.Group: self._regroup,
            m.Release: self._on_admitted,
        }
        client.abort_group = self._abort

    @property
    def version(self) -> int:
        return sum(self._versions)

    # Lifecycle --------------------------------------------------------------------------------------------------------

    def join(
        self, model: nn.Module, optimizers: Sequence[Optimizer], data: m.DataSpec, expected_weight: Callable[[], float]
    ) -> JoinResult:
        fix = 'use torch.nn.Embedding instead, or via = "servers"'
        refuse_embeddings(model, 'via = "allreduce" has no parameter servers', fix)
        for optimizer in optimizers:
            check_step(optimizer)
        self.spec = spec = describe(model, optimizers, here=True)
        self._replica = replica = Replica(model, lay_out(spec, 1, self._job.piece_bytes), spec)
        self.steps = [0] * len(optimizers)
        self._optimizers = optimizers
        overlaps = self._job.overlap != "none" and self._job.accumulate == 1 and len(optimizers) == 1
        overlaps = overlaps and can_overlap(replica.device)
        self._buffers = BufferSync(replica)
        self._archive = FrozenArchive(self._client, replica)
        for part, optimizer in enumerate(optimizers):
            begin = functools.partial(self._begin, part)
            gradients = GradientReducer(replica, part, overlaps, expected_weight, begin)
            self._parts.append(Part(optimizer, gradients))
        self._edits, self._repeats = EditTracker(replica, optimizers), RepeatedEditFilter()
        if self._saved is not None:
            self._restore(self._saved)
        self._factory, self._is_open = self._make_factory(replica.device), True
        self._register = m.Register(spec, data, self._factory.address, transport.host(), self._factory.gpu)
        result = self._client.retry(self._enter)
        self._has_joined = True
        return result

    def _enter(self) -> JoinResult:
        self._generation = -1
        self._client.send(self._archive.with_digests(self._register))
        release: m.Release = self._client.wait_for(m.Release, others=True)
        self._on_admitted(release)
        assert release.group is not None
        if self._client.rank == release.group.source and len(release.group.members) > 1:
            payload = Bytes(sum(part.gradients.nbytes for part in self._parts))
            notice(f"gradients are summed among the workers; {self._factory.describe(release.group, payload)}")
        if not (self._is_late or self._has_joined):  # verify that all workers start from the same weights
            self._client.send(m.WeightsDigest(self._replica.digest(), self._generation))
        return JoinResult.from_message(release)

    def _on_admitted(self, release: m.Release) -> None:
        """Enter the group. The others rely on this worker even if Ctrl-C interrupted its wait for admission."""
        assert release.group is not None
        if self._announced is not None and self._client.rank not in release.group.new:
            part, update = self._announced
            if release.versions[part] > self._versions[part]:  # it was committed, but the link dropped before the reply
                with training_mode(self._optimizers):
                    self._apply(part, update)
        self._versions = list(release.versions)
        self._is_late = any(self._versions)
        self._regroup(release.group)

    def rejoin(self) -> JoinResult | None:
        if not self._has_joined:
            return None
        for part in range(len(self._parts)):
            self.discard(part)
        return self._enter()

    def _regroup(self, group: m.Group) -> None:
        """Switch to a new group, and bring its new members up to date."""
        self._announced = None
        while True:
            self._generation = group.generation
            try:
                self._connect(group)
                break
            except GroupBroken:
                group = self._wait_for_group()
        if self._client.rank in group.new:
            self._client.send(m.WeightsDigest("", self._generation))

    def _connect(self, group: m.Group) -> None:
        """Make one attempt of `_regroup`. Raises GroupBroken."""
        if self._group is not None:
            self._group.close()
        self._group = joined = self._factory.group(group, self._client.rank)
        if self._client.is_group_stale:  # an abort may have arrived before this group existed
            raise GroupBroken("the membership has changed again")
        for part in self._parts:
            part.gradients.set_group(joined)
            part.board = MetadataGather(joined, len(part.gradients) + len(self._buffers))
        self._votes = joined.empty(len(self._parts), torch.float64)
        if group.new:
            with training_mode(self._optimizers if self._has_joined else ()):
                self._sync_new_members(joined, group)

    def _sync_new_members(self, joined: Group, group: m.Group) -> None:
        source = [member.rank for member in group.members].index(group.source)
        is_source = joined.rank == source
        with self._buffers.as_last_synced() if is_source else contextlib.nullcontext():
            broadcast_state(joined, source, self._replica, self._optimizers, buffers=True)
        if self._client.rank in group.new:
            self._mark_synced()
        elif is_source and len(group.new) == len(group.members) - 1:
            self._edits.mark_synced()  # every other member has just received the edits

    def _abort(self) -> None:
        """Abort the group's operations. Called in the event loop's thread."""
        if self._group is not None:
            self._group.abort()

    # Steps ------------------------------------------------------------------------------------------------------------

    def contribute(self, contribution: Contribution) -> StepResult:
        result = self._step(contribution, self.steps[contribution.part])
        assert result is not None
        return result

    def _step_without_batch(self, fill: m.ContributeZeros) -> None:
        """Join the others' step with zeros. A request that precedes the first group was for an earlier incarnation."""
        if self._generation >= 0:
            with training_mode(self._optimizers):
                self._step(Contribution(fill.part, 0.0, ()), fill.step)

    def _begin(self, part: int) -> None:
        self._client.send(m.AllReduceStarted(self.steps[part], part, self._generation))

    def _step(self, contribution: Contribution, step: int) -> StepResult | None:
        """Retry the all-reduce until a whole group completes it, then apply the update.

        A negative `step` means that this worker has no batch. It then returns None if the group changes, because the
        coordinator will ask again.
        """
        client, part = self._client, contribution.part
        self._replica.check_identity()
        answer = client.poll(m.Group)
        while not isinstance(answer, m.Release):
            if answer is not None:
                self._regroup(answer)
                if step < 0:
                    return None
            try:
                update = self._all_reduce(contribution)
            except GroupBroken:
                answer = self._wait_for_group()
                continue
            self._announced = part, update
            client.send(
                m.Announce(
                    step=step,
                    version=self._versions[part],
                    weight=update.weight,
                    grants=contribution.grants,
                    groups=(),
                    part=part,
                    pushed=update.is_finite,
                    total=self._gradient_sum(contribution) if contribution.given else 0.0,
                    given=contribution.given,
                    generation=self._generation,
                )
            )
            answer = client.wait_for(m.Release, m.Group, *((m.Goodbye,) if step < 0 else ()))
            if isinstance(answer, m.Goodbye):  # every worker finished without another gradient
                client.protocol.deliver(answer)
                return None
        self._announced = None
        self._meter.released()
        client.sent_s = update.sent_s
        self._regrouper.failures = 0
        self._apply(part, update)
        self._versions[part] = answer.version
        self._is_late = self._is_late and step < 0
        if answer.group is not None:
            self._regroup(answer.group)
        return StepResult(answer.stop, bool(answer.discarded), answer.staleness, update.norm)

    def _wait_for_group(self) -> m.Group:
        group: m.Group = self._regrouper.next_group(self._generation, self._factory.address)
        return group

    def _all_reduce(self, contribution: Contribution) -> Update:
        """Sum gradients, and reconcile edits, buffers and hyperparameters. Raises GroupBroken or NonFiniteError."""
        group, part = self._group, self._parts[contribution.part]
        gradients, weight, override = part.gradients, contribution.weight, contribution.gradients
        assert group is not None
        assert part.board is not None
        if len(self._parts) > 1:
            self._check_same_optimizer(contribution.part, group)
        is_finite, steps = weight > 0, sum(self.steps)
        while True:
            edits = self._edits.digest()
            if self._is_late and edits:  # a late joiner reloaded the initial weights, so its gradient is stale
                weight = 0.0
            if edits not in (0.0, ADOPTED):
                self._repeats.record_edit(steps)
            if self.version % COMPARE_EVERY == COMPARE_EVERY - 1:
                edits = self._edits.full_digest()
            is_current = gradients.finish(weight, override)
            if weight and not math.isfinite(gradients.sum()) and self._is_non_finite(contribution):
                weight, is_finite, is_current = 0.0, False, False
            metadata = StepMetadata(
                weight=weight,
                step=steps,
                again=not is_current,
                max_norm=contribution.max_norm or 0.0,
                max_value=contribution.max_value or 0.0,
                is_late=self._is_late,
                changed=self._repeats.last_new_edit,
                edits=edits,
                settings=digest([encode_settings(part.optimizer)]),
                counts=self._buffers.counters_digest(),
                co_clipped=digest([joint_clipping.listing(contribution.co_clipped)])
                if contribution.co_clipped
                else 0.0,
            )
            sent_s = time.perf_counter()
            moved = self._buffers.changed() if weight else [False] * len(self._buffers)
            part.board.write(metadata, [*gradients.present(weight, override), *moved])
            self._meter.sent()
            group.finish()
            gradients.reset()
            rows, marks = part.board.read()
            if not any(row.again for row in rows):
                break
        self._repeats.update(rows)
        if differ(rows, "edits"):  # the workers made different edits
            broadcast_state(group, source := edit_source(rows), self._replica, self._optimizers, buffers=False)
            warn_if_missed(rows, source)
            if group.rank != source:
                self._edits.mark_adopted()
        present, moved_by = marks[: len(gradients)], marks[len(gradients) :]
        total = total_weight(rows)
        if total and not gradients.divide(total):
            check_finite(self._job, self._client.rank, self.steps[contribution.part], "all workers together")
            total = 0.0
        if not total:
            return Update(
                0.0, is_finite and not weight, None, None, self._buffers.reduce(group, rows, moved_by), sent_s
            )
        first = furthest(rows)
        others_squared = joint_clipping.squared_norm(group, rows, contribution.co_clipped)
        norm = self._clip(gradients, rows[first], others_squared)
        groups = None
        if differ(rows, "settings"):
            groups = msgspec.msgpack.decode(broadcast_bytes(group, first, encode_settings(part.optimizer)))
        return Update(weight, is_finite, present, groups, self._buffers.reduce(group, rows, moved_by), sent_s, norm)

    def _clip(self, gradients: GradientReducer, limits: StepMetadata, others_squared: float) -> float | None:
        return gradients.clip(limits.max_norm, limits.max_value, others_squared)

    def _check_same_optimizer(self, part: int, group: Group) -> None:
        """Raise GroupBroken if members step different optimizers. The coordinator then ends the run."""
        self._begin(part)
        self._votes.zero_()
        self._votes[part] = 1
        group.begin(self._votes)
        group.finish()
        if int(self._votes[part]) < group.size:
            raise GroupBroken("the members step different optimizers")

    def _is_non_finite(self, contribution: Contribution) -> bool:
        """Return whether this worker's gradient must be skipped. Raises NonFiniteError with `on_nan="stop"`."""
        bad = self._replica.first_nonfinite(contribution.gradients, contribution.part)
        check_finite(self._job, self._client.rank, self.steps[contribution.part], bad)
        return bad is not None

    def _gradient_sum(self, contribution: Contribution) -> float:
        """Sum this worker's gradient elements, so that the coordinator can detect duplicate data."""
        found = contribution.gradients
        if found is None:
            trained = (
                self._replica.parameter(i) for i, t in enumerate(self.spec.tensors) if t.part == contribution.part
            )
            return sum(float(p.grad.sum().real) for p in trained if p.grad is not None)
        return sum(float(gradient.sum().real) for gradient in found.values())

    @torch.no_grad()
    def _apply(self, index: int, update: Update) -> None:
        part = self._parts[index]
        if update.present is not None:
            seed = hash((self._job.seed, self.version)) % 2**32 if self._job.max_workers > 1 else None
            with (
                part.gradients.as_gradients(update.present),
                override_hyperparameters(part.optimizer, update.groups),
                identical_step(part.optimizer, seed),
            ):
                self._step_optimizer(index)
        for buffer, values in update.buffers:
            buffer.copy_(values)
        self._mark_synced()

    def _step_optimizer(self, part: int) -> None:
        step_optimizer(self._optimizers[part])

    def _mark_synced(self) -> None:
        self._buffers.mark_synced()
        self._edits.mark_synced()
        self._published_digest = 0.0

    def close(self) -> None:
        if self._group is not None:
            self._group.close()
        if self._is_open:
            self._factory.close()

    def discard(self, part: int) -> None:
        self._parts[part].gradients.reset()

    # State ------------------------------------------------------------------------------------------------------------

    def publish_edits(self) -> None:
        """The next all-reduce reconciles edits. If none follows, the coordinator must know whose model to save."""
        if self._saved is None and self._edits.digest() not in (0.0, self._published_digest):
            self._published_digest = self._edits.digest()
            self._repeats.record_edit(sum(self.steps))
            self._client.send(m.ModelEdited(repeats=self._repeats.last_new_edit < sum(self.steps)))

    def refresh(self, now: m.WeightsSent | None = None) -> None:
        """The weights are always current, so only note that an epoch may have ended."""
        self._repeats.epoch_boundary = sum(self.steps)

    # Checkpoints ------------------------------------------------------------------------------------------------------

    def resume_from(self, model: Sequence[Path]) -> None:
        self._saved = SavedModel(model)

    def _restore(self, saved: SavedModel) -> None:
        restore_replica(saved, self._replica, self._optimizers, self._archive)

    def finish_replay(self) -> None:
        """All members call this at the same point in the script."""
        if self._saved is not None:
            self._restore(self._saved)
            self._saved, self._is_late = None, False
            self._mark_synced()

    def snapshot(self) -> tuple[ModelWriter, float]:
        """Replicas are identical, so each member saves one shard."""
        assert self._group is not None
        saving, replica = ModelWriter(self.spec), self._replica
        layout = lay_out(self.spec, self._group.size, self._job.piece_bytes)
        archived = self._archive.unchanged(layout)
        for chunk in layout.of_shard(self._group.rank):
            if chunk.index in archived:
                continue
            saving.add_values(chunk, memoryview(b"".join(replica.values(chunk))))
            if chunk.kind == "param":
                saving.add_state(chunk, self._states(chunk))
        for part, optimizer in enumerate(self._optimizers):
            if self._group.rank == 0 and not is_standard(optimizer):
                trained = [replica.parameter(i) for i, t in enumerate(self.spec.tensors) if t.group != FROZEN]
                saving.add_snapshot(part, snapshot(optimizer, stored=trained))
        return saving, self._edits.digest()

    def _states(self, chunk: Chunk) -> dict[int, State]:
        """Copy the optimizer state of each slice of a chunk, by position."""
        optimizer, elementwise = self._optimizers[chunk.part], self.spec.optimizers[chunk.part].elementwise
        found = {}
        for position, part in enumerate(chunk.slices):
            if state := optimizer.state.get(self._replica.parameter(part.tensor)):
                some = slice_state(
                    {k: v for k, v in state.items() if is_flat(k, v)}, part.start, part.stop, elementwise
                )
                found[position] = {key: v.clone() if isinstance(v, Tensor) else v for key, v in some.items()}
        return found

    def optimizer_state(self, part: int) -> defaultdict[Tensor, Any]:
        self._edits.track_optimizer(part)
        return self._parts[part].optimizer.state
