"""`worker.all_gather`, `worker.synchronize` and `worker.expect_steps`."""

import threading
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader, TensorDataset

from paceline.errors import ScriptError, TimedOut
from paceline.run.launcher.threads import launch_threads
from tests.support.models import HANGS_S, difference, mse, regression, small_model, values


@pytest.mark.parametrize("via", ["servers", "allreduce"])
def test_workers_share_values_and_weights(via: str, tmp_path: Path) -> None:
    held = []

    def train(worker: Any) -> None:
        assert worker.all_gather("before", [worker.rank]) == {0: [0], 1: [1]}
        model, (x, y) = small_model(), regression()
        model, optimizer = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1))
        worker.expect_steps(7)
        for _ in range(7):
            optimizer.zero_grad()
            mse(model, x[worker.rank :: 2], y[worker.rank :: 2]).backward()
            optimizer.step()
        worker.synchronize()
        held.append(values(model))
        if worker.rank == 0:
            assert worker.all_gather("after the other has finished", "x") == {0: "x"}

    run = launch_threads(train, workers=2, via=via, every="auto", runs=str(tmp_path))
    assert [difference(weights, run.weights()) for weights in held] == [0, 0]


def test_mismatched_calls_raise(tmp_path: Path) -> None:
    has_timed_out = threading.Event()

    def train(worker: Any) -> None:
        with pytest.raises(ScriptError, match="cannot share"):
            worker.all_gather("tensor", torch.ones(1))
        with pytest.raises(ScriptError, match=r"is at 'call \d', but"):
            worker.all_gather(f"call {worker.rank}")
        if worker.rank == 0:
            with pytest.raises(TimedOut, match="'alone'"):
                worker.all_gather("alone", timeout_s=0.01)
            has_timed_out.set()
        assert has_timed_out.wait(HANGS_S)

    launch_threads(train, workers=2, runs=str(tmp_path))


@pytest.mark.parametrize("via", ["servers", "allreduce"])
@pytest.mark.parametrize("is_stream", [False, True])
def test_a_call_in_a_step_that_another_worker_lacks_raises_at_once(via, is_stream, tmp_path):
    def train(worker):
        model, (x, y) = small_model(), regression()
        batches = DataLoader(TensorDataset(x[:9], y[:9]), 4)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        model, optimizer, loader = worker.prepare(model, optimizer, list(batches) if is_stream else batches)
        for inputs, targets in loader:
            mse(model, inputs, targets).backward()
            optimizer.step()
            worker.all_gather("loss", 0.0, timeout_s=HANGS_S)

    with pytest.raises(ScriptError, match="worker 0 is at 'loss', but worker 1 is at 'the end of its batches'"):
        launch_threads(train, workers=2, via=via, runs=str(tmp_path))
