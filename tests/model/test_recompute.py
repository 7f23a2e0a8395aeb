"""Recomputed blocks give the gradients, buffers and random numbers of plain ones, and keep fewer activations."""

import copy
import gc
import pickle
import random
import weakref
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn

from paceline.errors import ModelError
from paceline.model.passes.precision import apply_autocast
from paceline.model.passes.recompute import apply_recompute
from paceline.train import rng_state


class Cache:
    def __init__(self) -> None:
        self.keys: list[Tensor] = []


class StatefulBlock(nn.Module):
    """Changes buffers, attributes, its argument and four random generators."""

    def __init__(self) -> None:
        super().__init__()
        self.linear = nn.utils.parametrizations.spectral_norm(nn.Linear(6, 6))
        self.norm, self.dropout = nn.BatchNorm1d(6, momentum=None), nn.Dropout(0.3)
        self.generator, self.calls = torch.Generator().manual_seed(1), 0
        self.register_buffer("large", torch.zeros(2**17))

    def forward(self, x: Tensor, *, cache: Cache) -> Tensor:
        self.calls += 1
        self.large += 0.1
        x = self.dropout(self.norm(self.linear(x))) + self.large[0] + self.calls / 10
        cache.keys.append(x * random.random() + np.random.rand() + torch.rand(6, generator=self.generator))
        self.penalty = x.square().mean()
        return torch.stack(cache.keys).tanh().mean(0)


class Stack(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.blocks = nn.ModuleList(StatefulBlock() for _ in range(3))

    def forward(self, x: Tensor) -> Tensor:
        cache = Cache()
        for block in self.blocks:
            x = block(x, cache=cache)
        return x.square().mean() + sum(block.penalty for block in self.blocks)


def chain() -> nn.Sequential:
    torch.manual_seed(0)
    return nn.Sequential(*(nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 4)) for _ in range(4)))


@pytest.mark.parametrize("precision", ["fp32", "bf16"])
def test_side_effects_happen_once(precision: str) -> None:
    def run(every: int) -> Any:
        rng_state.seed(0)
        model = Stack()
        apply_recompute(model, every)
        apply_autocast(model, precision)
        for _ in range(2):
            loss = model.train()(torch.randn(5, 6)) + model(torch.randn(7, 6))
            model.eval()
            loss.backward(retain_graph=True)
            loss.backward()
        later = [torch.rand(1), random.random(), np.random.rand(), model.blocks[0].calls, model.blocks[0].training]
        return [p.grad for p in model.parameters()], model.state_dict(), later

    for every in (1, 2):
        torch.testing.assert_close(run(every), run(0), rtol=0, atol=0)


@pytest.mark.parametrize(("every", "kept"), [(0, [0, 1, 2, 3]), (1, []), (2, [1, 3]), (9, [1, 2, 3])])
def test_only_the_other_blocks_keep_activations(every: int, kept: list[int]) -> None:
    model, storages = chain(), []
    apply_recompute(model, every)
    for block in model:
        block[1].register_forward_hook(lambda _, __, output: storages.append(weakref.ref(output.untyped_storage())))
    loss = model(torch.ones(2, 4)).sum()
    assert [index for index, storage in enumerate(storages) if storage() is not None] == kept
    loss.backward()


def test_a_stored_loss_does_not_keep_earlier_batches() -> None:
    model, batch = Stack(), torch.randn(5, 6)
    apply_recompute(model, 1)
    first = weakref.ref(batch.untyped_storage())
    for _ in range(3):
        model(batch)
        batch = torch.randn(5, 6)
    gc.collect()
    assert first() is None


def test_copies_use_their_own_weights_and_pickles_are_plain() -> None:
    model, x = chain(), torch.ones(2, 4)
    apply_recompute(model, 1)
    apply_autocast(model, "bf16")
    expected, copied, pickled = model(x), copy.deepcopy(model), pickle.dumps(model)
    nn.init.zeros_(model[3][2].weight)
    assert copied(x).equal(expected)
    assert b"paceline" not in pickled
    assert pickle.loads(pickled)(x).equal(chain()(x))


@pytest.mark.parametrize("has_buffers", [False, True])
def test_a_compiled_model(has_buffers: bool) -> None:
    def run(compiles: bool) -> Any:
        model = chain()[:2]
        if has_buffers:
            model[0].insert(1, nn.BatchNorm1d(8))
        apply_recompute(model, compiles)
        apply_autocast(model, "bf16")
        call = torch.compile(model, backend="eager", fullgraph=not has_buffers) if compiles else model
        call(torch.randn(5, 4)).square().sum().backward()
        return [p.grad for p in model.parameters()], model.state_dict()

    torch.testing.assert_close(run(True), run(False))


def test_errors() -> None:
    with pytest.raises(ModelError, match="no blocks in Linear"):
        apply_recompute(nn.Linear(2, 2), 1)
    model = chain()
    model[1].insert(0, nn.LeakyReLU(inplace=True))
    apply_recompute(model, 1)
    with pytest.raises(ModelError, match="block 1 changes its input in place"):
        model(torch.ones(2, 4))
