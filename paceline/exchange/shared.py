"""`via = "shared"`: one model in shared memory, which all workers of a host read and update without locks.

Each worker runs its own optimizer, whose state (momentum, say) is its own too, on the shared parameters. Two updates at
once may overwrite each other in single elements, which is harmless where gradients are sparse or steps are small (Niu,
Recht, Re and Wright 2011, "Hogwild!", arXiv 1106.5730).

A worker whose model is on a device has a copy of the shared one: after each step it adds there what the step has
changed, and takes in what others have.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from paceline.client.client import Client
from paceline.errors import AddressError
from paceline.exchange.alone import is_sound, report
from paceline.exchange.archive import Archive
from paceline.exchange.core import Contribution, Exchange
from paceline.exchange.from_cut import take_in
from paceline.exchange.halts import Halts
from paceline.exchange.own_optimizer import Moments, clip_and_step
from paceline.exchange.servers.entry import upload
from paceline.exchange.servers.pull import Puller
from paceline.exchange.servers.sharing import Sharing, share
from paceline.exchange.servers.values import Values
from paceline.job import Job
from paceline.nn.embedding import refuse_embeddings
from paceline.protocol import messages as m
from paceline.protocol.contributor import Do
from paceline.protocol.with_shards import Arrived, Digest, Receive, Upload, WithShards
from paceline.state.describe import describe
from paceline.state.edits import merged
from paceline.state.layout import Piece, lay_out
from paceline.state.replica import Replica
from paceline.state.saved import Saved
from paceline.state.tensors import dtype_of, from_bytes, same_bytes
from paceline.watch.meter import Meter


@dataclass(slots=True)
class Copy:
    """A tensor on a device, and its `home` in shared memory, which held `read` when it was taken in last."""

    tensor: Tensor
    home: Tensor
    read: Tensor

    def give(self) -> None:
        """Add what was changed since."""
        now = host_copy(self.tensor)
        if not same_bytes(now, self.read):
            self.home.copy_(merged(self.home, now, self.read))
            self.read = now

    def take(self) -> None:
        """Take in what others have changed."""
        now = self.home.clone()
        if not same_bytes(now, self.read):
            self.tensor.copy_(now)
            self.read = now


def host_copy(tensor: Tensor) -> Tensor:
    """A device's tensor in host memory, its elements in order."""
    return tensor.detach().cpu().contiguous()


class Shared(Exchange):
    """The `Exchange` of a worker that shares its model's memory with the others: a step is its own, and the sequencer
    only hears of it."""

    def __init__(self, job: Job, client: Client, meter: Meter) -> None:
        self.steps: list[int] = []
        self._job = job
        self._client = client
        self._meter = meter
        self._sharing: Sharing | None = None
        self._homes: list[tuple[Tensor, Tensor]] = []
        self._copies: list[Copy] = []
        self._is_ready = False
        self._saved: Saved | None = None
        self._halts = Halts(client)

    @property
    def version(self) -> int:
        return sum(self._arrived.versions)

    def join(
        self,
        model: nn.Module,
        optimizers: Sequence[torch.optim.Optimizer],
        data: m.DataSpec,
        foresee: Callable[[], float],
    ) -> m.Go:
        fix = "use torch.nn.Embedding(..., sparse=True) there"
        refuse_embeddings(model, 'via = "shared" has none that update', fix)
        self.spec = spec = describe(model, optimizers, here=True)
        layout = lay_out(spec, self._job.shards, self._job.piece_bytes)
        self._optimizers = optimizers
        self.steps = [0] * len(optimizers)
        self._replica = replica = Replica(model, layout, spec)
        self._arrived = Arrived(layout, len(optimizers))
        self._values = Values(self._client, self._arrived, replica, None)
        self._sharing, _ = self._client.persist(lambda: share(self._job, layout, self._client))
        self._talks = WithShards(self._client.place, lambda: m.Register(spec, data), self._arrived)
        self._puller = Puller(replica, self._client, self._talks, self._values, self._sharing, self._meter)
        self._is_ready = True
        go = self._client.hold(self._talks.join(), self._do)
        if self._saved is None:
            self._bind_all()
        return go

    def _bind_all(self) -> None:
        for piece in self._replica.layout.pieces:
            self._bind(piece)

    def come_back(self) -> m.Go | None:
        if self._sharing is not None:
            self._sharing.offer(self._client)
        return self._client.hold(self._talks.come_back(), self._do) if self._is_ready else None

    def take_last(self, versions: Sequence[int]) -> None:
        self._client.hold(self._talks.take_last(versions), self._do)

    def _do(self, do: Do) -> Any:
        """What the conversations want to be done with the model."""
        match do:
            case Upload(indices):
                upload(self._client, self._replica, indices)
            case Receive(pieces):
                self._puller.receive(pieces)
            case Digest():
                return ""  # others train already
        return None

    @torch.no_grad()
    def _bind(self, piece: Piece) -> None:
        """Make the model's tensors the shared ones. Raises AddressError where the server has no shared memory,
        ModelError for a tensor that cannot be in it."""
        memory = self._values.shared_memory(piece)
        if memory is None and piece.nbytes:
            log = self._client.logs.of(("server", piece.shard))
            raise AddressError('via = "shared" without shared memory', f'see {log}, or use via = "servers"')
        dtype = dtype_of(piece.dtype)
        for part in piece.slices:
            tensor = self._replica.tensor(piece, part.tensor)
            start, stop = (n * dtype.itemsize for n in (part.offset, part.offset + part.numel))
            home = from_bytes((memory or b"")[start:stop], dtype, tensor.shape)
            if tensor.is_cpu:
                tensor.data = home
                self._homes.append((tensor, tensor.detach()))
            else:
                self._copies.append(Copy(tensor, home, host_copy(tensor)))

    def wait(self) -> None:
        """The model holds the newest values, or on a device those of its last step."""

    @torch.no_grad()
    def refresh(self, now: m.Now | None = None) -> None:
        self.settle()
        for copy in self._copies:
            copy.take()

    def contribute(self, contribution: Contribution) -> m.Go:
        part, step = contribution.part, self.steps[contribution.part]
        with self._halts.step():
            if is_made := is_sound(self._job, self._client, self._replica, contribution, step):
                self.settle()
                clip_and_step(self._optimizers[part], self._replica, contribution)
                self.refresh()
            return report(self._client, contribution, step, self._arrived.versions[part], is_made)

    def close(self) -> None:
        """The client ends all links."""

    def drop(self, part: int) -> None:
        """Nothing leaves before a step is made."""

    @torch.no_grad()
    def settle(self) -> None:
        """Where the script gave a parameter other memory, as `parameter.data = ...` does, its values go to the shared
        one."""
        for tensor, home in self._homes:
            if tensor.data_ptr() != home.data_ptr() and tensor.shape == home.shape:
                home.copy_(tensor)
                tensor.data = home
        for copy in self._copies:
            copy.give()

    def go_on_from(self, model: Sequence[Path]) -> None:
        self._saved = Saved(model)

    def catch_up(self) -> None:
        """Until now the script had a model of its own: nothing that it did to that is in the shared one."""
        if self._saved is not None:
            take_in(self._saved, self._replica, self._optimizers, Archive(self._client, self._replica))
            self._saved = None
            self._bind_all()

    def save(self) -> tuple[None, float]:
        self.settle()
        return None, 0.0

    def own(self) -> dict[str, Any]:
        return {f"moments {part}": Moments(optimizer) for part, optimizer in enumerate(self._optimizers)}

    def state(self, part: int) -> defaultdict[Tensor, Any]:
        return self._optimizers[part].state


def worker_side(job: Job, client: Client, meter: Meter) -> Exchange:
    """This exchange, for a worker."""
    return Shared(job, client, meter)
