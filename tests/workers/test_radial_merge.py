"""`merge = "radial"` averages the directions and norms of updates separately for each tensor."""

from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

from paceline import job as jobs
from paceline.errors import JobError
from paceline.run.launcher.threads import launch_threads
from tests.support.models import difference

WEIGHTS = (1, 2, 5)
"""Examples behind each worker's gradient."""


class Model(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.large = nn.Parameter(torch.zeros(70, 20, dtype=torch.float64))
        self.small = nn.Parameter(torch.zeros(3, dtype=torch.float64))
        self.still = nn.Parameter(torch.zeros(3, dtype=torch.float64))
        self.embedding = nn.Parameter(torch.zeros(5, dtype=torch.float64))


def gradients(rank: int) -> dict[str, torch.Tensor]:
    generator = torch.Generator().manual_seed(rank)
    found = {
        name: (1 + rank) * torch.randn(p.shape, generator=generator, dtype=torch.float64)
        for name, p in Model().named_parameters()
    }
    return {**found, "still": torch.zeros(3, dtype=torch.float64)}


def train(worker: Any) -> None:
    model = Model()
    model, optimizer = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=1.0))
    for name, parameter in model.named_parameters():
        parameter.grad = gradients(worker.rank)[name]
    worker.weight(WEIGHTS[worker.rank])
    optimizer.step()


def merged(given: list[torch.Tensor], is_radial: bool) -> torch.Tensor:
    """By its definition."""
    shares = [weight / sum(WEIGHTS[: len(given)]) for weight in WEIGHTS]
    if not is_radial or not any(v.any() for v in given):
        return sum((c * v for c, v in zip(shares, given, strict=False)), torch.zeros(()))
    mean = sum((c * v / v.norm() for c, v in zip(shares, given, strict=False)), torch.zeros(()))
    return sum(c * float(v.norm()) for c, v in zip(shares, given, strict=False)) * mean / mean.norm()


@pytest.mark.parametrize("workers", [1, 3])
@pytest.mark.parametrize("where", [{"servers": 1}, {"servers": 3, "piece_bytes": 64}], ids=str)
def test_directions_and_lengths_are_averaged_apart(tmp_path: Path, workers: int, where: dict[str, int]) -> None:
    run = launch_threads(train, workers=workers, merge="radial", runs=str(tmp_path), **where)
    given = [gradients(rank) for rank in range(workers)]
    expected = {name: -merged([g[name] for g in given], name != "embedding") for name in given[0]}
    assert difference(run.weights(), expected) <= 1e-12


def test_radial_merge_requires_servers() -> None:
    with pytest.raises(JobError, match=r'merge = "radial" does not support .*via = "allreduce"'):
        jobs.job(merge="radial", via="allreduce")
