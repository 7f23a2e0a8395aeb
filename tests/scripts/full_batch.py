"""Gradient descent in which each step sees all the data, so every synchronous backend has the result of one process."""

import os
import time
from pathlib import Path
from typing import Any

import torch
from torch.utils.data import DataLoader, TensorDataset

EXAMPLES, STEPS = 8, 6


def train(worker: Any = None) -> torch.nn.Module:
    """With a file named `hold` in the working folder, create `held` halfway, and wait until `hold` is gone."""
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(4, 64), torch.nn.Tanh(), torch.nn.Linear(64, 1))
    data = TensorDataset(torch.randn(EXAMPLES, 4), torch.randn(EXAMPLES, 1))
    optimizer: Any = torch.optim.SGD(model.parameters(), lr=0.05)
    loader: Any = DataLoader(data, batch_size=EXAMPLES // (worker.world if worker else 1))
    if worker is not None:
        model, optimizer, loader = worker.prepare(model, optimizer, loader)
    for step in range(STEPS):
        while step == STEPS // 2 and os.path.exists("hold"):
            Path("held").touch()
            time.sleep(0.05)
        for x, y in loader:
            torch.nn.functional.mse_loss(model(x), y).backward()
            optimizer.step()
            optimizer.zero_grad()
    return model


def train_at_site(worker: Any) -> None:
    """One step in a federation."""
    model = torch.nn.Linear(4, 1)
    loader = DataLoader(TensorDataset(torch.randn(EXAMPLES, 4)), batch_size=EXAMPLES)
    model, optimizer, loader = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.05), loader)
    for (x,) in () if worker.evaluating else loader:
        model(x).square().mean().backward()
        optimizer.step()
