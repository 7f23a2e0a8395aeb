"""An epoch's order is the sampler's, and computing it has no side effects."""

import random
from typing import Any

import numpy as np
import pytest
import torch
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, RandomSampler, Sampler

from paceline.train.data.epoch_order import IsolatedRng, Sampling

DATA: Any = range(23)


def numbers() -> tuple[float, ...]:
    return float(torch.rand(1)), float(np.random.rand()), random.random()


def test_isolated_rng_is_reproducible_and_preserves_global_state() -> None:
    torch.manual_seed(1)
    np.random.seed(1)
    random.seed(1)
    expected = [numbers() for _ in range(3)]
    torch.manual_seed(1)
    np.random.seed(1)
    random.seed(1)
    first, second = IsolatedRng(-5), IsolatedRng(-5)
    found, drawn = [numbers()], []
    for chance in (first, first, second, second):
        with chance:
            drawn.append(numbers())
        if len(drawn) < 3:
            found.append(numbers())
    assert found == expected
    assert drawn[:2] == drawn[2:]
    assert drawn[0] != drawn[1]


def seeded() -> torch.Generator:
    return torch.Generator().manual_seed(2)


@pytest.mark.parametrize("drop_last", [False, True])
@pytest.mark.parametrize("is_given", [False, True])
def test_batches_are_those_of_the_loader(drop_last: bool, is_given: bool) -> None:
    settings: dict[str, Any] = {
        "batch_size": 4,
        "drop_last": drop_last,
        "sampler": RandomSampler(DATA, generator=seeded()),
    }
    if is_given:
        settings = {"batch_sampler": BatchSampler(settings["sampler"], 4, drop_last)}
    loader = DataLoader(DATA, **settings)
    sampling = Sampling.of(loader)
    assert sampling.batches(sampling.isolated().order(0)) == sampling.batches(sampling.isolated().order(1)), "no trace"
    order = sampling.order(0)
    expected = list(BatchSampler(RandomSampler(DATA, generator=seeded()), 4, drop_last))
    assert sampling.batches(order) == expected
    assert sampling.batch_count(len(order)) == len(expected) == len(loader)
    assert sampling.count(0) == 23


class Doubled(Sampler[list[int]]):
    """Makes batches of another sampler's positions, two of each."""

    def __init__(self, inner: Sampler[int]) -> None:
        self.inner = inner

    def __iter__(self) -> Any:
        return ([position, position] for position in self.inner)

    def __len__(self) -> int:
        return len(self.inner)  # type: ignore[arg-type]


def test_distributed_samplers_are_temporarily_unsharded() -> None:
    sampler = DistributedSampler(DATA, 4, 3, seed=9)
    whole = list(DistributedSampler(DATA, 1, 0, seed=9))
    before = dict(vars(sampler))
    for loader, expected in (
        (DataLoader(DATA, sampler=sampler), whole),
        (DataLoader(DATA, batch_sampler=Doubled(sampler)), [[i, i] for i in whole]),
    ):
        assert Sampling.of(loader).count(0) == 23
        assert list(Sampling.of(loader).order(0)) == expected
    assert vars(sampler) == before
