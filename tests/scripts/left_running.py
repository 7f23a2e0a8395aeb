"""A training that dawdles from its tenth step on while the file `slow` exists, so that a test can end it half-way.

Run as a program, it joins like a machine that cannot see the run folder.
"""

import os
import sys
import time
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader

EPOCHS, BATCHES, SLOW_FROM = 10, 30, 10


def train(worker):
    args, place = worker.args, Path(worker.args["place"])
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 8), nn.Dropout(args.get("dropout", 0.2)), nn.Linear(8, 8), nn.Linear(8, 1))
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 7, 0.9)
    data = torch.randn(2 * BATCHES * worker.job.workers, 4)
    if args.get("loader", True):
        loader = DataLoader(data, 2, shuffle=True, num_workers=args.get("num_workers", 0))
        model, optimizer, loader = worker.prepare(model, optimizer, loader, shard=args.get("shard", True))
        epochs = worker.epochs(args.get("epochs", EPOCHS))
    else:
        (model, optimizer), loader, epochs = worker.prepare(model, optimizer), data.split(2), range(EPOCHS)
    for _ in epochs:
        for x in loader:
            if worker.version >= SLOW_FROM and (place / "slow").exists():
                _dawdle(worker, model, place)
            model(x).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            scheduler.step()


def _dawdle(worker, model, place):
    (place / f"slow-{worker.rank}").touch()
    while worker.args.get("hangs") == worker.rank:
        (place / "hung").touch()
        time.sleep(1)
    if worker.args.get("waits"):
        torch.save(dict(model.state_dict()), place / f"held-{worker.rank}.pt")
    time.sleep(0.3)
    while worker.args.get("waits") and (place / "slow").exists():
        time.sleep(0.02)


if __name__ == "__main__":
    from paceline import cli
    from paceline.links import transport
    from paceline.protocol.lifecycle import state_machine

    state_machine.UNWIND_S = 1.0 if "QUICK_UNWIND" in os.environ else state_machine.UNWIND_S
    if not os.environ.get("SAME_HOST"):  # Otherwise machines reach each other only through the server.
        transport.host = lambda: f"far away at {os.getcwd()}"
    cli.main(["join", *sys.argv[1:]])
