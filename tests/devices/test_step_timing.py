"""Queued kernels count as computation, and timing them costs a default step no wait."""

from pathlib import Path
from typing import Any

import pytest
import torch

from paceline.monitor.watch.monitor import Monitor
from paceline.run.launcher.threads import launch_threads
from paceline.store.events.memory_use import MemorySampler
from tests.devices import fake_device
from tests.support.raw_events import read_all

KERNELS_S = 0.2


@pytest.mark.parametrize("settings", [{}, {"via": "servers"}, {"preset": "auto"}, {"every": 2}])
def test_queued_kernels_count_as_computation(tmp_path: Path, settings: dict[str, Any]) -> None:
    device, waits = fake_device.install(), []

    def train(worker: Any) -> None:
        model = torch.nn.Linear(4, 1).to(device)
        model, optimizer = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1))
        for _ in range(4):
            with fake_device.counting() as counts:
                loss = model(torch.ones(2, 4).to(device)).sum()
                fake_device.queue_work(KERNELS_S)
                loss.backward()
                optimizer.step()
            optimizer.zero_grad()
        waits.extend(counts.waits)

    run = launch_threads(train, workers=1, runs=tmp_path, **settings)
    steps = [event for event in read_all(run.folder)["worker-0"] if event["kind"] == "step"]
    assert min(step["compute_s"] for step in steps) > 0.9 * KERNELS_S
    assert waits
    assert not [line for line in waits if "device_queue" in line]


def test_monitoring_shows_the_device_and_never_waits_for_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    device, waits = fake_device.install(), []
    monkeypatch.setattr(torch.get_device_module(device), "memory_reserved", lambda _: 3 * 10**9)

    def train(worker: Any) -> None:
        model = torch.nn.Linear(4, 1).to(device)
        groups = [{"params": [model.weight]}, {"params": [model.bias], "lr": torch.tensor(0.5).to(device)}]
        model, optimizer = worker.prepare(model, torch.optim.SGD(groups, lr=0.1))
        with fake_device.counting() as counts:
            for _ in worker.steps(3):
                model(torch.ones(2, 4).to(device)).sum().backward()
                optimizer.step()
                optimizer.zero_grad()
            assert MemorySampler().sample([device])
        waits.extend(counts.waits)

    run = Monitor(launch_threads(train, workers=1, runs=tmp_path).folder).complete()
    assert [(each.used_bytes, each.total_bytes) for each in run.memory[0].devices] == [(3 * 10**9, 80 * 10**9)]
    assert run.figures["learning_rate"] == 0.1
    assert waits
    files = "train/step.py", "script_checks.py", "memory_use"
    assert not [line for line in waits if any(file in line for file in files)]
