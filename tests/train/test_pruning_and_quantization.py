"""Masks and quantization observers, in cases that the conformance matrix does not cover."""

import functools
import re
import time
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.ao import quantization
from torch.nn.utils import prune
from torch.utils.data import DataLoader

import paceline
from paceline.errors import ModelError, ScriptError
from paceline.federated import simulate
from paceline.model.weighted_sums import buffer_mean
from paceline.train.checks.averaged_buffers import CHECK_EVERY, AveragedBufferCheck
from paceline.train.resume.pruned_weights import PrunedWeights
from paceline.utils.log import notice

X = torch.randn(48, 8, generator=torch.Generator().manual_seed(0))


@pytest.fixture
def launch(tmp_path):
    return functools.partial(paceline.launch, workers=2, runs=tmp_path, progress=False, threads=1)


def fit(worker, model, before_epoch=lambda epoch: None, epochs=2):
    optimizer = torch.optim.SGD(model.parameters(), lr=0.3)
    model, optimizer, loader = worker.prepare(model, optimizer, DataLoader(X, batch_size=4))
    for epoch in range(epochs):
        before_epoch(epoch)
        for x in loader:
            (model(x) - x).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()


def prune_in_second_epoch(worker):
    layer = prune.identity(nn.Linear(8, 8), "weight")

    def before_epoch(epoch):
        if epoch == 1 and worker.args["scores"] == "random":
            prune.random_unstructured(layer, "weight", 32)
        elif epoch == 1:
            prune.l1_unstructured(layer, "weight", 32, importance_scores=layer.weight_orig.detach())

    fit(worker, layer, before_epoch)


@pytest.mark.parametrize("job", [{"via": "allreduce"}, {"every": 4}, {"via": "gossip"}], ids=str)
def test_masks_that_differ_between_workers_are_reported(launch, job):
    with pytest.raises(ScriptError, match="weight_mask"):
        launch(prune_in_second_epoch, args={"scores": "random"}, on_mismatch="stop", **job)


def test_pruning_between_epochs_gives_one_mask_with_local_steps(launch):
    mask = launch(prune_in_second_epoch, args={"scores": "weights"}, on_mismatch="stop", every=4).weights()
    assert sorted(mask["weight_mask"].flatten().tolist()) == [0] * 32 + [1] * 32


class MaskedLinear(nn.Linear):
    def __init__(self):
        super().__init__(8, 8)
        self.register_buffer("mask", torch.ones(8, 8, dtype=torch.bool))

    def forward(self, x):
        return nn.functional.linear(x, self.weight * self.mask, self.bias)


def drop_a_row(worker):
    """The workers' masks have the same number of zeros, also if they differ."""
    layer, row = MaskedLinear(), worker.rank if worker.args["differs"] else 0
    fit(worker, layer, lambda epoch: epoch == 1 and layer.mask[row].fill_(False), epochs=3)


@pytest.mark.parametrize("differs", [True, False])
@pytest.mark.parametrize("job", [{"via": "servers"}, {"via": "allreduce"}, {"every": 4}, {"via": "gossip"}], ids=str)
def test_boolean_masks_are_reported_if_they_differ(launch, capfd, job, differs):
    notice.cache_clear()
    mask = launch(drop_a_row, args={"differs": differs}, **job).weights()["mask"]
    assert mask.sum() == 56
    assert bool(re.search("buffer mask has another value|different values for mask", capfd.readouterr().err)) == differs


@pytest.mark.parametrize("differs", [True, False])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bool], ids=str)
@pytest.mark.parametrize("is_secure", [False, True])
def test_a_federation_reports_masks_that_differ(tmp_path, monkeypatch, capfd, is_secure, dtype, differs):
    def train(worker):
        layer = MaskedLinear()
        layer.mask = layer.mask.to(dtype)
        layer, optimizer = worker.prepare(layer, torch.optim.SGD(layer.parameters(), lr=0.1))
        layer.mask[worker.data if differs else 0] = 0
        layer(X).square().mean().backward()
        optimizer.step()
        worker.weight(1 + worker.data)

    monkeypatch.chdir(tmp_path)
    notice.cache_clear()
    mask = simulate(train, [0, 1, 2], rounds=2, secure_aggregation=is_secure, progress=False).weights()["mask"]
    assert ("values of 'mask' differ" in capfd.readouterr().err) == differs
    assert differs or mask.sum().item() == pytest.approx(56, abs=0.01)


def test_a_new_mask_reaches_the_shared_model(launch):
    weights = launch(prune_in_second_epoch, args={"scores": "weights"}, workers=1, via="shared", when="asp").weights()
    assert weights["weight_mask"].sum() == 32


def test_averaging_keeps_a_mask_exact_beside_a_buffer_that_differs():
    terms = [(0.1, torch.tensor([1.0, 0.0, float("inf"), worker])) for worker in range(10)]
    assert buffer_mean(terms).tolist() == [1.0, 0.0, float("inf"), pytest.approx(4.5)]


def calibrate_on_first_worker(worker):
    model = nn.Sequential(nn.Linear(8, 8), quantization.FakeQuantize().apply(quantization.disable_observer))
    fit(worker, model, epochs=1)
    done = Path(worker.args["done"])
    if worker.rank == 0:
        model[1].enable_observer()
        model[1](torch.tensor([-3.0, 5.0]))
        done.touch()
    else:  # Try to finish last. The result must not depend on that.
        deadline = time.monotonic() + 60
        while not done.exists() and time.monotonic() < deadline:
            time.sleep(0.01)
        time.sleep(0.3)


@pytest.mark.parametrize("via", ["servers", "allreduce"])
def test_the_final_weights_have_the_first_workers_calibration(launch, tmp_path, via):
    weights = launch(calibrate_on_first_worker, args={"done": str(tmp_path / "done")}, via=via).weights()
    assert [weights[f"1.activation_post_process.{end}_val"] for end in ("min", "max")] == [-3, 5]


def train_with_unused_observer(worker):
    model = nn.Linear(8, 8)
    model.observer = quantization.PerChannelMinMaxObserver()
    fit(worker, model)


@pytest.mark.parametrize("via", ["servers", "allreduce"])
def test_a_run_with_empty_buffers_resumes(launch, via):
    run = launch(train_with_unused_observer, via=via, save_every=7)
    expected = run.weights()
    torch.testing.assert_close(paceline.launch(train_with_unused_observer, resume=run.folder).weights(), expected)
    assert expected["observer.min_val"].shape == (0,)


def remove_mask_too_early(worker):
    layer = prune.identity(nn.Linear(8, 8), "weight")
    fit(worker, layer, lambda epoch: epoch == 1 and prune.remove(layer, "weight"))


@pytest.mark.parametrize("via", ["servers", "allreduce"])
def test_removing_a_mask_before_the_last_step_names_the_fix(launch, via):
    with pytest.raises(ModelError, match=r"prune\.remove after the last step"):
        launch(remove_mask_too_early, via=via)


def test_an_entering_worker_prunes_by_the_runs_weights():
    layer = prune.identity(nn.Linear(4, 1), "weight")
    layer.load_state_dict({"weight_orig": torch.tensor([[4.0, 1.0, 3.0, 2.0]])}, strict=False)
    PrunedWeights(layer).derive_unless_loaded(refresh=True)
    assert layer.weight.tolist() == [[4, 1, 3, 2]]


@pytest.mark.parametrize(("start", "reported_at"), [("write", 21), ("phase", 21), ("unseen write", CHECK_EVERY)])
def test_a_buffer_that_starts_to_differ_late_is_reported(start, reported_at):
    model, reports = nn.Module(), []
    model.register_buffer("usage", torch.ones(3))
    check = AveragedBufferCheck(lambda what, fix: reports.append(step), wait=lambda: None)
    check.watch(model, ["usage"])
    for step in range(1, 2 * CHECK_EVERY):
        if step == 21 and start == "phase":
            check.watch(model, ["usage"])
        if step >= 21:
            (model.usage if start == "write" else model.usage.data).add_(1)
        with check.averaging():
            model.usage.data.mul_(0.9 if step >= 21 else 1)
    assert reports == [reported_at]
