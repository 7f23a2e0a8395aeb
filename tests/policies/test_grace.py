"""The quorum's grace period, on real servers with real timers."""

import threading
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader, TensorDataset

from paceline.run.launcher.threads import launch_threads
from tests.support.models import HANGS_S, mse, regression, small_model
from tests.support.raw_events import read


def test_a_round_ends_without_the_slow_and_the_next_update_has_their_work(tmp_path: Path) -> None:
    is_on = threading.Event()

    def train(worker: Any) -> None:
        x, y = regression()
        model = small_model()
        model, optimizer = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1))
        mse(model, x, y).backward()
        if worker.rank == 1:
            assert is_on.wait(HANGS_S), "worker 0 is not waited for"
        optimizer.step()
        is_on.set()

    run = launch_threads(train, workers=2, when="quorum:1,0.02,inverse", runs=str(tmp_path))
    updates = [e["parts"] for e in read(run.folder / "events" / "server-0.jsonl") if e["kind"] == "update"]
    assert [[(worker, staleness) for worker, _, _, staleness in parts] for parts in updates] == [[(0, 0)], [(1, 1)]]
    assert run.metrics["discarded"] == {}


def test_a_blocked_worker_ends_the_grace_period(tmp_path: Path) -> None:
    """Worker 1 makes a step when worker 0 has all its own behind it."""
    is_through = threading.Event()

    def train(worker: Any) -> None:
        x, y = regression()
        model = small_model()
        model, optimizer = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1))
        if worker.rank == 1:
            assert is_through.wait(HANGS_S), "worker 0 is not held up"
        for _ in range(6 if worker.rank == 0 else 2):
            mse(model, x, y).backward()
            optimizer.step()
        is_through.set()

    launch_threads(train, workers=2, when="quorum:1,10000", every=2, delay=1, outer="sgd:1.0", runs=str(tmp_path))


@pytest.mark.parametrize("when", ["quorum:2", "quorum:2,0.005,inverse", "quorum:1,0,decay"])
def test_fragments_with_workers_out_of_step(when: str, tmp_path: Path) -> None:
    """Each fragment has its own late ones; an epoch has all examples, and ends."""

    def train(worker: Any) -> None:
        model = small_model()
        optimizer, data = torch.optim.SGD(model.parameters(), lr=0.1), TensorDataset(*regression())
        model, optimizer, loader = worker.prepare(model, optimizer, DataLoader(data, batch_size=2))
        for _ in worker.epochs(2):
            for x, y in loader:
                mse(model, x, y).backward()
                optimizer.step()
                optimizer.zero_grad()

    settings: dict[str, Any] = {"every": 4, "parts": 2, "delay": 1, "slow": {2: 5.0}}
    run = launch_threads(train, workers=3, when=when, runs=str(tmp_path), **settings)
    events = read(run.folder / "events" / "server-0.jsonl")
    assert [event["used"] for event in events if event["kind"] == "epoch"] == [96, 96]
    assert ("late" in run.metrics["discarded"]) <= (when == "quorum:2")
