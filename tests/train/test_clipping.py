"""Clipping in two calls, over several optimizers and over untrained parameters equals one process."""

from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from paceline.errors import ModelError
from paceline.run.launcher.threads import launch_threads
from tests.support.models import difference, mse, regression, small_model, values

LIMIT = 0.05


def build(kind: str) -> tuple[Any, ...]:
    model: Any = small_model()
    matrices, biases = ([p for p in model.parameters() if p.ndim == ndim] for ndim in (2, 1))
    if kind == "muon":
        return model, torch.optim.Muon(matrices, lr=0.02), torch.optim.AdamW(biases, lr=0.01)
    groups = {"one": [model.parameters()], "two": [matrices, biases], "head": [model[2].parameters()]}[kind]
    return model, *(torch.optim.SGD(group, lr=0.5, momentum=0.5) for group in groups)


def loader(batch: int) -> DataLoader[Any]:
    """With batches of 4, one of two workers has none in the last round."""
    return DataLoader(TensorDataset(*regression(17)), batch_size=batch)


def clip_and_step(style: int, model: nn.Module, optimizers: list[Any]) -> torch.Tensor:
    norm = nn.utils.get_total_norm([p.grad for p in model.parameters()])
    if style == 0:
        norm = nn.utils.clip_grad_norm_(model.parameters(), LIMIT)
    elif style == 1:
        nn.utils.clip_grads_with_norm_(model.parameters(), LIMIT, norm)
    for optimizer in optimizers if style == 2 else ():
        nn.utils.clip_grads_with_norm_(optimizer.param_groups[0]["params"], LIMIT, norm)
    for optimizer in optimizers:
        if style == 3:
            nn.utils.clip_grads_with_norm_(optimizer.param_groups[0]["params"], LIMIT, norm)
        optimizer.step()
    model.zero_grad()
    return norm


def loop(batches: Any, model: nn.Module, *optimizers: Any) -> list[float]:
    norms = []
    for style in range(4):
        for x, y in batches:
            mse(model, x, y).backward()
            norms.append(float(clip_and_step(style, model, list(optimizers))))
    return norms


@pytest.mark.parametrize("kind", ["one", "two", "muon", "head"])
@pytest.mark.parametrize("settings", [{"servers": 2}, {"via": "allreduce"}, {"every": 2}], ids=str)
def test_weights_and_norms_equal_one_process(kind: str, settings: dict[str, Any], tmp_path: Path) -> None:
    model, *optimizers = build(kind)
    expected, norms = loop(loader(8), model, *optimizers), {}
    is_local = "every" in settings  # then workers equal one process only if both see all of the data

    def train(worker: Any) -> None:
        norms[worker.rank] = loop(*worker.prepare(loader(8 if is_local else 4), *build(kind), shard=not is_local))

    run = launch_threads(train, workers=2, runs=str(tmp_path), **settings)
    assert min(expected) > LIMIT
    assert difference(run.weights(), values(model)) <= 1e-10
    assert norms[0] == pytest.approx(expected, rel=1e-10)


@pytest.mark.parametrize("via", ["servers", "allreduce"])
def test_one_norm_over_accumulated_gradients(via: str, tmp_path: Path) -> None:
    x, y = regression(16)
    model, *optimizers = build("two")
    for _ in range(3):
        mse(model, x, y).backward()
        clip_and_step(0, model, optimizers)

    def train(worker: Any) -> None:
        model, *optimizers = worker.prepare(*build("two"))
        for rows in 3 * ([slice(0, 2), slice(2, 7)], [slice(7, 13), slice(13, 16)])[worker.rank]:
            with worker.accumulate():
                worker.weight(len(x[rows]))
                mse(model, x[rows], y[rows]).backward()
                clip_and_step(0, model, optimizers)

    run = launch_threads(train, workers=2, via=via, accumulate=2, runs=str(tmp_path))
    assert difference(run.weights(), values(model)) <= 1e-12


def test_untrained_gradients_that_are_never_reset(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    def steps(rows: slice, model: nn.Module, optimizer: Any) -> dict[str, torch.Tensor]:
        for _ in range(4):
            optimizer.zero_grad()
            mse(model, *(data[rows] for data in regression(8))).backward()
            nn.utils.clip_grad_norm_(model.parameters(), LIMIT)
            optimizer.step()
        return values(model)

    expected = steps(slice(8), *build("head"))
    run = launch_threads(lambda w: steps(slice(w.rank, 8, 2), *w.prepare(*build("head"))), runs=str(tmp_path))
    assert difference(run.weights(), expected) <= 1e-12
    assert "model.zero_grad()" in capfd.readouterr().err


def test_norms_that_cannot_be_measured_on_the_average_raise(tmp_path: Path) -> None:
    def train(worker: Any) -> None:
        model, first, _ = worker.prepare(*build("two"))
        mse(model, *regression(8)).backward()
        l1 = nn.utils.get_total_norm([p.grad for p in model.parameters()], 1)
        with pytest.raises(ModelError, match="L2 norm is"):
            nn.utils.clip_grads_with_norm_(model.parameters(), LIMIT, l1)
        nn.utils.clip_grad_norm_(first.param_groups[0]["params"], LIMIT)
        nn.utils.clip_grad_norm_(model.parameters(), LIMIT)

    with pytest.raises(ModelError, match="two norms"):
        launch_threads(train, workers=2, runs=str(tmp_path))
