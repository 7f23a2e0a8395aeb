"""A run that pauses once, in the middle of an epoch, until SIGTERM arrives: `preempted.py [join]`."""

import os
import sys
import time
from pathlib import Path
from typing import Any

import torch
from torch.utils.data import DataLoader, TensorDataset

import paceline
from paceline.store.events import event_types as ev
from paceline.store.events.reader import replay
from tests.support.models import HANGS_S, mse, regression, small_model, wait_for

PAUSED = "paused"
"""The file in the working directory that holds the paused worker's process id."""


def train(worker: Any) -> None:
    pauses = worker.args.get("pauses", True) and worker.rank == 0 and not Path(PAUSED).exists()
    model = small_model()
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
    context = worker.args.get("context", "fork")
    data = TensorDataset(*regression())
    loader = DataLoader(data, batch_size=4, shuffle=True, num_workers=1, multiprocessing_context=context)
    model, optimizer, loader = worker.prepare(model, optimizer, loader)
    schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.95)
    for _ in worker.epochs(2):
        for index, (x, y) in enumerate(loader):
            mse(model, x * torch.rand_like(x), y).backward()
            optimizer.step()
            optimizer.zero_grad()
            schedule.step()
            if pauses and index == 2:
                Path(PAUSED).write_text(str(os.getpid()))
                wait_for(lambda: (due := worker._context.state.checkpointer._due) and due.last)
        until_s = time.monotonic() + HANGS_S
        while pauses:  # Training must not finish before the checkpoint is committed.
            assert time.monotonic() < until_s
            with worker.evaluate():  # raises once the run has ended
                time.sleep(0.01)


def paused_pid(folder: Path) -> int:
    """Return the paused worker's process id, or 0 before the pause."""
    return int((folder / PAUSED).read_text() or 0) if (folder / PAUSED).exists() else 0


def check_resumed(folder: Path, **settings: Any) -> None:
    """Assert that the run was resumed, and is bitwise identical to an uninterrupted run."""
    assert list(replay(folder / "events" / "server-0.jsonl", ev.Resume))
    settings |= {"workers": 2, "threads": 1, "runs": str(folder.parent.parent / "uninterrupted")}
    expected = paceline.launch(train, args={"pauses": False}, progress=False, **settings).weights()
    torch.testing.assert_close(paceline.Run(folder).weights(), expected, rtol=0, atol=0)


if __name__ == "__main__":
    if "join" in sys.argv:
        train(paceline.join(save_every=1000, name="named"))
    else:
        print("one run:", paceline.launch(train, workers=2, save_every=1000, progress=False).folder, flush=True)
