"""A loop for multi-rank workers, in which one rank can fail once: `multi_rank.py [INVITATION_FILE]`."""

import os
import signal
import sys
import time
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, TensorDataset

import paceline
from tests.support.models import HANGS_S, OPTIMIZERS, mse, regression, small_model

EPOCHS, BATCH = 2, 8
FAILED = "failed"
"""Appears in `args.marks`, by default the working directory, when the fault happens. Ranks leave their ids there."""


def train(worker: Any) -> None:
    """In the second step, rank `args.rank` of worker `args.worker` suffers `args.fault`: "raise" or a signal."""
    marks, rank = Path(worker.args.get("marks", ".")), dist.get_rank() if dist.is_initialized() else 0
    (marks / f"{os.getpid()}.pid").touch()
    print(f"printed by rank {rank}", flush=True)
    fault = "" if (marks / FAILED).exists() or worker.rank != worker.args.get("worker", 0) else worker.args.get("fault")
    model = small_model()
    optimizer = OPTIMIZERS["adam"](model.parameters())
    loader = DataLoader(TensorDataset(*regression()), batch_size=BATCH)
    model, optimizer, loader = worker.prepare(model, optimizer, loader)
    for _ in worker.epochs(worker.args.get("epochs", EPOCHS)):
        for index, (x, y) in enumerate(loader):
            if fault and index == 1 and rank == worker.args.get("rank", 1):
                _fail_once(fault, marks / FAILED)
            elif fault and index == 1 and worker.args.get("others_hang"):
                time.sleep(10 * HANGS_S)
            mse(model, x, y).backward()
            optimizer.step()
            optimizer.zero_grad()
    until_s = time.monotonic() + HANGS_S
    while fault == "SIGTERM":  # The run must not finish before the signal has reached the coordinator.
        assert time.monotonic() < until_s
        with worker.evaluate():
            time.sleep(0.01)


def _fail_once(fault: str, mark: Path) -> None:
    if not mark.exists():
        mark.touch()
        if fault == "raise":
            raise ValueError("the original error")
        os.kill(os.getpid(), signal.Signals[fault])


def check_weights(folder: Path, data_ranks: int) -> None:
    """Assert that a run has the weights of one process with the same global batch."""
    model = small_model()
    optimizer = OPTIMIZERS["adam"](model.parameters())
    for _ in range(EPOCHS):
        for x, y in DataLoader(TensorDataset(*regression()), batch_size=BATCH * data_ranks):
            mse(model, x, y).backward()
            optimizer.step()
            optimizer.zero_grad()
    torch.testing.assert_close(paceline.Run(folder).weights(), dict(model.state_dict()), rtol=0, atol=1e-10)


def running(marks: Path) -> list[str]:
    """Return the ids of the ranks that still run. A zombie has no working directory."""
    return [mark.stem for mark in marks.glob("*.pid") if os.path.exists(f"/proc/{mark.stem}/cwd")]


if __name__ == "__main__":
    if "PACELINE_FOLLOWER" in os.environ and not (gate := Path(os.environ.get("STALL_FOLLOWER", "."))).exists():
        gate.touch()
        time.sleep(120)
    train(paceline.join(*sys.argv[1:], fsdp=2))
