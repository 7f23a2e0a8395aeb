"""A resumed run restores its sampler and its temporary tensors, and warns only of a loop index that it reads."""

import functools
import time
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset, WeightedRandomSampler

from paceline.errors import TrainError
from paceline.log import PREFIX, notice
from paceline.runtime.launch.threads import launch_threads
from tests.support.models import difference

DATA = TensorDataset(torch.linspace(-1, 1, 64).reshape(16, 4), torch.arange(16))


def prepared(worker, **loader):
    model = nn.Linear(4, 1)
    for parameter in model.parameters():
        nn.init.constant_(parameter, 0.5)
    return worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1), DataLoader(DATA, 2, **loader))


def step(worker, optimizer, loss):
    if worker.version == worker.args["fails_at"]:
        deadline_s = time.monotonic() + 60
        while not any(_manifests(worker)) and time.monotonic() < deadline_s:
            time.sleep(0.01)
        raise RuntimeError("interrupted")
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()


def _manifests(worker):
    return Path(worker.args["runs"]).glob("*/cuts/*/manifest.json")


@pytest.fixture
def resumed(tmp_path, capfd):
    def run(train, save_every=10):
        """Return the distance from an uninterrupted run, and the warnings after resuming."""
        whole = launch_threads(train, workers=1, runs=str(tmp_path / "whole"), args={"fails_at": -1})
        args = {"fails_at": save_every + 5, "runs": str(tmp_path / "runs")}
        with pytest.raises(TrainError, match="interrupted"):
            launch_threads(train, workers=1, runs=args["runs"], args=args, save_every=save_every)
        notice.cache_clear()
        capfd.readouterr()
        (folder,) = (tmp_path / "runs").iterdir()
        weights = launch_threads(train, resume=folder, workers=1, args=args | {"fails_at": -1}).weights()
        said = [line for line in capfd.readouterr().err.splitlines() if line.startswith(PREFIX)]
        return difference(weights, whole.weights()), said

    return run


def reweighting(worker, how):
    weights = torch.ones(16, dtype=torch.float64)
    sampler = WeightedRandomSampler(weights, 16, generator=torch.Generator().manual_seed(0))
    model, optimizer, loader = prepared(worker, sampler=sampler)
    for _ in range(4) if how == "replayed" else worker.epochs(4):
        errors = torch.zeros(16, dtype=torch.float64)
        for x, index in loader:
            losses = (model(x)[:, 0] - index / 8).square()
            step(worker, optimizer, losses.mean())
            (weights if how == "in place" else errors)[index] = losses.detach().double() + 0.1
        if how != "in place":
            sampler.weights = errors


@pytest.mark.parametrize(("how", "save_every"), [("assigned", 10), ("assigned", 8), ("replayed", 18), ("in place", 10)])
def test_a_sampler_whose_weights_were_updated_resumes(how, save_every, resumed):
    assert resumed(functools.partial(reweighting, how=how), save_every) == (0, [])


def test_a_sampler_that_changes_within_the_first_epoch_resumes(resumed):
    assert resumed(functools.partial(reweighting, how="in place"), 2) == (0, [])


def ignoring_index(worker):
    model, optimizer, loader = prepared(worker)
    for _ in worker.epochs(3):
        for _index, (x, _labels) in enumerate(loader):
            step(worker, optimizer, model(x).square().mean())


def reading_index(worker):
    model, optimizer, loader = prepared(worker)
    for _ in worker.epochs(3):
        for index, (x, _labels) in enumerate(loader):
            step(worker, optimizer, sum(model(x).square().mean() / (index + k) for k in (1, 2)))


def test_only_an_index_that_the_script_reads_warns(resumed):
    assert resumed(ignoring_index) == (0, [])


def test_an_index_that_training_depends_on_warns(resumed):
    distance, (warning,) = resumed(reading_index)
    assert distance > 0
    assert "index is 0 after resuming" in warning


def penalizing(worker):
    model, optimizer, loader = prepared(worker)
    for _ in worker.epochs(3):
        for x, _labels in loader:
            mixed = x.flip(0).lerp(x, 0.3).requires_grad_()
            (slope,) = torch.autograd.grad(model(mixed).tanh().sum(), mixed, create_graph=True)
            step(worker, optimizer, model(x).square().mean() + slope.square().mean())


def creating_late(worker):
    model, optimizer, loader = prepared(worker)
    probe = None
    for _ in worker.epochs(3):
        for x, _labels in loader:
            probe = probe or nn.Linear(4, 1)
            step(worker, optimizer, (model(x) - probe(x).detach()).square().mean())


def test_the_input_of_a_gradient_penalty_needs_no_warning(resumed):
    assert resumed(penalizing) == (0, [])


def test_a_module_that_the_loop_creates_still_warns(resumed):
    _, (warning,) = resumed(creating_late)
    assert "probe cannot be restored" in warning
