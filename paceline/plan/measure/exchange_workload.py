"""A train function that only exchanges constant gradients."""

from __future__ import annotations

import time
from typing import Any

import torch
from torch import nn


def train(worker: Any) -> None:
    """Exchange `tensors` tensors of `numel` elements for at least `seconds` and `steps` (all in `worker.args`)."""
    a = worker.args
    nn.Linear(64, 64)(torch.ones(32, 64)).square().mean().backward()  # count the math libraries' memory
    model = nn.ParameterList(nn.Parameter(torch.zeros(a["numel"])) for _ in range(a["tensors"]))
    model, optimizer = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.0))
    for parameter in model.parameters():
        parameter.grad = torch.ones_like(parameter)
    until_s, steps = time.perf_counter() + a["seconds"], 0
    while steps < a["steps"] or time.perf_counter() < until_s:
        optimizer.step()
        steps += 1
