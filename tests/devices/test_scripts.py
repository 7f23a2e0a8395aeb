"""Launched scripts on a host with two test devices: the examples, and scripts that name no device or the wrong one."""

import functools
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

import paceline
from examples import digits, gan
from paceline.errors import PacelineError
from tests.devices import fake_device
from tests.support.models import logged, mse, regression, small_model

launch = functools.partial(paceline.launch, progress=False, threads=1)


@pytest.fixture(autouse=True, scope="module")
def two_devices() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        for name, value in fake_device.environment(devices=2).items():
            patch.setenv(name, value)
        yield


def on_named_device(worker: Any) -> None:
    """Like a script with `device = "cuda"` or `"cuda:0"`, it never reads `worker.device`."""
    model = nn.Linear(1, 1, device=worker.args["device"])
    model, optimizer = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1))
    model(torch.ones(1, 1, device=worker.args["device"])).mean().backward()
    optimizer.step()
    Path(worker.args["folder"], f"worker-{worker.rank}-on-{model.weight.device.index}").touch()


@pytest.mark.parametrize(("device", "second"), [("fake", 1), ("fake:0", 0)])
def test_workers_have_their_own_device_or_are_warned(
    device: str, second: int, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    launch(on_named_device, workers=2, args={"device": device, "folder": str(tmp_path)}, runs=tmp_path)
    assert {each.name for each in tmp_path.glob("worker-*")} == {"worker-0-on-0", f"worker-1-on-{second}"}
    assert capfd.readouterr().err.count("on fake:0, while no worker uses fake:1") == 1 - second


def on_cpu(worker: Any) -> None:
    model = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2))
    model, optimizer = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1))
    nn.functional.mse_loss(model(torch.ones(2, 2)), torch.ones(2, 2)).backward()
    optimizer.step()


@pytest.mark.parametrize("split", [{"pipeline": 2}, {"machines": 2, "pipeline": 2}], ids=str)
def test_a_cpu_script_with_a_split_model_is_told_the_fix(split: dict[str, int], tmp_path: Path) -> None:
    with pytest.raises(PacelineError, match=r"\.to\(worker\.device\).*PACELINE_DEVICE=cpu"):
        launch(on_cpu, workers=1, runs=tmp_path, **split)


def accumulate(worker: Any = None) -> dict[str, torch.Tensor]:
    """Two steps of four passes. Without a worker, this is one plain process on the CPU."""
    device = worker.device if worker else "cpu"
    torch.manual_seed(0)
    model = small_model().to(device)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    if worker:
        model, optimizer = worker.prepare(model, optimizer)
    inputs, targets = regression(32)
    for index, (x, y) in enumerate(zip(inputs.split(4), targets.split(4), strict=True)):
        mse(model, x.to(device), y.to(device)).backward()
        if index % 4 == 3:
            optimizer.step()
            optimizer.zero_grad()
    return model.state_dict()


@pytest.mark.parametrize("way", [{"turns": [1, 1]}, {"pipeline": 2}], ids=str)
def test_queued_backward_passes_run_on_each_machine_s_own_device(way: dict[str, Any], tmp_path: Path) -> None:
    run = launch(accumulate, workers=1, machines=2, runs=tmp_path, **way)
    torch.testing.assert_close(run.weights(), dict(accumulate()))


@pytest.mark.parametrize(
    ("example", "metric", "low", "high"), [(digits, "accuracy", 0.5, 1), (gan, "distance", 0, 0.6)]
)
def test_an_example_learns_on_the_devices(example: Any, metric: str, low: float, high: float, tmp_path: Path) -> None:
    run = launch(example.train, workers=2, args={"epochs": 1, "batch": 32}, runs=tmp_path)
    assert low < logged(run.folder, metric)[-1] < high
