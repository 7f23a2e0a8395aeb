"""The command to save may arrive at any point while the main thread replaces its capture."""

import inspect
import sys
import threading
from pathlib import Path
from typing import Any

import pytest
import torch

from paceline.errors import Suspended
from paceline.run.launcher.threads import launch_threads
from paceline.train.resume.checkpointer import Checkpointer
from tests.support.models import HANGS_S, difference, mse, regression, small_model, values, wait_for

EVERY = 2


def fit(worker: Any, after_step: Any = int) -> torch.nn.Module:
    model, batches = small_model(), [regression(8)] * 3 * EVERY
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    if worker is not None:
        model, optimizer, batches = worker.prepare(model, optimizer, batches, shard=False)
    for step, (x, y) in enumerate(batches, 1):
        mse(model, x, y).backward()
        optimizer.step()
        optimizer.zero_grad()
        after_step(step)
    return model


@pytest.mark.parametrize("line", range(len(inspect.getsourcelines(Checkpointer.submit)[0]) - 2))
def test_a_checkpoint_is_whole_wherever_the_command_interrupts_a_capture(tmp_path: Path, line: int) -> None:
    """Worker 0 pauses before a line of its second capture, until worker 1's first has let the checkpoint begin."""
    is_paused = threading.Event()

    def train(worker: Any) -> None:
        state, lines = worker._context.state, iter(range(line))

        def pause(frame: Any, event: str, _: Any) -> Any:
            if frame.f_code is not Checkpointer.submit.__code__ or is_paused.is_set():
                return None
            if event == "return" or (event == "line" and next(lines, None) is None):
                is_paused.set()
                wait_for(lambda: not state.checkpointer.is_due)
            return pause

        def after_step(step: int) -> None:
            if step == EVERY:
                worker._context.client.suspend()
                wait_for(lambda: state.checkpointer.is_due)
                assert worker.rank == 0 or is_paused.wait(HANGS_S)
            elif worker.rank == 0:
                sys.settrace(pause if step == EVERY + 1 else None)

        fit(worker, after_step)

    settings = {"workers": 2, "via": "allreduce", "every": EVERY, "outer": "sgd:1.0"}
    with pytest.raises(Suspended):
        launch_threads(train, runs=tmp_path, name="run", save_every=1000, **settings)
    resumed = launch_threads(fit, resume=tmp_path / "run", **settings)
    assert difference(resumed.weights(), values(fit(None))) < 1e-12
