"""Workers with different batches draw different random numbers, or the run says that they do not."""

import functools
import random

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset

import paceline
from paceline.errors import ScriptError

EXAMPLES = 24


@pytest.fixture
def launch(tmp_path):
    return functools.partial(paceline.launch, workers=2, runs=tmp_path, progress=False, threads=1, on_mismatch="stop")


def seed_everything(seed):
    random.seed(seed)
    np.random.seed(seed)
    torch.manual_seed(seed)


class Drawn(Dataset):
    def __len__(self):
        return EXAMPLES

    def __getitem__(self, index):
        return torch.tensor([random.random(), np.random.rand(), torch.rand(()).item()], dtype=torch.float64)


def train_on_drawn_examples(worker):
    args = worker.args
    seed_everything(args["seed"])
    model = nn.Linear(3, 1).double()
    generator = torch.Generator().manual_seed(3) if args.get("generator") else None
    loader = DataLoader(Drawn(), 2, num_workers=args["processes"], generator=generator)
    model, optimizer, loader = worker.prepare(model, torch.optim.SGD(model.parameters(), 0.1), loader)
    if args.get("seeds_torch_again"):
        torch.manual_seed(worker.seed)
    seen = []
    for x in loader:
        seen += x.tolist()
        model(x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    rows = [row for own in worker.all_gather("seen", seen, per_rank=True).values() for row in own]
    assert [len(set(column)) for column in zip(*rows, strict=True)] == [EXAMPLES] * 3


@pytest.mark.parametrize(
    "args",
    [
        {"seed": 42, "processes": 1},
        {"seed": 0, "processes": 1, "generator": True},
        {"seed": 1, "processes": 0, "seeds_torch_again": True},  # 1 is also the job's seed plus the second rank.
    ],
    ids=str,
)
def test_a_seeded_script_draws_other_examples_on_each_worker(launch, args):
    assert launch(train_on_drawn_examples, args=args).metrics["examples"] == EXAMPLES


def train_with_dropout(worker):
    torch.manual_seed(42)
    model = nn.Sequential(nn.Linear(4, 4), nn.Dropout(worker.args["dropout"]), nn.Linear(4, 1))
    loader = DataLoader(torch.randn(EXAMPLES, 4), 2, shuffle=True)
    model, optimizer, loader = worker.prepare(model, torch.optim.SGD(model.parameters(), 0.1), loader)
    if worker.args.get("follows_advice"):
        torch.manual_seed(worker.seed)
    for x in loader:
        model(x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()


@pytest.mark.parametrize("job", [{}, {"via": "allreduce"}, {"workers": 1, "parallel": {"fsdp": 2}}], ids=str)
def test_equal_dropout_masks_are_reported(launch, job):
    with pytest.raises(ScriptError, match="0 and 1 draw the same random numbers from PyTorch"):
        launch(train_with_dropout, args={"dropout": 0.5}, **job)


@pytest.mark.parametrize("args", [{"dropout": 0.0}, {"dropout": 0.5, "follows_advice": True}], ids=str)
def test_a_common_seed_is_fine_if_the_steps_do_not_use_it(launch, args):
    assert launch(train_with_dropout, args=args).metrics["examples"] == EXAMPLES
