"""Every way to clip a split model, with optimizers whose parameters lie on different stages."""

import math
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.nn import utils
from torch.utils.data import DataLoader

import paceline
from paceline.errors import ModelError
from tests.split.worker import scripts


def fit(worker: Any = None) -> tuple[Any, list[float]]:
    model = scripts.Net()
    listed, last = list(model.parameters()), set(model.blocks[1].parameters())
    optimizers = [torch.optim.SGD([p for p in listed if (p in last) == is_last], 0.1) for is_last in (True, False)]
    loader = DataLoader(scripts.dataset(), 4 // (worker.data_world if worker else 1))
    if worker:
        model, *optimizers, loader = worker.prepare(model, *optimizers, loader)
    clips = [
        lambda: utils.clip_grad_norm_(listed, 0.1),
        lambda: utils.clip_grad_norm_([p for p in model.parameters() if p.grad is not None], 0.1, math.inf),
        lambda: utils.clip_grad_norm_(model.blocks[0].parameters(), 0.1, 1, error_if_nonfinite=True),
        lambda: utils.clip_grad_value_(model.parameters(), 0.01),
        None,  # this batch is added to the next
        lambda: utils.clip_grads_with_norm_(listed, 0.1, utils.clip_grad_norm_(listed, math.inf)),
        lambda: (worker or utils).clip_grad_norm_(model.parameters(), 0.1),
        lambda: (worker or utils).clip_grad_value_(listed, 0.01),
        lambda: (worker or utils).clip_grad_norm_(model.blocks[1].parameters(), 0.1),
    ]
    norms = []
    for (x, _), clip in zip(loader, clips, strict=True):
        scripts.loss_of(model, (x, x.flip(1))).backward()
        if clip is not None:
            norms.append(float(clip() or 0))
            for optimizer in optimizers:
                optimizer.step()
            model.zero_grad()
    return model, norms


def train(worker: paceline.Worker) -> None:
    scripts.record(worker, norms=fit(worker)[1])


def test_clipping_equals_one_process(tmp_path: Path) -> None:
    run = scripts.launch(train, tmp_path, "fsdp=2,pipeline=2")
    model, norms = fit()
    assert [rank["norms"] for rank in scripts.records(tmp_path)] == [pytest.approx(norms, rel=1e-10)] * 4
    scripts.assert_weights(run.weights(), model)


def clip_by_total_norm(model: Any, optimizer: Any, _scheduler: Any) -> Any:
    scripts.loss_of(model, scripts.dataset()[:4]).backward()
    norm = utils.get_total_norm([p.grad for p in model.parameters() if p.grad is not None])
    utils.clip_grads_with_norm_(model.parameters(), 1e-6, norm)  # near Adam's epsilon, the factor changes the step
    optimizer.step()
    return model


def train_with_total_norm(worker: paceline.Worker) -> None:
    clip_by_total_norm(*worker.prepare(*scripts.build()))


@pytest.mark.parametrize("split", ["fsdp=2", "pipeline=2", "tensor=2"])
def test_get_total_norm_covers_all_ranks(split: str, tmp_path: Path) -> None:
    run = scripts.launch(train_with_total_norm, tmp_path, split)
    scripts.assert_weights(run.weights(), clip_by_total_norm(*scripts.build()))


def train_with_unequal_norms(worker: paceline.Worker) -> None:
    model, *_ = worker.prepare(*scripts.build())
    scripts.loss_of(model, scripts.dataset()[:4]).backward()
    norm = sum(p.grad.square().sum() for p in model.parameters() if p.grad is not None).sqrt()
    utils.clip_grads_with_norm_(model.parameters(), 1.0, norm + worker.process_rank)


def test_clipping_by_unequal_norms_raises(tmp_path: Path) -> None:
    with pytest.raises(ModelError, match="another total_norm on each rank"):
        scripts.launch(train_with_unequal_norms, tmp_path, "pipeline=2")
