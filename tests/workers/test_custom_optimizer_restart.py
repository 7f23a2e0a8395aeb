"""A worker that joins late receives the whole state of a custom optimizer."""

import os
import signal
import time
from pathlib import Path
from typing import Any

import schedulefree

import paceline
from tests.support.models import HANGS_S, difference, logged, mse, regression, small_model, values


def build() -> tuple[Any, Any]:
    model = small_model()
    return model, schedulefree.SGDScheduleFree(model.parameters(), lr=0.01)


def step(model: Any, optimizer: Any) -> None:
    optimizer.train()
    optimizer.zero_grad()
    mse(model, *regression(8)).backward()
    optimizer.step()


def train(worker: Any) -> None:
    """Worker 1 dies after three steps. Its successor stops the run after three more."""
    mark, deadline_s = Path(worker.args["mark"]), time.monotonic() + HANGS_S
    model, optimizer = worker.prepare(*build())
    steps = 0
    while not worker.stopped:
        assert time.monotonic() < deadline_s
        step(model, optimizer)
        steps += 1
        time.sleep(0.02)
        if worker.rank == 1 and steps == 3:
            if not mark.exists():
                mark.touch()
                os.kill(os.getpid(), signal.SIGKILL)
            worker.stop()
    optimizer.eval()
    worker.log(updates=optimizer.param_groups[0]["k"])


def test_a_restarted_worker_continues_with_the_others_state(tmp_path: Path) -> None:
    run = paceline.launch(train, on_failure="restart", args={"mark": str(tmp_path / "died")}, runs=str(tmp_path))
    first, second = logged(run.folder, "updates")
    assert first == second > 6
    model, optimizer = build()
    for _ in range(int(first)):
        step(model, optimizer)
    optimizer.eval()
    assert difference(run.weights(), values(model)) <= 1e-9
