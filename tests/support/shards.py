"""Shards and replicas in one process, without a transport, for the tests of `paceline.model`."""

import copy
from collections.abc import Mapping, Sequence

import msgspec
import torch
from torch import Tensor, nn

from paceline.model.describe import describe, hyperparameters
from paceline.model.layout import lay_out
from paceline.model.replica.cpu import Replica
from paceline.model.shard.staged_gradients import Key, Term
from paceline.model.shard.store import ShardStore
from paceline.model.spec import ModelSpec
from paceline.model.tensor_bytes import as_bytes

torch.set_num_threads(1)


class Cluster:
    """The shards of a model, and one replica a worker. Specs and hyperparameters cross a msgpack round trip."""

    def __init__(
        self, model: nn.Module, *optimizers: torch.optim.Optimizer, shards=2, piece_bytes=64, workers=1, threads=1
    ):
        self.optimizers = optimizers
        spec = describe(model, optimizers)
        self.spec = msgspec.msgpack.decode(msgspec.msgpack.encode(spec), type=ModelSpec)
        assert self.spec == spec
        self.layout = lay_out(self.spec, shards, piece_bytes)
        self.stores = [ShardStore(self.spec, self.layout, shard, threads=threads) for shard in range(shards)]
        self.models = [copy.deepcopy(model) for _ in range(workers)]
        self.replicas = [Replica(each, self.layout, self.spec) for each in self.models]
        for chunk in self.layout.chunks:
            self.stores[chunk.shard].set_values(chunk, b"".join(self.replicas[0].values(chunk)))
        self.versions = [0] * len(optimizers)
        self.newest = 0

    def push(
        self, worker: int, step: int, gradients: Mapping[str, Tensor] | None = None, optimizer_index: int = 0
    ) -> Key:
        """Stage a worker's contribution to an optimizer on every shard."""
        key = (worker, 0, optimizer_index, step)
        for chunk in self.layout.of_optimizer(optimizer_index):
            present, values = self.replicas[worker].gradients(chunk, gradients)
            self.stores[chunk.shard].stage(key, chunk, present, bytearray(as_bytes(values)))
        return key

    def reduce(self, terms: Sequence[Term], optimizer_index: int = 0) -> float:
        """Sum an optimizer's contributions on every shard; returns the squared norm."""
        return sum(store.reduce(terms, optimizer_index=optimizer_index) for store in self.stores)

    def apply(self, scale=1.0, lr_scale=1.0, clip=None, optimizer_index: int = 0) -> None:
        """Make the optimizer's sum an update, on every shard."""
        self.versions[optimizer_index] += 1
        self.newest = optimizer_index
        wire = msgspec.msgpack.decode(msgspec.msgpack.encode(hyperparameters(self.optimizers[optimizer_index])))
        version = self.versions[optimizer_index]
        for store in self.stores:
            list(store.update((), version, wire, lr_scale, scale, clip, optimizer_index=optimizer_index))

    def update(self, terms: Sequence[Term], lr_scale=1.0, clip=None, max_norm=None, optimizer_index: int = 0) -> float:
        """Reduce and apply on every shard; returns the squared norm."""
        squared = self.reduce(terms, optimizer_index)
        scale = 1.0 if max_norm is None else min(1.0, max_norm / (squared**0.5 + 1e-6))
        self.apply(scale, lr_scale, clip, optimizer_index)
        return squared

    def pull(self, worker: int = 0) -> dict[str, Tensor]:
        """Load all chunks into a worker's model, of the buffers those updated last; returns its state dict."""
        for chunk in self.layout.chunks:
            if chunk.kind != "buffer" or chunk.optimizer_index == self.newest:
                self.replicas[worker].load(chunk, self.stores[chunk.shard].values(chunk))
        return self.models[worker].state_dict()


def random_gradients(model: nn.Module, generator: torch.Generator, missing: frozenset[str] = frozenset()):
    """A gradient by name for each parameter that needs one, save the missing."""
    return {
        name: torch.randn(p.shape, generator=generator, dtype=torch.float64).to(p.dtype)
        for name, p in model.named_parameters()
        if name not in missing
    }


def assert_close(got: Mapping[str, Tensor], expected: Mapping[str, Tensor], rtol: float) -> None:
    """Every tensor equal to `rtol`, relative to the model's largest element: in a single one, terms may cancel."""
    assert got.keys() == expected.keys()
    scale = max([1.0, *(float(v.abs().max()) for v in expected.values() if v.numel() and v.is_floating_point())])
    for name, value in expected.items():
        assert got[name].dtype == value.dtype
        torch.testing.assert_close(got[name], value, rtol=rtol, atol=rtol * scale, msg=lambda m, n=name: f"{n}: {m}")
