"""Checkpoints and progress reports never count the micro-batches of an unfinished step."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader

import paceline
from paceline.errors import Suspended
from paceline.run.launcher.threads import launch_threads
from paceline.train.checks.fetch_order import LATE_FETCH
from paceline.train.checks.local_gradients import KEPT
from paceline.train.checks.script_checks import UNSAVED_GRADIENTS
from paceline.utils.log import notice
from tests.support.models import wait_for
from tests.train.test_entering import die_once

ROWS, MICRO_BATCHES = 24, 3


def train(worker: Any) -> None:
    """Train on noisy rows. Unless `suspend_after` is 0, request the final checkpoint after that many batches."""
    model = nn.Linear(1, 1, bias=False)
    nn.init.ones_(model.weight)
    optimizer, rows = torch.optim.SGD(model.parameters(), 1e-3), torch.arange(float(ROWS)).view(-1, 1)
    batches: Iterator[Tensor]
    if worker.args["data"] == "steps":
        model, optimizer = worker.prepare(model, optimizer)
        batches = (rows[step] for step in worker.steps(ROWS))
    else:
        shard = worker.args["data"] == "dispatched"
        model, optimizer, batches = worker.prepare(model, optimizer, DataLoader(rows), shard=shard)
    seen = worker.keep("seen", {"batches": 0})
    for x in batches:
        loss = model(x + torch.rand(1)).square().mean()
        seen["batches"] += 1
        if worker.job.accumulate > 1:
            with worker.accumulate():
                loss.backward()
                optimizer.step()
                optimizer.zero_grad()
        else:
            loss.backward()
            if seen["batches"] % MICRO_BATCHES == 0:
                optimizer.step()
                optimizer.zero_grad()
        if seen["batches"] == worker.args["suspend_after"]:
            worker._context.client.suspend()
            wait_for(lambda: worker._context.state.checkpointer.is_due)
    assert seen["batches"] == ROWS


@pytest.mark.parametrize("accumulate", [1, MICRO_BATCHES], ids=["by hand", "worker.accumulate"])
@pytest.mark.parametrize("data", ["dispatched", "own", "steps"])
def test_a_run_suspended_within_a_step_resumes_to_the_same_weights(tmp_path: Path, data: str, accumulate: int) -> None:
    settings = {"workers": 1, "accumulate": accumulate, "seed": 0}
    saving, plain = {"runs": tmp_path, "save_every": 1000}, {"data": data, "suspend_after": 0}
    expected = launch_threads(train, name="whole", args=plain, **saving, **settings).weights()["weight"]

    with pytest.raises(Suspended):
        launch_threads(train, name="run", args=plain | {"suspend_after": MICRO_BATCHES + 1}, **saving, **settings)
    resumed = launch_threads(train, resume=tmp_path / "run", args=plain, **settings)
    assert torch.equal(resumed.weights()["weight"], expected)


def sum_rows(worker: Any) -> None:
    """Subtract the mean of each step's rows from the weight."""
    model = nn.Linear(1, 1, bias=False)
    nn.init.zeros_(model.weight)
    optimizer, rows = torch.optim.SGD(model.parameters(), 1.0), torch.arange(float(ROWS)).view(-1, 1)
    batches: Iterator[Tensor]
    if worker.args["data"] == "steps":
        model, optimizer = worker.prepare(model, optimizer)
        batches = (rows[step] for step in worker.steps(ROWS))
    else:
        model, optimizer, batches = worker.prepare(model, optimizer, list(rows))
    for x in batches:
        die_once(worker, f"row {x.item():.0f}")
        with worker.accumulate():
            model(x).sum().backward()
            optimizer.step()
            optimizer.zero_grad()


@pytest.mark.parametrize("data", ["own", "steps"])
def test_a_worker_that_fails_within_a_step_repeats_its_micro_batches(tmp_path: Path, data: str) -> None:
    args = {"data": data, "folder": str(tmp_path), "deaths": [f"row {MICRO_BATCHES + 2}"]}
    settings = {"workers": 1, "accumulate": MICRO_BATCHES, "on_failure": "restart", "progress": False}
    run = paceline.launch(sum_rows, args=args, runs=tmp_path, **settings)
    assert (tmp_path / args["deaths"][0]).exists()
    assert run.weights()["weight"].item() == pytest.approx(-sum(range(ROWS)) / MICRO_BATCHES)


@pytest.mark.parametrize(
    ("draw", "save_every", "warns"),
    [
        ("before forward", 1000, False),
        ("before backward", 1000, True),
        ("before step", 1000, True),
        ("after step", 1000, False),
        ("before backward", 0, False),
    ],
)
def test_a_draw_within_a_step_warns_if_the_run_saves(
    tmp_path: Path, capfd: pytest.CaptureFixture[str], draw: str, save_every: int, warns: bool
) -> None:
    def train(worker: Any) -> None:
        model = nn.Linear(1, 1)
        optimizer, rows = torch.optim.SGD(model.parameters(), 0.1), DataLoader(torch.ones(ROWS, 1))
        model, optimizer, loader = worker.prepare(model, optimizer, rows)
        batches, total = iter(loader), torch.zeros(())
        x = next(batches)
        for _ in worker.steps(4):
            x = next(batches) if draw == "before forward" else x
            loss = model(x).mean()
            x = next(batches) if draw == "before backward" else x
            (loss / 2).backward()
            x = next(batches) if draw == "before step" else x
            optimizer.step()
            optimizer.zero_grad()
            total = total + loss + model(x).mean()  # This graph belongs to no step.
            x = next(batches) if draw == "after step" else x

    notice.cache_clear()
    launch_threads(train, workers=1, runs=tmp_path, save_every=save_every)
    assert (LATE_FETCH[1] in capfd.readouterr().err) == warns


def train_two_optimizers(worker: Any) -> None:
    """Step each layer at its own interval. If `discards`, drop the second layer's gradients before each batch."""
    model = nn.Sequential(nn.Linear(1, 1), nn.Linear(1, 1))
    optimizers = [torch.optim.SGD(layer.parameters(), 0.01) for layer in model]
    rows = torch.linspace(0, 1, ROWS - 2).view(-1, 1)  # Accumulation continues across the end of an epoch.
    if worker.args["data"] == "steps":
        model, *optimizers = worker.prepare(model, *optimizers)
    else:
        model, *optimizers, loader = worker.prepare(model, *optimizers, DataLoader(rows))
    seen = worker.keep("seen", {"batches": 0})
    for _ in worker.epochs(2):
        for x in (rows[step] for step in worker.steps(len(rows))) if worker.args["data"] == "steps" else loader:
            if worker.args["discards"]:
                model[1].zero_grad()
            model(x).square().mean().backward()
            seen["batches"] += 1
            for optimizer, interval in zip(optimizers, worker.args["intervals"], strict=True):
                if seen["batches"] % interval == 0:
                    optimizer.step()
                    optimizer.zero_grad()


@pytest.mark.parametrize("data", ["dispatched", "steps"])
@pytest.mark.parametrize(
    ("intervals", "discards", "save_every", "warned"),
    [
        ([1, 3], False, 1000, [1]),
        ([3, 1], False, 1000, [0]),
        ([2, 3], False, 1000, [0, 1]),
        ([1, 1], False, 1000, []),
        ([3, 3], False, 1000, []),
        ([1, 3], True, 1000, []),
        ([1, 3], False, 0, []),
    ],
)
def test_an_optimizer_that_accumulates_past_a_checkpoint_warns(
    tmp_path: Path, capfd: pytest.CaptureFixture[str], data, intervals, discards, save_every, warned
) -> None:
    notice.cache_clear()
    args = {"data": data, "intervals": intervals, "discards": discards}
    launch_threads(train_two_optimizers, args=args, workers=1, runs=tmp_path, save_every=save_every)
    errors = capfd.readouterr().err
    assert [index for index in range(2) if UNSAVED_GRADIENTS[0].format(index) in errors] == warned


RESETS = {
    "never": lambda layer, step: None,
    "sometimes": lambda layer, step: step % 3 or layer.zero_grad(),
    "to None": lambda layer, step: layer.zero_grad(),
    "in place": lambda layer, step: layer.zero_grad(set_to_none=False),
    "through data": lambda layer, step: [p.grad.data.zero_() for p in layer.parameters() if p.grad is not None],
}


@pytest.mark.parametrize(("workers", "save_every"), [(1, 0), (1, 1000), (2, 0)])
@pytest.mark.parametrize("reset", RESETS)
def test_a_gradient_that_outlives_its_step_warns(
    tmp_path: Path, capfd: pytest.CaptureFixture[str], reset: str, workers: int, save_every: int
) -> None:
    def train(worker: Any) -> None:
        """As in a GAN, each backward pass also adds to the old gradients of the other optimizer."""
        model = nn.Sequential(nn.Linear(1, 1), nn.Linear(1, 1))
        model, *optimizers = worker.prepare(model, *(torch.optim.SGD(layer.parameters(), 0.01) for layer in model))
        for step in worker.steps(4):
            for layer, optimizer in zip(model, optimizers, strict=True):
                RESETS[reset](layer, step)
                model(torch.rand(2, 1)).square().mean().backward()
                optimizer.step()

    notice.cache_clear()
    launch_threads(train, workers=workers, runs=tmp_path, save_every=save_every)
    is_harmful = reset in ("never", "sometimes") and (workers, save_every) != (1, 0)
    assert (KEPT[1] in capfd.readouterr().err) == is_harmful
