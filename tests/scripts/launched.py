"""A typical script for external launchers: `launched.py RUNS`."""

import os
import signal
import sys
from pathlib import Path

import torch
from torch.utils.data import DataLoader, TensorDataset

import paceline
from tests.support.models import mse, regression, small_model

EPOCHS = 4


def train(worker: paceline.Worker) -> None:
    """With `args.dies`, a file: worker 0 is killed once, in its second epoch."""
    dies = worker.args.get("dies", "")
    model = small_model()
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
    loader = DataLoader(TensorDataset(*regression()), batch_size=8, shuffle=True)
    model, optimizer, loader = worker.prepare(model, optimizer, loader)
    for epoch in range(EPOCHS):
        for x, y in loader:
            mse(model, x * torch.rand_like(x), y).backward()  # each worker draws noise of its own
            optimizer.step()
            optimizer.zero_grad()
            if dies and epoch == 1 and worker.rank == 0 and not Path(dies).exists():
                Path(dies).touch()
                os.kill(os.getpid(), signal.SIGKILL)


if __name__ == "__main__":
    args = {"dies": sys.argv[2]} if len(sys.argv) > 2 else {}
    run = paceline.launch(train, workers=5, runs=sys.argv[1], progress=False, args=args)
    print(f"one run: {run.folder}", flush=True)
