"""Train with the same result in every mode, and count the bytes that this host's link carries in each step.

Run it as a plain command, as a program for torchrun, or with `train` as the target of `paceline run`.
"""

import json
import os
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

STEPS = 12
ROWS = 8
"""The examples of one step."""


def new_model() -> nn.Module:
    torch.manual_seed(0)
    hidden = [layer for _ in range(4) for layer in (nn.Linear(384, 384), nn.Tanh())]
    return nn.Sequential(nn.Linear(4, 384), *hidden, nn.Linear(384, 1))


def link_bytes() -> int:
    """Return what this network namespace has sent and received, apart from loopback."""
    lines = [line.replace(":", " ").split() for line in Path("/proc/self/net/dev").read_text().splitlines()[2:]]
    return sum(int(line[1]) + int(line[9]) for line in lines if line[0] != "lo")


def train(worker: Any = None) -> nn.Module:
    """Every step sees all rows. `PASSES` divides it into so many backward passes."""
    passes = int(os.environ.get("PASSES", "1"))
    model = new_model()
    inputs = torch.randn(ROWS, 4)
    targets = torch.randn(ROWS, 1)
    optimizer: Any = torch.optim.SGD(model.parameters(), lr=0.05)
    trained: Any = model
    if dist.is_initialized():
        inputs, targets = (each.chunk(dist.get_world_size())[dist.get_rank()] for each in (inputs, targets))
        trained = nn.parallel.DistributedDataParallel(model)
    batch_size = len(inputs) // passes // (worker.world if worker else 1)
    loader: Any = DataLoader(TensorDataset(inputs, targets), batch_size)
    if worker is not None:
        trained, optimizer, loader = worker.prepare(model.to(worker.device), optimizer, loader)

    counts = []
    for _ in range(STEPS):
        for x, y in loader:
            device = worker.device if worker else "cpu"
            (nn.functional.mse_loss(trained(x.to(device)), y.to(device)) / passes).backward()
        optimizer.step()
        optimizer.zero_grad()
        counts.append(link_bytes())
    Path(f"link-bytes-{os.getpid()}.json").write_text(json.dumps(counts))
    return model


if __name__ == "__main__":
    if "RANK" in os.environ:
        dist.init_process_group("gloo")
    torch.save(train().state_dict(), f"weights-{os.environ.get('RANK', '0')}.pt")
