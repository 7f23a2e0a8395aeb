"""Mixed precision and recomputation on split workers, against one process with autocast and a GradScaler."""

import functools
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader

import paceline
from paceline import cli
from paceline.errors import ModelError
from paceline.job import load
from paceline.model.passes.precision import DTYPES
from tests.support.models import difference

TINY = 2.0**-20
"""A loss of this size has gradients that float16 rounds to zero."""

BAD_STEP = 2
TENSOR = {"tensor": 2, "tensor_plan": {"blocks.*.up": "colwise", "blocks.*.down": "rowwise"}}


class Block(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.norm, self.up, self.down = nn.LayerNorm(8), nn.Linear(8, 16), nn.Linear(16, 8)
        self.overflows = False

    def forward(self, x: Tensor) -> Tensor:
        hidden = self.up(self.norm(x))
        if self.overflows and hidden.requires_grad:
            hidden.register_hook(lambda gradient: gradient * torch.inf)
        return x + self.down(hidden.tanh())


class Network(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.embedding, self.blocks, self.head = nn.Embedding(9, 8), nn.Sequential(Block(), Block()), nn.Linear(8, 9)
        self.bfloat16()

    def forward(self, ids: Tensor) -> Tensor:
        return self.head(self.blocks(self.embedding(ids)))


def train(worker: Any, precision: str, form: str) -> Network:
    """With fp16, one step overflows in the first block, which a later pipeline stage cannot see."""
    by_hand = form == "by hand"
    model = Network().float() if by_hand else Network()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5 / TINY, momentum=0.5)
    loader = DataLoader(torch.randint(9, (38, 5)), 8 // (worker.job.parallel.fsdp * worker.world if worker else 1))
    if worker is not None:
        model, optimizer, loader = worker.prepare(model, optimizer, loader)
    scaler = torch.amp.GradScaler("cpu", enabled=by_hand and precision == "fp16")

    def loss_of(ids: Tensor) -> Tensor:
        with torch.autocast("cpu", DTYPES[precision], enabled=by_hand):
            return nn.functional.cross_entropy(model(ids).flatten(0, 1), ids.flatten()) * TINY

    for step, ids in enumerate(loader):
        model.blocks[0].overflows = precision == "fp16" and step == BAD_STEP
        if form == "1f1b":
            assert 0 < worker.backward(loss_of, ids) < 5 * TINY
        else:
            scaler.scale(loss_of(ids)).backward()
        scaler.unscale_(optimizer)
        if step != BAD_STEP:  # clipping would spread the overflow to all ranks
            nn.utils.clip_grad_norm_(model.parameters(), TINY)
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
    if precision == "fp16":
        assert (scaler.get_scale() if by_hand else worker._stepper.scaler.scale) == 2**15
    return model


@pytest.mark.parametrize(
    ("precision", "form", "settings"),
    [
        ("bf16", "plain", {"fsdp": 2}),
        ("fp16", "plain", {"fsdp": 2, "recompute": True, "workers": 2}),
        ("fp16", "1f1b", {"pipeline": 2, "fsdp": 2, "recompute": 2}),
        ("fp16", "1f1b", {}),
        ("fp16", "plain", {"parallel": TENSOR, "recompute": 2}),
        ("fp16", "by hand", {"parallel": TENSOR | {"pipeline": 2}}),
    ],
)
def test_equals_one_process(precision: str, form: str, settings: dict[str, Any], tmp_path: Path) -> None:
    settings = {"workers": 1, "precision": "fp32" if form == "by hand" else precision} | settings
    found = paceline.launch(
        functools.partial(train, precision=precision, form=form), runs=tmp_path, **settings
    ).weights()
    expected = train(None, precision, "by hand").state_dict()
    assert {tensor.dtype for tensor in found.values()} == {torch.float32}
    assert difference(expected, Network().float().state_dict()) > 0.2
    assert difference(found, expected) < 2 * torch.finfo(DTYPES[precision]).eps


def test_a_planned_job_trains(tmp_path: Path) -> None:
    words = "plan 2,8,2,5,9 --on v100 --devices 2 --pipeline 2 --batch 8 --micro-batch 2 --recompute full --out"
    assert cli.run([*words.split(), str(tmp_path / "job.toml")]) == 0
    script = functools.partial(train, precision="fp16", form="plain")
    found = paceline.launch(script, load(tmp_path / "job.toml"), runs=tmp_path).weights()
    assert difference(found, train(None, "fp16", "by hand").state_dict()) < 2e-3


def test_a_grad_scaler_needs_the_patches(tmp_path: Path) -> None:
    script = functools.partial(train, precision="fp16", form="by hand")
    with pytest.raises(ModelError, match="GradScaler with a split model"):
        paceline.launch(script, workers=1, pipeline=2, patch_torch=False, runs=tmp_path)
