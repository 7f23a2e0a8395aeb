"""A script whose result depends only on the job, for runs behind firewalls."""

from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset


def train(worker: Any) -> None:
    """While the file `hold` exists, it begins further epochs. It marks each step with a file that names the rank."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(8, 300), nn.Tanh(), nn.Linear(300, 300), nn.Tanh(), nn.Linear(300, 1))
    x = torch.randn(48, 8)
    data = DataLoader(TensorDataset(x, x.sum(1, keepdim=True)), batch_size=4)
    model, optimizer, data = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.5), data)
    while True:
        for inputs, targets in data:
            nn.functional.mse_loss(model(inputs), targets).backward()
            optimizer.step()
            optimizer.zero_grad()
            Path(f"stepped-{worker.rank}").touch()
        if not Path("hold").exists():
            return
