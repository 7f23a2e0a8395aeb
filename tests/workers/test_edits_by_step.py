"""An edit at a given step count is applied as often as in one process, even if workers step unevenly."""

import itertools
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from paceline.run.launcher.threads import launch_threads
from paceline.utils.log import notice

EPOCHS = 4
DATA = TensorDataset(torch.ones(43, 1, dtype=torch.float64))

WHEN: dict[str, Callable[[int, int], bool]] = {
    "over all epochs": lambda total, _: total % 10 == 0,
    "where an epoch ends for some": lambda total, _: total % 6 == 0,
    "within an epoch": lambda _, batch: batch % 4 == 0,
    "at each step": lambda *_: True,
    "never": lambda *_: False,
}


def loop(model: nn.Module, optimizer: torch.optim.Optimizer, loader: Any, when: Callable[[int, int], bool]) -> None:
    """Halve the weight at some steps, and after each epoch."""
    total = itertools.count(1)
    for _ in range(EPOCHS):
        for batch, (x,) in enumerate(loader):
            model(x).mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            if when(next(total), batch):
                model.weight.data *= 0.5
        model.weight.data *= 0.5


def prepared(batch: int) -> tuple[nn.Module, torch.optim.Optimizer, Any]:
    model = nn.Linear(1, 1, bias=False, dtype=torch.float64)
    model.weight.data.fill_(1.0)
    return model, torch.optim.SGD(model.parameters(), lr=0.0), DataLoader(DATA, batch_size=batch)


@pytest.mark.parametrize("via", ["servers", "allreduce"])
@pytest.mark.parametrize("when", WHEN)
def test_an_edit_at_a_step_count_is_not_repeated(when: str, via: str, tmp_path: Path) -> None:
    """Of 11 batches, one worker has 6 and the other 5 in each epoch."""
    run = launch_threads(
        lambda worker: loop(*worker.prepare(*prepared(4)), WHEN[when]), workers=2, via=via, runs=str(tmp_path)
    )
    model, optimizer, loader = prepared(8)
    loop(model, optimizer, loader, WHEN[when])
    assert run.weights()["weight"].log2().item() == model.weight.log2().item()


@pytest.mark.parametrize("via", ["servers", "allreduce"])
@pytest.mark.parametrize("is_own_counter", [True, False])
def test_only_an_edit_that_comes_late_on_a_worker_warns(is_own_counter, via, tmp_path, capfd):
    def train(worker):
        model, optimizer, loader = worker.prepare(*prepared(4))
        total = itertools.count(1)
        for _ in range(EPOCHS):
            for (x,) in loader:
                model(x).mean().backward()
                optimizer.step()
                optimizer.zero_grad()
                if (next(total) if is_own_counter else worker.version) % 2 == 0:
                    model.weight.data *= 0.5

    notice.cache_clear()
    run = launch_threads(train, workers=2, via=via, runs=str(tmp_path))
    said = capfd.readouterr().err + (run.folder / "events" / "server-0.jsonl").read_text()
    assert ("too early for some" in said) == is_own_counter
