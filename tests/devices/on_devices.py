"""Importable train functions for workers on the fake device."""

import json
import os
import signal
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from tests.devices import fake_device
from tests.devices.fake_device import books
from tests.support.models import OPTIMIZERS, mse, regression, small_model

CPU = torch.device("cpu")


def net(dtype: torch.dtype = torch.float32) -> nn.Module:
    """With running statistics, and a count."""
    return nn.Sequential(nn.BatchNorm1d(5, dtype=dtype), small_model(dtype))


def fit(worker: Any, *, devices: dict[int, torch.device], optimizer: str = "momentum", edits: bool = False) -> None:
    """Two epochs of uneven batches, each worker on its device."""
    where = devices.get(worker.rank, CPU)
    torch.manual_seed(1)
    model = net().to(where)
    loader: Any = DataLoader(TensorDataset(*regression(30, dtype=torch.float32)), batch_size=5 + worker.rank)
    model, opt, loader = worker.prepare(model, OPTIMIZERS[optimizer](model.parameters()), loader)
    for epoch in range(2):
        for x, y in loader:
            mse(model, x.to(where), y.to(where)).backward()
            torch.nn.utils.clip_grad_norm_(model.parameters(), 0.5)
            opt.step()
            opt.zero_grad()
            if edits:
                with torch.no_grad():
                    model[1][0].weight.clamp_(-0.4, 0.4)
        if edits:
            assert all(v.device == where for s in opt.state.values() for k, v in s.items() if v.dim()), epoch
            with worker.evaluate():
                worker.log(loss=mse(model, *(t.to(where) for t in regression(dtype=torch.float32))))


def on_own_device(worker: Any) -> None:
    """In a process of its own."""
    fake_device.install()
    assert worker.device == torch.device("fake", 0)
    fit(worker, devices={worker.rank: worker.device})
    books.check()
    assert not books.waits


def fit_split(worker: Any) -> None:
    """One epoch with a global batch of 8."""
    model, loader = small_model(), DataLoader(TensorDataset(*regression(32)), 8 // worker.data_world)
    model, optimizer, loader = worker.prepare(model, OPTIMIZERS["adam"](model.parameters()), loader)
    for x, y in loader:
        mse(model, x.to(worker.device), y.to(worker.device)).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        optimizer.step()
        optimizer.zero_grad()


def count_steps(worker: Any) -> None:
    """Write the counts of a step in which none of the periodic checks is due."""
    layers = [layer for _ in range(3) for layer in (nn.Linear(600, 600), nn.BatchNorm1d(600))]
    model, loader = nn.Sequential(*layers).to(worker.device), DataLoader(torch.randn(144, 600), batch_size=6)
    model, optimizer, loader = worker.prepare(model, torch.optim.AdamW(model.parameters()), loader)
    for x in loader:
        x = x.to(worker.device)
        with fake_device.counting() as counts:
            fake_device.queue_work(0.08)
            model(x).square().mean().backward()
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            optimizer.zero_grad()
    books.check()
    assert not books.waits
    found = counts.waits, {str(dtype): count for dtype, count in counts.host_bytes.items()}
    Path(worker.args["folder"], f"counts-{worker.rank}.json").write_text(json.dumps(found))


def lose_one(worker: Any) -> None:
    """Worker 0 or "all" are on a device, and worker 1 kills itself in the middle of a step."""
    where = worker.device if worker.args.get("all") else fake_device.install() if worker.rank == 0 else CPU
    loader: Any = DataLoader(TensorDataset(*regression(60)), batch_size=4)
    model = small_model().to(where)
    model, opt, loader = worker.prepare(model, OPTIMIZERS["momentum"](model.parameters()), loader)
    for step, (x, y) in enumerate(loader):
        if (worker.rank, step) == (1, 2):
            os.kill(os.getpid(), signal.SIGKILL)
        mse(model, x.to(where), y.to(where)).backward()
        opt.step()
        opt.zero_grad()
