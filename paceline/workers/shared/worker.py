"""The worker's side of `via = "shared"`: all workers on a host update one model in shared memory without locks.

Each worker has its own optimizer state. Concurrent updates may overwrite single elements, which is harmless for sparse
gradients or small steps (Niu, Recht, Re and Wright 2011, "Hogwild!", arXiv 1106.5730).

A worker on a GPU trains a copy. After each step, it adds its change to the shared model and loads the result.
"""

import contextlib
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from paceline.client.connection import Client
from paceline.errors import AddressError
from paceline.job import Job
from paceline.model.describe import describe
from paceline.model.layout import Chunk, lay_out
from paceline.model.replica.cpu import Replica
from paceline.model.serialization.model_checkpoint import SavedModel
from paceline.model.shard.pending_edits import merge_edit
from paceline.model.sparse.embedding import refuse_embeddings
from paceline.model.tensor_bytes import dtype_of, from_bytes, same_bytes
from paceline.protocol import messages as m
from paceline.protocol.worker.servers import ChunkArrivals, ServerProtocol
from paceline.store.events.time_breakdown import Meter
from paceline.train.exchange.checkpoint_restore import restore_replica
from paceline.train.exchange.frozen_archive import FrozenArchive
from paceline.train.exchange.independent_step import has_usable_gradient, report_step
from paceline.train.exchange.interfaces import Contribution, Exchange, JoinResult, StepResult
from paceline.train.exchange.optimizer_control import LocalOptimizerState, clip_and_step
from paceline.utils.log import notice
from paceline.workers.servers.pull import Puller
from paceline.workers.servers.shared_memory import GradientSegment, share_memory
from paceline.workers.servers.weight_receiver import WeightReceiver


@dataclass(slots=True)
class DeviceCopy:
    """A device tensor, its counterpart in `shared` memory, and the value `read` at the last synchronisation."""

    tensor: Tensor
    shared: Tensor
    read: Tensor

    def push(self) -> None:
        """Add the local change to the shared tensor."""
        now = host_copy(self.tensor)
        if not same_bytes(now, self.read):
            self.shared.copy_(merge_edit(self.shared, now, self.read))
            self.read = now

    def pull(self) -> None:
        """Load the shared tensor if other workers have changed it."""
        now = self.shared.clone()
        if not same_bytes(now, self.read):
            self.tensor.copy_(now)
            self.read = now


def host_copy(tensor: Tensor) -> Tensor:
    """Return a contiguous CPU copy of a device tensor."""
    return tensor.detach().cpu().contiguous()


class SharedMemoryExchange(Exchange):
    """Steps directly on the shared weights, and then informs the coordinator."""

    def __init__(self, job: Job, client: Client, meter: Meter) -> None:
        self.steps: list[int] = []
        self._job = job
        self._client = client
        self._meter = meter
        self._segment: GradientSegment | None = None
        self._bound: list[tuple[Tensor, Tensor]] = []
        self._copies: list[DeviceCopy] = []
        self._buffers: dict[int, Tensor] = {}
        """The tensor that is bound or copied for each buffer, by its index in the spec."""
        self._is_ready = False
        self._saved: SavedModel | None = None
        self._pause = CheckpointPause(client)

    @property
    def version(self) -> int:
        return sum(self._arrived.versions)

    def join(
        self, model: nn.Module, optimizers: Sequence[Optimizer], data: m.DataSpec, expected_weight: Callable[[], float]
    ) -> JoinResult:
        fix = "use torch.nn.Embedding(..., sparse=True) instead"
        refuse_embeddings(model, 'via = "shared" applies no updates there', fix)
        self.spec = spec = describe(model, optimizers, here=True)
        layout = lay_out(spec, self._job.shards, self._job.piece_bytes)
        self._optimizers = optimizers
        self.steps = [0] * len(optimizers)
        self._replica = replica = Replica(model, layout, spec)
        self._arrived = ChunkArrivals(layout, len(optimizers))
        self._receiver = WeightReceiver(self._client, self._arrived, replica, None)
        self._segment, _ = self._client.retry(lambda: share_memory(self._job, layout, self._client))
        self._protocol = ServerProtocol(self._client.protocol, lambda: m.Register(spec, data), self._arrived)
        self._puller = Puller(replica, self._client, self._protocol, self._receiver, self._segment, self._meter)
        self._is_ready = True
        release = self._client.run(self._protocol.join(), self._puller.execute)
        if self._saved is None and not release.in_progress:
            self._bind_all()
        return JoinResult.from_message(release)

    def _bind_all(self) -> None:
        for chunk in self._replica.layout.chunks:
            self._bind(chunk)

    def rejoin(self) -> JoinResult | None:
        if self._segment is not None:
            self._segment.offer(self._client)
        if not self._is_ready:
            return None
        return JoinResult.from_message(self._client.run(self._protocol.rejoin(), self._puller.execute))

    def load_final(self, versions: Sequence[int]) -> None:
        self._client.run(self._protocol.load_final(versions), self._puller.execute)

    @torch.no_grad()
    def _bind(self, chunk: Chunk) -> None:
        """Point a chunk's tensors at shared memory. Raises AddressError without it, ModelError for unfit tensors."""
        memory = self._receiver.shared_memory(chunk)
        if memory is None and chunk.nbytes:
            log = self._client.logs.of(("server", chunk.shard))
            raise AddressError('via = "shared" without shared memory', f'see {log}, or use via = "servers"')
        dtype = dtype_of(chunk.dtype)
        for part in chunk.slices:
            tensor = self._replica.tensor(chunk, part.tensor)
            start, stop = (n * dtype.itemsize for n in (part.offset, part.offset + part.numel))
            shared = from_bytes((memory or b"")[start:stop], dtype, tensor.shape)
            if chunk.kind == "buffer":
                self._buffers[part.tensor] = tensor
            if tensor.is_cpu:
                tensor.data = shared
                self._bound.append((tensor, tensor.detach()))
            else:
                self._copies.append(DeviceCopy(tensor, shared, host_copy(tensor)))

    @torch.no_grad()
    def refresh(self, now: m.WeightsSent | None = None) -> None:
        self.publish_edits()
        for copy in self._copies:
            copy.pull()

    def contribute(self, contribution: Contribution) -> StepResult:
        optimizer_index = contribution.part
        step = self.steps[contribution.part]
        with self._pause.step():
            if has_stepped := has_usable_gradient(self._job, self._client, self._replica, contribution, step):
                self.publish_edits()
                clip_and_step(self._optimizers[optimizer_index], self._replica, contribution)
                self.refresh()
            return report_step(self._client, contribution, step, self._arrived.versions[optimizer_index], has_stepped)

    @torch.no_grad()
    def publish_edits(self) -> None:
        """Copy device tensors, replaced buffers, and parameters rebound by `.data = ...` to shared memory."""
        for index, old in self._buffers.items():
            if (new := self._replica.buffer(index)) is not old:
                self._follow(index, old, new)
        for tensor, shared in self._bound:
            if tensor.data_ptr() != shared.data_ptr() and tensor.shape == shared.shape:
                shared.copy_(tensor)
                tensor.data = shared
        for copy in self._copies:
            copy.push()

    def _follow(self, index: int, old: Tensor, new: Tensor) -> None:
        """Share the tensor that the script has assigned to a buffer, in place of the old one."""
        self._buffers[index] = new
        self._bound = [(new if tensor is old else tensor, shared) for tensor, shared in self._bound]
        for copy in self._copies:
            copy.tensor = new if copy.tensor is old else copy.tensor
        if (name := self.spec.buffers[index].name).endswith("mask") and self._job.max_workers > 1:
            notice(
                f'with via = "shared", each worker in turn replaces {name}, and may prune what another has pruned '
                'already. Prune before prepare(), or use via = "servers"'
            )

    def resume_from(self, model: Sequence[Path]) -> None:
        self._saved = SavedModel(model)

    def finish_replay(self) -> None:
        """The script replayed on a private model, so its edits have not reached the shared one."""
        if self._saved is not None:
            restore_replica(self._saved, self._replica, self._optimizers, FrozenArchive(self._client, self._replica))
            self._saved = None
        if not (self._bound or self._copies):
            self._bind_all()

    def snapshot(self) -> tuple[None, float]:
        self.publish_edits()
        return None, 0.0

    def stateful(self) -> dict[str, Any]:
        return {f"moments {index}": LocalOptimizerState(optimizer) for index, optimizer in enumerate(self._optimizers)}

    def optimizer_state(self, optimizer_index: int) -> defaultdict[Tensor, Any]:
        return self._optimizers[optimizer_index].state


class CheckpointPause:
    """Pauses the steps while a checkpoint is copied, so that it holds exactly the reported ones.

    A worker between steps confirms the pause in the background, so no worker waits longer than one step plus the copy.
    """

    def __init__(self, client: Client) -> None:
        self._client = client
        self._is_paused = self._is_stepping = False
        client.route(m.Halt, self._on_pause, self._reset)

    @contextlib.contextmanager
    def step(self) -> Iterator[None]:
        """Wrap a step and its announcement. Wait first if steps are paused; raises the run's error if it ends."""
        self._client.wait(self._begin)
        try:
            yield
        finally:
            self._client.call(self._end)

    # Under the loop's lock --------------------------------------------------------------------------------------------

    def _begin(self) -> bool:
        self._is_stepping = not self._is_paused
        return self._is_stepping

    def _end(self) -> None:
        self._is_stepping = False
        if self._is_paused:
            self._client.send(m.Halted())

    def _on_pause(self, _: int, message: m.Halt, __: memoryview) -> None:
        self._is_paused = not message.over
        if self._is_paused and not self._is_stepping:
            self._client.send(m.Halted())

    def _reset(self) -> None:
        self._is_paused = False


worker_side = SharedMemoryExchange
