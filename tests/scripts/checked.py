"""A small training loop for `paceline check`. `args.traits` adds features and planted faults to it."""

import itertools
import os
import subprocess
from collections import namedtuple
from contextvars import ContextVar
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import save_file
from torch import nn
from torch.nn import functional as F
from torch.utils.data import DataLoader

Example = namedtuple("Example", "x y")


class Decaying(torch.optim.Optimizer):
    """It claims to survive being rebuilt on a server, where it loses the script's `factor`."""

    rebuild_on_servers = True
    factor = 1.0

    def __init__(self, params: Any, lr: float = 0.1) -> None:
        super().__init__(params, {"lr": lr})

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:
        for group in self.param_groups:
            for parameter in group["params"]:
                if parameter.grad is not None:
                    parameter.sub_(parameter.grad, alpha=group["lr"] * self.factor)


def train(worker: Any) -> None:
    traits = set(worker.args["traits"])
    labels = torch.randint(3, (50,)).masked_fill(torch.arange(50) % 3 < ("padding" in traits), -100)
    data = list(map(Example, torch.randn(50, 4), labels))
    middle = [nn.BatchNorm1d(8), nn.Dropout(0.3)] if "batch norm" in traits else []
    if "blocks" in traits:
        middle = [nn.Sequential(*(nn.Sequential(nn.Linear(8, 8), nn.Tanh()) for _ in range(2)))]
    model = nn.Sequential(nn.Linear(4, 8), *middle, nn.Tanh(), nn.Linear(8, 3))
    kind = Decaying if "rebuilt" in traits else torch.optim.AdamW if "adam" in traits else torch.optim.SGD
    optimizer = kind(model.parameters(), lr=0.1)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    loader = DataLoader(data, batch_size=7)
    model, optimizer, loader, scheduler = worker.prepare(model, optimizer, loader, scheduler)
    if "saves" in traits:  # After a step, the check would end the script before it starts a process.
        subprocess.run(["rm", "-f", "old.json"], check=True, timeout=60)
    scales = ContextVar("scales")  # No checkpoint looks into it.
    scales.set(1 / count for count in itertools.count(1))
    for epoch in range(5):
        Decaying.factor = 0.5**epoch
        for batch in loader:
            with worker.accumulate():
                x = batch.x + torch.randn_like(batch.x) if "noise" in traits else batch.x
                if "unseeded" in traits:
                    x = x + torch.tensor(list(os.urandom(4))) / 255
                if "weighted" in traits:
                    worker.weight((batch.y != -100).sum())
                loss = F.cross_entropy(model(x), batch.y, reduction="sum" if "sum" in traits else "mean")
                (loss * next(scales.get()) if "generator" in traits else loss).backward()
                if "clip" in traits:
                    nn.utils.clip_grad_norm_(model.parameters(), 0.1)
                if "normalize" in traits and epoch:
                    model[-1].bias.grad /= model[-1].bias.grad.norm()
                optimizer.step()
                optimizer.zero_grad()
                scheduler.step()
        if "saves" in traits:
            torch.save(model.state_dict(), "model.pt")
            save_file(model.state_dict(), "model.safetensors")
            Path("notes.txt").unlink(missing_ok=True)
            with open("log.csv", "a") as log:
                print("epoch", file=log)
        if "raises" in traits:
            raise ValueError("no validation set")
