"""The workload of `tests.support.kills`, whose RNG, schedule and momentum must survive a resume."""

import os
import time
from typing import Any

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

EPOCHS, EXAMPLES, BATCH = 4, 80, 4
LIMIT_S = 120.0


def train(worker: Any) -> None:
    """Train slowly until the file `args["killed"]` exists, and do not finish before then."""
    generator = torch.Generator().manual_seed(3)
    data = TensorDataset(torch.randn(EXAMPLES, 6, generator=generator), torch.randn(EXAMPLES, 1, generator=generator))
    model = nn.Sequential(nn.Linear(6, 16), nn.Tanh(), nn.Dropout(0.2), nn.Linear(16, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)
    loader = DataLoader(data, batch_size=BATCH, shuffle=True)
    model, optimizer, schedule, loader = worker.prepare(model, optimizer, schedule, loader)
    for epoch in range(EPOCHS):
        for x, y in loader:
            wait(worker.args["killed"], LIMIT_S if epoch == EPOCHS - 1 else 0.02)
            loss = (model(x) - y).square().mean()
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            schedule.step()
            worker.log(loss=loss)


def wait(path: str, most_s: float) -> None:
    """Wait until the file exists, for at most `most_s` seconds."""
    until_s = time.monotonic() + most_s
    while not os.path.exists(path) and time.monotonic() < until_s:
        time.sleep(0.002)
