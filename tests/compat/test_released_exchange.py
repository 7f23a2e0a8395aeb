"""A custom exchange written for release 79ad4ec still trains: that release's `exchange/shared.py`, unchanged."""

import functools
import shutil
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import paceline.exchange
from paceline.runtime.launch.threads import launch_threads
from tests.exchange import test_conformance as conformance
from tests.support.models import difference


@pytest.fixture(autouse=True)
def custom_exchange(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Register it as that release documents: a class in `via.KINDS`, and the module `paceline/exchange/KIND.py`."""
    from paceline.via import KINDS, Shared

    @dataclass(frozen=True)
    class Custom(Shared):
        kind = "custom"

    folder = tmp_path_factory.mktemp("exchange")
    shutil.copy(Path(__file__).with_name("released_exchange.py.txt"), folder / "custom.py")
    monkeypatch.setitem(KINDS, "custom", Custom)
    monkeypatch.setattr(paceline.exchange, "__path__", [*paceline.exchange.__path__, str(folder)])
    yield
    del sys.modules["paceline.exchange.custom"]  # fails if the run did not use it


def test_one_worker_equals_the_plain_loop(tmp_path: Path) -> None:
    conformance.test_one_worker_is_the_plain_loop(tmp_path, "custom", "adam")


def test_several_workers_use_every_example_once(tmp_path: Path) -> None:
    conformance.test_every_example_is_used_once_though_the_workers_share_unevenly(tmp_path, "custom")


def fit(worker: Any, epochs: int) -> dict[str, torch.Tensor]:
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 8).requires_grad_(False), nn.BatchNorm1d(8), nn.Linear(8, 1)).double()
    optimizer = torch.optim.SGD([p for p in model.parameters() if p.requires_grad], lr=0.05)
    loader = DataLoader(TensorDataset(torch.randn(32, 4).double()), batch_size=8)
    if worker is not None:
        model, optimizer, loader = worker.prepare(model, optimizer, loader)
    for _ in range(epochs):
        for (x,) in loader:
            model(x).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
    return {name: parameter.detach() for name, parameter in model.named_parameters()}


def test_a_model_with_buffers_and_frozen_weights_resumes(tmp_path: Path) -> None:
    """Hogwild checkpoints are asynchronous: momentum and buffers can be a step off, so only plain SGD is exact."""
    run = launch_threads(functools.partial(fit, epochs=2), workers=1, via="custom", save_every=3, runs=str(tmp_path))
    resumed = launch_threads(functools.partial(fit, epochs=4), run.job, resume=run.folder)
    weights, expected = resumed.weights(), fit(None, epochs=4)
    assert difference({name: weights[name] for name in expected}, expected) <= 1e-12
    assert weights["1.num_batches_tracked"] in (16, 17)
