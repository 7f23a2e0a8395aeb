"""A federated script that uses every global random generator, a buffer and durable state."""

import random
from typing import Any

import numpy as np
import torch
from torch import nn

UNRELIABLE = {"clients": 12, "clients_per_round": 7, "dropout": 0.15, "stragglers": 0.2, "jitter": 0.5, "deadline_s": 8}


def train(worker: Any) -> None:
    model = nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4), nn.Linear(4, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.5)
    model, optimizer, loader = worker.prepare(model, optimizer, [torch.randn(4, 3) + worker.index / 10] * 2)
    worker.keep("optimizer", optimizer)
    if worker.evaluating:
        with worker.evaluate():
            worker.report(accuracy=model(torch.randn(3, 3)).sigmoid().mean())
        return
    for x in loader:
        optimizer.zero_grad()
        (model(x) - random.random() - np.random.rand() - torch.rand(4, 1)).square().mean().backward()
        optimizer.step()


def outcome(run: Any) -> Any:
    """Return the weights and history in a form that compares exactly."""
    weights = {name: value.tolist() for name, value in run.model(1).state_dict().items()}
    return weights, [each["updates"] for each in run.rounds], run.client_metrics, run.summary()["failures"]
