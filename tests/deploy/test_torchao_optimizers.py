"""torchao's optimizers keep their state in tensor subclasses, which must move and be saved without pickling.

This test is here because `make deploy` installs torchao. It skips the compilation of their steps, which takes minutes.
"""

import io
import os
import signal
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import paceline
from paceline.errors import WorkerLost
from paceline.machines.choice.ways import Way
from tests.machines import tour
from tests.machines.pool import assert_weights

WAYS = [Way("pipeline", (0, 1), cuts=(1,)), Way("pipeline", (0, 1), cuts=(2,)), Way("pipeline", (1,)), Way("alone")]


def train(worker=None, **args):
    from torchao.optim import AdamW4bit, AdamW8bit

    args = worker.args if worker else args
    if args.get("tour"):
        tour.follow(WAYS)
    torch.manual_seed(0)
    model = nn.Sequential(
        *(nn.Sequential(nn.Linear(64, 64, False), nn.Tanh(), nn.Linear(64, 64, False)) for _ in "abc")
    )
    weights = list(model.parameters())
    optimizers = [AdamW8bit(weights[::2], 0.01), AdamW4bit(weights[1::2], 0.01)]
    schedulers = [torch.optim.lr_scheduler.ExponentialLR(each, 0.9) for each in optimizers]
    loader = DataLoader(TensorDataset(torch.randn(48, 64)), 4)
    if worker:
        model, *optimizers, loader = worker.prepare(model, *optimizers, loader)
    with torch.compiler.set_stance(args.get("stance", "force_eager")):
        for (x,) in loader:
            if schedulers[0].last_epoch == 8 and Path(args.get("flag", "")).is_file():
                os.kill(os.getpid(), signal.SIGKILL)
            (model(x) - x).square().mean().backward()
            for optimizer, scheduler in zip(optimizers, schedulers, strict=True):
                optimizer.step()
                optimizer.zero_grad()
                scheduler.step()
                if scheduler.last_epoch == 3:
                    torch.save(optimizer.state_dict(), file := io.BytesIO())
                    optimizer.state.clear()
                    optimizer.load_state_dict(torch.load(io.BytesIO(file.getvalue())))
                if scheduler.last_epoch == 2:  # The machines repeat their trial, now with state.
                    optimizer.param_groups[0]["weight_decay"] = 0.0
    return model.state_dict()


@pytest.fixture(scope="module")
def expected():
    return train()


def launch(folder, args, **settings):
    return paceline.launch(train, runs=folder, name="run", threads=1, progress=False, args=args, **settings).weights()


def test_quantized_state_moves_between_machines(tmp_path, expected, capfd):
    assert_weights(launch(tmp_path, {"tour": True}, machines=2), expected)
    assert "Each step sends" not in capfd.readouterr().err


@pytest.mark.parametrize("settings", [{"machines": 2, "pipeline": 2, "micro_batches": 1}, {"workers": 1}])
def test_a_killed_run_resumes_to_the_same_bits(tmp_path, expected, settings):
    (flag := tmp_path / "kill").touch()
    with pytest.raises(WorkerLost):
        launch(tmp_path, {"flag": str(flag)}, save_every=12, **settings)
    flag.unlink()
    assert_weights(paceline.launch(train, resume=tmp_path / "run", progress=False).weights(), expected)
