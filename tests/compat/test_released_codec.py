"""A codec written from the CONTRIBUTING.md of release 79ad4ec still trains. Keep its imports as they were then."""

import copy
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar

import pytest
import torch
from paceline.codecs.blocks import add
from paceline.engines.threads import launch_threads
from torch import Tensor, nn

from paceline.codecs.core import REGISTRY, Codec, Form, register

STEPS, LR = 30, 0.5


@dataclass(frozen=True)
class FixedPoint(Codec):
    """Round each element to a multiple of `unit`, stored in one byte."""

    unit: float = 1.0
    kind: ClassVar[str] = "fixed_point"

    def nbytes(self, form: Form) -> int:
        return form.numel

    def encode(
        self, values: Tensor, error: Tensor | None, left: Tensor, form: Form, own: Any
    ) -> tuple[list[Tensor], Any]:
        levels = (add(values, error, left) / self.unit).round().clamp(-127, 127)
        left -= levels * self.unit
        return [levels.to(torch.int8)], None

    def decode(self, payload: Tensor, form: Form) -> Tensor:
        return payload.view(torch.int8).float() * self.unit


@pytest.fixture(autouse=True)
def _registered() -> Iterator[None]:
    register(FixedPoint)
    yield
    del REGISTRY[FixedPoint.kind]


def test_a_custom_codec_matches_sgd_with_error_feedback(tmp_path: Path) -> None:
    targets = torch.randn(2, 4, 8, generator=torch.Generator().manual_seed(0))
    initial = nn.ParameterDict({"weight": torch.zeros(4, 8)})

    def train(worker: Any) -> None:
        model = copy.deepcopy(initial)
        model, optimizer = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=LR))
        for _ in range(STEPS):
            ((model["weight"] - targets[worker.rank]).square().sum() / 2).backward()
            optimizer.step()
            optimizer.zero_grad()

    trained = launch_threads(train, workers=2, codec="fixed_point:0.125", runs=str(tmp_path)).weights()["weight"]

    expected, residuals = torch.zeros(4, 8), torch.zeros(2, 4, 8)
    for _ in range(STEPS):
        residuals += expected - targets
        sent = (residuals * 8).round() / 8
        residuals -= sent
        expected -= LR * sent.mean(0)
    assert torch.equal(trained, expected)
    assert (trained - targets.mean(0)).abs().max() < 0.125
