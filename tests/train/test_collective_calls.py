"""`worker.all_gather`, `worker.synchronize` and `worker.expect_steps`."""

from __future__ import annotations

import threading
from pathlib import Path
from typing import Any

import pytest
import torch

from paceline.errors import ScriptError, TimedOut
from paceline.runtime.launch.threads import launch_threads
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
