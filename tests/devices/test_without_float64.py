"""A device that has no float64, like Apple's MPS, trains as one process does."""

import functools
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

import paceline
from paceline.model.device_identity import widest_float
from paceline.run.launcher.threads import launch_threads
from tests.devices import fake_device, fake_memory
from tests.support.models import difference, mse, regression, values


def refusing_float64(tensor: torch.Tensor, index: int, accept: Any = fake_memory._seen_by_device) -> torch.Tensor:
    if tensor.dtype in (torch.float64, torch.complex128):
        raise TypeError("this device has no float64")
    return accept(tensor, index)


class Scaled(nn.Linear):
    """A layer with a buffer that training changes, so that workers average it."""

    def __init__(self, inputs: int, outputs: int) -> None:
        super().__init__(inputs, outputs)
        self.register_buffer("calls", torch.zeros(()))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        self.calls += 1
        return super().forward(x)


def fit(worker: Any = None, kind: type[nn.Linear] = nn.Linear) -> nn.Module:
    """Every worker takes the same batch, so all settings give the result of one process."""
    device = worker.device if worker else torch.device("cpu")
    x, y = (each.to(device) for each in regression(8, torch.float32))
    model = nn.Sequential(kind(x.shape[1], 4), nn.Linear(4, 4), nn.Linear(4, y.shape[1]))
    for index, parameter in enumerate(model.parameters()):
        parameter.data = torch.linspace(-1, index / 4, parameter.numel()).view_as(parameter)
    if worker and worker.job.machines < 2:
        model.to(device)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    if worker:
        model, optimizer = worker.prepare(model, optimizer)
    for _ in worker.steps(4) if worker else range(4):
        (loss := mse(model, x, y)).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.1)
        optimizer.step()
        optimizer.zero_grad()
        if worker:
            worker.log(loss=loss, norm=model[0].weight.norm())
    return model


def on_machines(worker: Any) -> None:
    fake_memory._seen_by_device = refusing_float64
    fit(worker)


@pytest.mark.usefixtures("two_devices")
@pytest.mark.parametrize(
    "settings",
    [{"via": "servers", "save_every": 2}, {"via": "allreduce:links", "save_every": 2}, {"via": "gossip"}, {"every": 2}],
    ids=str,
)
def test_workers_need_no_float64(settings: dict[str, Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fake_memory, "_seen_by_device", refusing_float64)
    widest_float.cache_clear()
    try:
        train = functools.partial(fit, kind=Scaled)
        run = launch_threads(train, workers=2, runs=str(tmp_path), lease_s=1000.0, **settings)
    finally:
        widest_float.cache_clear()
    assert difference(run.weights(), values(fit(kind=Scaled))) < 1e-5


@pytest.mark.parametrize("way", [{"shares": (1, 1)}, {"pipeline": 2}], ids=str)
def test_machines_need_no_float64(way: dict[str, Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in fake_device.environment(devices=2).items():
        monkeypatch.setenv(name, value)
    run = paceline.launch(on_machines, machines=2, runs=tmp_path, threads=1, progress=False, **way)
    assert difference(run.weights(), values(fit())) < 1e-5
