"""Machines measure and test the memory of an accelerator."""

import pytest
import torch

import paceline
from paceline.machines.choice import real_steps
from paceline.machines.choice.allocations import Allocations
from paceline.machines.choice.ways import Size
from paceline.model.out_of_memory import missing_bytes
from paceline.store.events import event_types as ev
from paceline.store.events.reader import replay
from tests.devices import fake_device
from tests.machines.pool import assert_weights
from tests.machines.test_large_models import save_and_load_state

DEVICE = torch.device("fake", 0)


def test_only_the_device_s_tensors_count():
    (allocations := Allocations(DEVICE, rows=2)).add_rows(rows := torch.ones(2, 10).to(DEVICE))
    with allocations:
        rows.exp().exp().exp().cpu().repeat(9, 9)
    assert allocations.peak(8) == Size(0, 2 * 40)


def test_a_refused_allocation_is_missing(monkeypatch):
    def empty(*_, **__):
        if not next(left, 0):
            raise torch.OutOfMemoryError

    assert missing_bytes(6400, DEVICE) == 0
    left = iter([1] * 48)
    monkeypatch.setattr(torch, "empty", empty)
    assert missing_bytes(6400, DEVICE) == 1600


def train(worker):
    real_steps.MAX_SUM_S = 0  # As on a slow link, the machines then begin with trials, which predict the memory.
    model = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.Linear(2, 5000))
    model, optimizer = worker.prepare(model, torch.optim.SGD(model.parameters()))
    for _ in range(2):
        model(torch.ones(50, 2).to(worker.device)).mean().backward()
        optimizer.step()


def test_the_prediction_includes_the_logits(tmp_path, monkeypatch: pytest.MonkeyPatch):
    for name, value in fake_device.environment(devices=2).items():
        monkeypatch.setenv(name, value)
    run = paceline.launch(train, machines=2, runs=tmp_path, threads=1, progress=False)
    choice = next(iter(replay(run.folder / "events" / "worker-0.jsonl", ev.Arrangement)))
    assert max(choice.predicted_bytes) > 4 * 50 * 5000 * 4


def test_loaded_optimizer_state_stays_on_the_host_until_it_is_divided(tmp_path, monkeypatch):
    for name, value in fake_device.environment(devices=2).items():
        monkeypatch.setenv(name, value)
    args = {"is_custom": False, "path": str(tmp_path / "state")}
    run = paceline.launch(save_and_load_state, machines=2, pipeline=2, runs=tmp_path, args=args, progress=False)
    assert_weights(run.weights(), save_and_load_state(**args), 1e-5)
