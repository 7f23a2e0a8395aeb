"""Conformance tests that every backend in `paceline.config.backends` must pass."""

import functools
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader, TensorDataset

from paceline.config.backends import KINDS
from paceline.run.launcher.threads import launch_threads
from tests.support.models import OPTIMIZERS, difference, mse, regression, small_model, values
from tests.support.raw_events import read
from tests.workers.test_parity import one_process, uneven_train

BATCH = 8


def steps(worker: Any, *, optimizer: str, seen: dict[str, Any]) -> None:
    """Two epochs that clip, accumulate, edit weights, look at the optimizer's state and evaluate."""
    model = small_model()
    opt = OPTIMIZERS[optimizer](model.parameters())
    loader: Any = DataLoader(TensorDataset(*regression()), batch_size=BATCH)
    if worker is not None:
        model, opt, loader = worker.prepare(model, opt, loader)
    for _ in range(2):
        for x, y in loader:
            mse(model, x, y).backward()
            torch.nn.utils.clip_grad_norm_(model.parameters(), 0.5)
            opt.step()
            opt.zero_grad()
            with torch.no_grad():
                for parameter in model.parameters():
                    parameter.clamp_(-0.4, 0.4)
        for group in opt.param_groups:
            group["lr"] *= 0.5
    seen["state"] = sum(float(v.abs().sum()) for state in opt.state.values() for v in state.values() if v is not None)
    if worker is not None:
        with worker.evaluate():
            seen["loss"] = mse(model, *regression()).item()
    else:
        seen["loss"] = mse(model, *regression()).item()
    seen["values"] = values(model)


@pytest.mark.parametrize("optimizer", ["momentum", "adam"])
@pytest.mark.parametrize("via", KINDS)
def test_one_worker_is_the_plain_loop(tmp_path: Path, via: str, optimizer: str) -> None:
    ours: dict[str, Any] = {}
    plain: dict[str, Any] = {}
    run = launch_threads(
        functools.partial(steps, optimizer=optimizer, seen=ours), workers=1, via=via, runs=str(tmp_path)
    )
    steps(None, optimizer=optimizer, seen=plain)
    assert difference(ours["values"], plain["values"]) <= 1e-12
    assert difference(run.weights(), plain["values"]) <= 1e-12
    assert ours["loss"] == pytest.approx(plain["loss"], rel=1e-12)
    assert ours["state"] == pytest.approx(plain["state"], rel=1e-12)


@pytest.mark.parametrize("via", [kind for kind, cls in KINDS.items() if cls.complete in ("staged", "summed")])
def test_uneven_batches_equal_one_process(tmp_path: Path, via: str) -> None:
    train = functools.partial(uneven_train, optimizer="adamw", dtype=torch.float64, clip=0.5)
    run = launch_threads(train, workers=3, via=via, runs=str(tmp_path))
    assert difference(run.weights(), one_process("adamw", torch.float64, clip=0.5)) <= 1e-12


@pytest.mark.parametrize("via", KINDS)
def test_every_example_is_used_once_though_the_workers_share_unevenly(tmp_path: Path, via: str) -> None:
    def train(worker: Any) -> None:
        model = small_model()
        loader = DataLoader(TensorDataset(*regression()), batch_size=3 + 4 * worker.rank)
        model, opt, loader = worker.prepare(model, OPTIMIZERS["sgd"](model.parameters()), loader)
        for _ in range(2):
            for x, y in loader:
                mse(model, x, y).backward()
                opt.step()
                opt.zero_grad()

    run = launch_threads(train, workers=3, via=via, runs=str(tmp_path))
    epochs = [event for event in read(run.folder / "events" / "server-0.jsonl") if event["kind"] == "epoch"]
    assert [(epoch["examples"], epoch["used"]) for epoch in epochs] == [(96, 96), (96, 96)]
