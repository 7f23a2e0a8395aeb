"""The workload of `benchmarks.predictions`: a perceptron on one batch."""

import itertools
import time
from typing import Any

import torch
from torch import nn

MODELS = {"small": (64, 128, 2), "10 M": (1024, 1968, 3)}
"""Inputs, width and layers: 26 thousand and 10 million parameters."""
BATCH = 32
STEPS = 12


def build(name: str) -> tuple[nn.Module, tuple[torch.Tensor, torch.Tensor]]:
    """A model and its batch: inputs and classes."""
    inputs, width, layers = MODELS[name]
    torch.manual_seed(0)
    widths = [inputs, *[width] * layers]
    hidden = [part for a, b in itertools.pairwise(widths) for part in (nn.Linear(a, b), nn.ReLU())]
    batch = torch.randn(BATCH, inputs), torch.zeros(BATCH, dtype=torch.long)
    return nn.Sequential(*hidden, nn.Linear(width, 10)), batch


def small() -> tuple[nn.Module, tuple[torch.Tensor, torch.Tensor], Any]:
    """Return the model for `paceline bench --script`."""
    return *build("small"), nn.functional.cross_entropy


def large() -> tuple[nn.Module, tuple[torch.Tensor, torch.Tensor], Any]:
    """Return the model for `paceline bench --script`."""
    return *build("10 M"), nn.functional.cross_entropy


def train(worker: Any) -> None:
    """Train for `args["seconds"]`, and for at least `STEPS` steps."""
    model, (x, y) = build(worker.args["model"])
    model, optimizer = worker.prepare(model, torch.optim.AdamW(model.parameters(), lr=1e-4))
    until_s, steps = time.perf_counter() + worker.args["seconds"], 0
    while steps < STEPS or time.perf_counter() < until_s:
        nn.functional.cross_entropy(model(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()
        steps += 1
