"""On machines, a plain loop gets the order of examples that one process gets from the script's own seeds."""

import itertools
import random

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, IterableDataset, Sampler

import paceline

ROWS = torch.arange(64.0).reshape(16, 4).sin()


class Shuffled(Sampler):
    """Draws from both NumPy and `random`."""

    def __len__(self):
        return len(ROWS)

    def __iter__(self):
        order = np.random.permutation(len(ROWS)).tolist()
        random.shuffle(order)
        return iter(order)


class Stream(IterableDataset):
    def __iter__(self):
        return (ROWS[index] for index in Shuffled())


class Endless(Sampler):
    def __iter__(self):
        return itertools.cycle(torch.randperm(len(ROWS)).tolist())


LOADERS = {
    "shuffle": lambda: DataLoader(ROWS, 4, shuffle=True),
    "generator": lambda: DataLoader(ROWS, 4, shuffle=True, generator=torch.Generator().manual_seed(9)),
    "sampler": lambda: DataLoader(ROWS, 4, sampler=Shuffled()),
    "processes": lambda: DataLoader(ROWS, 4, shuffle=True, num_workers=1, persistent_workers=True),
    "stream": lambda: DataLoader(Stream(), 4),
    "endless": lambda: DataLoader(ROWS, 4, sampler=Endless()),
}


def fit(prepare, loader, habit=""):
    torch.manual_seed(3)
    np.random.seed(4)
    random.seed(5)
    model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4))
    model, optimizer, loader = prepare(model, torch.optim.SGD(model.parameters(), 0.5), LOADERS[loader]())
    if habit == "peek":
        next(iter(loader))
    steps = 0
    for _ in range(3):
        for rows in loader:
            noise = torch.randn(4) + np.random.rand() + random.random()
            (model(rows + 0.1 * noise) - rows).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            steps += 1
            if habit == "count" and steps % 4 == 0:
                break
        if habit == "evaluate":
            with torch.no_grad():
                list(loader)
    return model


def train(worker):
    fit(worker.prepare, **worker.args)


@pytest.mark.parametrize(
    ("loader", "habit"),
    [
        ("shuffle", "evaluate"),
        ("shuffle", "peek"),
        ("generator", ""),
        ("sampler", ""),
        ("processes", ""),
        ("stream", ""),
        ("endless", "count"),
    ],
)
def test_a_run_and_its_resume_have_the_order_of_one_process(tmp_path, loader, habit):
    expected = dict(fit(lambda *things: things, loader, habit).state_dict())
    args = {"loader": loader, "habit": habit}
    run = paceline.launch(train, machines=2, shares="1,1", threads=1, args=args, save_every=7, runs=str(tmp_path))
    torch.testing.assert_close(dict(run.weights()), expected, rtol=0, atol=1e-5)
    resumed = paceline.launch(train, resume=run.folder)
    torch.testing.assert_close(dict(resumed.weights()), expected, rtol=0, atol=1e-5)


@pytest.mark.parametrize(
    ("args", "changes"),
    [({"loader": "shuffle"}, {"machines": 1, "parallel": "none"}), ({"loader": "generator", "habit": "peek"}, {})],
    ids=["without machines", "after a peek"],
)
def test_a_resumed_run_finishes_the_interrupted_epoch_in_its_order(tmp_path, args, changes):
    run = paceline.launch(train, machines=2, shares="1,1", threads=1, args=args, save_every=10, runs=str(tmp_path))
    expected = dict(run.weights())
    resumed = paceline.launch(train, resume=run.folder, **changes)
    torch.testing.assert_close(dict(resumed.weights()), expected, rtol=0, atol=1e-5)
