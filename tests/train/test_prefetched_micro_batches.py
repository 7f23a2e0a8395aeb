"""Loops that draw all micro-batches of a step before they compute any."""

import itertools
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader, TensorDataset

from paceline.run.launcher.threads import launch_threads
from tests.support.models import difference, mse, regression, small_model, values


@pytest.mark.parametrize(("examples", "via"), [(29, "servers"), (25, "servers"), (25, "allreduce"), (7, "servers")])
def test_short_last_window_equals_one_process(examples: int, via: str, tmp_path: Path) -> None:
    def train(worker: Any) -> torch.nn.Module:
        model = small_model()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        loader = DataLoader(TensorDataset(*regression(examples)), batch_size=2 if worker else 4)
        if worker:
            model, optimizer, loader = worker.prepare(model, optimizer, loader)
        for _ in range(3):
            batches = iter(loader)
            while window := list(itertools.islice(batches, 3)):
                size = sum(len(x) for x, _ in window)
                for x, y in window:
                    (mse(model, x, y) * len(x) / size).backward()
                optimizer.step()
                optimizer.zero_grad()
        return model

    run = launch_threads(train, workers=2, via=via, runs=str(tmp_path))
    assert run.metrics["examples"] == 3 * examples
    assert difference(run.weights(), values(train(None))) < 1e-12
