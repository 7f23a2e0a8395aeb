"""A resumed run restores its sampler and its temporary tensors, and continues its loops where they were."""

import builtins
import functools
import itertools
import logging
import os
import time
from itertools import islice
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset, WeightedRandomSampler
from tqdm import tqdm

from paceline.errors import ResumeError, TrainError
from paceline.run.launcher.threads import launch_threads
from paceline.utils.log import PREFIX, notice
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
        run.printed, errors = capfd.readouterr()
        said = [line for line in errors.splitlines() if line.startswith(PREFIX)]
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


def moved(loader):
    for x, labels in loader:
        yield x.mul_(2), labels


def in_pairs(loader):
    pair = []
    for batch in loader:
        pair.append(batch)
        if len(pair) == 2:
            yield pair[1]
            pair = []


def prefetched(loader):
    waiting = None
    for batch in loader:
        if waiting is not None:
            yield waiting
        waiting = batch
    if waiting is not None:
        yield waiting


def endless(loader):
    while True:
        yield from loader


NUMBERINGS = {
    "enumerate": lambda loader: enumerate(loader),
    "a start value": lambda loader: enumerate(loader, 1),
    "tqdm inside": lambda loader: enumerate(tqdm(loader, disable=True)),
    "tqdm outside": lambda loader: tqdm(enumerate(loader), disable=True),
    "zip": lambda loader: zip(range(3, 9), loader, strict=False),
    "zip with count": lambda loader: zip(itertools.count(), loader),
    "islice": lambda loader: enumerate(itertools.islice(loader, 1, 7)),
    "islice outside": lambda loader: islice(enumerate(loader), 6),
    "a generator": lambda loader: enumerate(moved(loader)),
    "pairs": lambda loader: enumerate(in_pairs(loader)),
    "a prefetcher": lambda loader: enumerate(prefetched(loader)),
    "several epochs": lambda loader: islice(enumerate(endless(loader)), 20),
}


def numbering(worker, numbered):
    model, optimizer, loader = prepared(worker, shuffle=True)
    for _ in range(5 if numbered is not NUMBERINGS["several epochs"] else 1):
        for index, (x, _labels) in numbered(loader):
            step(worker, optimizer, model(x).square().mean() / (index + 2))


@pytest.mark.parametrize("name", NUMBERINGS)
def test_the_index_of_a_loop_continues(name, resumed):
    distance, said = resumed(functools.partial(numbering, numbered=NUMBERINGS[name]))
    assert distance == 0
    assert not [line for line in said if "resum" in line]
    assert "enumerate" not in globals()
    assert islice is itertools.islice


def test_an_index_that_cannot_continue_stops_the_resume(resumed):
    with pytest.raises(ResumeError, match="index `index` is 0 after resuming, but was 1"):
        resumed(functools.partial(numbering, numbered=builtins.enumerate))


def test_a_second_shuffled_loader_stops_the_resume(resumed):
    def paired(loader):
        return ((0, batch) for batch, _ in zip(loader, DataLoader(DATA, 2, shuffle=True), strict=False))

    with pytest.raises(ResumeError, match="pairs the training batches with a DataLoader"):
        resumed(functools.partial(numbering, numbered=paired))


def printing(worker):
    model, optimizer, loader = prepared(worker)
    for epoch in range(3):
        for x, _labels in loader:
            step(worker, optimizer, model(x).square().mean())
        print(f"printed after epoch {epoch}")
        logging.getLogger("script").info("logged after epoch %d", epoch)
        logging.getLogger("script").warning("warned after epoch %d", epoch)


def test_a_replayed_epoch_prints_only_warnings(resumed, caplog):
    caplog.set_level(logging.INFO, "script")
    assert resumed(printing) == (0, [])
    assert resumed.printed == "printed after epoch 1\nprinted after epoch 2\n"
    assert caplog.messages.count("logged after epoch 0") == 2, "the whole and the interrupted run have logged it"
    assert caplog.messages.count("warned after epoch 0") == 3


def with_own_files(worker, saved_epochs):
    """Save after the `saved_epochs`, and continue from that file. Its learning rate has decayed."""
    model = nn.Linear(4, 1)
    for parameter in model.parameters():
        nn.init.constant_(parameter, 0.5)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)
    schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
    parts = {"model": model, "optimizer": optimizer, "schedule": schedule}
    file = Path(worker.args.get("runs", os.devnull) + ".pt")
    first = 0
    if file.exists():
        saved = torch.load(file)
        first = saved["epoch"] + 1
        for name, part in parts.items():
            part.load_state_dict(saved[name])
    model, optimizer, loader = worker.prepare(model, optimizer, DataLoader(DATA, 2, shuffle=True))
    for epoch in range(first, 5):
        for x, _labels in loader:
            step(worker, optimizer, model(x).square().mean())
        schedule.step()
        if epoch in saved_epochs and "runs" in worker.args:
            states = {"model": model.state_dict(), "optimizer": optimizer.state_dict()}
            torch.save(states | {"schedule": schedule.state_dict(), "epoch": epoch}, file)


@pytest.mark.parametrize("saved_epochs", [(0, 1, 2), (0,)])
def test_a_program_that_continues_from_its_own_files_trains_each_epoch_once(saved_epochs, resumed):
    distance, _ = resumed(functools.partial(with_own_files, saved_epochs=saved_epochs), save_every=25)
    assert distance == 0


def test_own_files_that_are_newer_than_the_checkpoint_stop_the_resume(resumed):
    with pytest.raises(ResumeError, match="its own files at epoch 3, but the run was saved earlier, at 2"):
        resumed(functools.partial(with_own_files, saved_epochs=(0, 1, 2)), save_every=21)


def keeping_gradients(worker):
    model, optimizer, loader = prepared(worker)
    for _ in worker.epochs(3):
        for x, _labels in loader:
            model(x).square().mean().backward()
            optimizer.step()
            if worker.version % 4 == 0:
                step(worker, optimizer, model(x).square().mean())


def test_gradients_that_outlast_a_step_stop_the_resume(resumed):
    with pytest.raises(ResumeError, match="has not reset it since the last step"):
        resumed(keeping_gradients, save_every=11)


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


def test_a_module_that_the_loop_creates_stops_the_resume(resumed):
    with pytest.raises(ResumeError, match="the script uses `probe`"):
        resumed(creating_late)
