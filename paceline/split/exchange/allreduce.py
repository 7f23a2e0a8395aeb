"""All-reduce between equally split workers: each rank sums its shards with the same rank of the other workers.

Every rank runs the unsplit all-reduce on its own shards, in a group of its own. The ranks of a worker agree on whatever
concerns the whole model: whether a sum has succeeded, whether the script has made edits, and the clipping norm.
"""

import dataclasses
from collections.abc import Callable, Sequence
from concurrent import futures
from typing import Any

import msgspec
import torch
from torch import nn
from torch.optim import Optimizer

from paceline.client.connection import Client
from paceline.config.parallel import DIMENSIONS
from paceline.job import Job
from paceline.links import transport
from paceline.model.serialization.model_checkpoint import ModelWriter, SavedModel
from paceline.protocol import messages as m
from paceline.split.exchange.commands import Commands
from paceline.split.exchange.sharded import ShardedOperations
from paceline.split.exchange.whole_model import WholeModel
from paceline.split.mesh import RankMesh
from paceline.store.events.time_breakdown import Meter
from paceline.sums.group import GroupBroken
from paceline.train.exchange.interfaces import Contribution
from paceline.workers.allreduce.model_edits import EditTracker, RepeatedEditFilter
from paceline.workers.allreduce.operations import Update
from paceline.workers.allreduce.replica_operations import ReplicaOperations
from paceline.workers.allreduce.worker import group_factory
from paceline.workers.groups.step_metadata import ADOPTED, digest

POLL_S = 0.2
"""While they wait for other workers, the ranks check at this interval whether one of their groups has broken."""


class WorkerEdits(EditTracker):
    """Reports the edits of all ranks together, so that all of them adopt the same worker's shards."""

    _agreed = 0.0

    def agree(self, mesh: RankMesh) -> None:
        """Update the digest. All ranks call this."""
        digests = mesh.all_gather("edits", super().digest())
        self._agreed = digests[0] if len(set(digests)) == 1 else digest([msgspec.msgpack.encode(digests)])

    def digest(self) -> float:
        return self._agreed


class LeadersEditFilter(RepeatedEditFilter):
    """A follower's filter, whose `last_new_edit` comes from the leader."""

    def record_edit(self, step: int) -> None:
        return


def _combined(samples: Sequence[m.WeightSample]) -> m.WeightSample:
    """Add up the samples of a worker's ranks. Digests of all elements remain only if every rank had time for them."""
    sums: dict[str, list[Any]] = {
        field: list(map(sum, zip(*(getattr(each, field) for each in samples), strict=False)))
        for field in ("sampled", "whole", "norms")
    }
    return msgspec.structs.replace(samples[0], hardware=", ".join(each.hardware for each in samples), **sums)


class SplitAllReduce(ShardedOperations):
    """Turns each operation into a command, whose handler runs the unsplit operation on every rank's shards."""

    def __init__(self, job: Job, client: Client, meter: Meter, whole: WholeModel, commands: Commands) -> None:
        super().__init__(job, client, whole, commands)
        self._mesh = commands.mesh
        self._host = ""
        self._edits = WorkerEdits(self.replica, self.optimizers)
        self._repeats = RepeatedEditFilter() if self._mesh.is_leader else LeadersEditFilter()
        self._local = local = ReplicaOperations(
            job, client, meter, lambda device: group_factory(job, self._host, client, device), whole.shards.step
        )
        self.progress = local.progress
        local.attach(self.replica, self.optimizers, self._edits, self._repeats)
        for optimizer_index in range(len(self.optimizers)):
            local.track_optimizer(optimizer_index)
        self._thread = futures.ThreadPoolExecutor(1, "paceline-allreduce", _select_device, (self._mesh.device,))
        self._listen = commands.register("listen", self._on_listen)
        self._connect_all = commands.register("connect", self._on_connect)
        self._find_edits = commands.register("find edits", self._on_find_edits)
        self._sum_all = commands.register("all-reduce", self._on_sum)
        self._apply_all = commands.register("apply", self._on_apply)
        self._mark_all_synced = commands.register("mark synced", local.mark_synced)

    # The leader -------------------------------------------------------------------------------------------------------

    def open(
        self, model: nn.Module, optimizers: Sequence[Optimizer], data: m.DataSpec, expected_weight: Callable[[], float]
    ) -> m.Register:
        found = self._listen(transport.host(), self._client.own_host)
        endpoints = msgspec.convert(found, tuple[tuple[str, str, m.Gpu | None], ...])
        split = self._whole.shards.split
        regions = digest([repr([shard.regions for shard in [*split.shards, *split.buffers]]).encode()])
        sizes = ",".join(f"{dim}={size}" for dim in DIMENSIONS if (size := getattr(self._mesh.parallel, dim)) > 1)
        label = f"{sizes} (shard layout {int(regions):x})"
        return m.Register(self.spec, data, *endpoints[0], split=label, endpoints=endpoints)

    def connect(self, group: m.Group) -> None:
        if not all(self._connect_all(group)):
            raise GroupBroken("a rank could not enter its group")

    def describe(self, group: m.Group) -> str:
        return self._local.describe(group)

    def reduce(self, contribution: Contribution) -> Update:
        progress = self.progress
        self._client.send(progress.started(contribution.part))
        self._find_edits()
        if self._edits.digest() not in (0.0, ADOPTED):
            self._repeats.record_edit(sum(progress.steps))
        shared = progress.steps, progress.versions, progress.is_late, self._repeats.last_new_edit
        limits = contribution.max_norm, contribution.max_value
        results = self._sum_all(contribution.part, contribution.weight, *limits, shared)
        has_average, samples = zip(*results, strict=True)
        if None in has_average:
            raise GroupBroken("a rank's group has broken")
        if any(has_average) and not all(has_average):  # The sum overflowed on some ranks.
            return dataclasses.replace(self._update, weight=0.0, is_finite=False, present=None)
        if None in samples:
            return dataclasses.replace(self._update, sample=None)
        return dataclasses.replace(self._update, sample=_combined(msgspec.convert(samples, list[m.WeightSample])))

    def apply(self, optimizer_index: int, update: Update) -> float | None:
        return self._apply_all(optimizer_index, update.present is not None)[0]

    def discard(self, optimizer_index: int) -> None:
        self._local.discard(optimizer_index)

    def mark_epoch_boundary(self) -> None:
        self._local.mark_epoch_boundary()

    def publish_edits(self) -> None:
        self._find_edits()
        self._local.publish_edits()

    def restore(self, saved: SavedModel) -> None:
        super().restore(saved)
        self._mark_all_synced()

    def snapshot(self) -> tuple[ModelWriter, float]:
        assert self._local.group is not None
        self._find_edits()
        return self._files.snapshot(self._local.group.rank, self._local.group.size), self._edits.digest()

    # All ranks --------------------------------------------------------------------------------------------------------

    def _on_listen(self, leaders_machine: str, leaders_address: str) -> tuple[str, str, m.Gpu | None]:
        self._host = leaders_address if transport.host() == leaders_machine else transport.own_address()
        return self._local.listen(self._mesh.device)

    def _on_connect(self, message: Any) -> bool:
        group = msgspec.convert(message, m.Group)
        peers = tuple(m.GroupMember(w.rank, w.incarnation, *w.endpoints[self._mesh.rank]) for w in group.members)
        self._whole.refresh_locally()
        return self._together(lambda: self._local.connect(msgspec.structs.replace(group, members=peers)))

    def _on_find_edits(self) -> None:
        self._whole.refresh_locally()
        self._edits.agree(self._mesh)

    def _on_sum(
        self, optimizer_index: int, weight: float, norm: float | None, value: float | None, shared: Any
    ) -> tuple[bool | None, m.WeightSample | None]:
        """Return whether there is an average to apply, or None if a group has broken, and this rank's sample."""
        self.progress.steps[:], self.progress.versions, self.progress.is_late, self._repeats.last_new_edit = shared
        contribution = Contribution(optimizer_index, weight, (), max_norm=norm, max_value=value)

        def reduce() -> None:
            self._update = self._local.reduce(contribution)

        return (self._update.present is not None, self._update.sample) if self._together(reduce) else (None, None)

    def _on_apply(self, optimizer_index: int, has_average: bool) -> float | None:
        update = self._update if has_average else dataclasses.replace(self._update, present=None)
        return self._local.apply(optimizer_index, update)

    def _together(self, operation: Callable[[], None]) -> bool:
        """Run an operation on this rank's group, and return whether it has succeeded on all ranks.

        Only the leader hears of a frozen worker. The operation runs in a thread, so followers can be told to abort.
        """
        future = self._thread.submit(operation)
        while True:
            is_done = bool(futures.wait([future], POLL_S).done)
            has_failed = (is_done and future.exception() is not None) or self._client.is_group_stale
            done, failed = self._mesh.sum([is_done, has_failed], "all-reduce")
            if failed:
                self.abort()
            if done == self._mesh.size:
                break
        if not isinstance(future.exception(), GroupBroken):
            future.result()
        return not failed

    def abort(self) -> None:
        self._local.abort()

    def close(self) -> None:
        self._local.close()
        self._thread.shutdown(wait=False)


def _select_device(device: torch.device) -> None:
    if device.type != "cpu":
        torch.accelerator.set_device_index(device)
