"""Pacing of learning-rate schedulers, and the warning about overlong schedules."""

import functools
import itertools
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader

from paceline.run.launcher.threads import launch_threads
from paceline.utils.log import notice
from tests.support.models import HANGS_S

EPOCHS, BATCHES = 2, 14


def falling(total: int, step: int) -> float:
    return max(0.0, 1 - step / total)


def by_closure(optimizer: Any, steps: int) -> Any:
    return lr_scheduler.LambdaLR(optimizer, lambda step: max(0.0, 1 - step / steps))


def warm(optimizer: Any, steps: int) -> Any:
    first = lr_scheduler.LinearLR(optimizer, total_iters=3)
    return lr_scheduler.SequentialLR(optimizer, [first, lr_scheduler.CosineAnnealingLR(optimizer, steps)], [3])


KINDS: dict[str, Callable[[Any, int], Any]] = {
    "one cycle": lambda optimizer, steps: lr_scheduler.OneCycleLR(optimizer, 0.1, epochs=2, steps_per_epoch=steps // 2),
    "cosine": lr_scheduler.CosineAnnealingLR,
    "function": lambda optimizer, steps: lr_scheduler.LambdaLR(optimizer, functools.partial(falling, steps)),
    "closure": by_closure,
    "sequence": warm,
    "milestones": lambda optimizer, steps: lr_scheduler.MultiStepLR(optimizer, [steps // 2]),
}


def stderr_of(
    place: Path,
    capsys: pytest.CaptureFixture[str],
    make: Any,
    *,
    after: bool = False,
    each: str = "batch",
    **settings: Any,
) -> str:
    notice.cache_clear()

    def train(worker: Any) -> None:
        model = torch.nn.Linear(1, 1)
        plain = torch.optim.SGD(model.parameters(), lr=0.1)
        loader: Any = DataLoader(torch.ones(BATCHES * 2, 1), batch_size=2)  # type: ignore[arg-type]
        scheduler = None if after else make(plain, EPOCHS * len(loader))
        model, optimizer, loader = worker.prepare(model, plain, loader)
        scheduler = scheduler or make(optimizer, EPOCHS * len(loader))
        for _ in range(EPOCHS):
            for x in loader:
                model(x).mean().backward()
                optimizer.step()
                optimizer.zero_grad()
                if each == "batch":
                    scheduler.step()
            if each == "epoch":
                scheduler.step()

    launch_threads(train, workers=2, runs=str(place), **settings)
    return capsys.readouterr().err


def test_an_overlong_schedule_warns_with_accumulation(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """As scripts with gradient accumulation make it: from the number of batches, divided by those of a step."""
    notice.cache_clear()

    def train(worker: Any) -> None:
        model = torch.nn.Linear(1, 1)
        optimizer: Any = torch.optim.SGD(model.parameters(), lr=0.1)
        loader: Any = DataLoader(torch.ones(BATCHES * 2, 1), batch_size=2)  # type: ignore[arg-type]
        scheduler: Any = by_closure(optimizer, EPOCHS * len(loader) // 2)
        model, optimizer, loader, scheduler = worker.prepare(model, optimizer, loader, scheduler)
        for x in loader:
            with worker.accumulate():
                model(x).mean().backward()
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()

    launch_threads(train, workers=2, accumulate=2, runs=str(tmp_path))
    assert "was made for 14 steps, 7 an epoch, of which each worker takes 4" in capsys.readouterr().err


@pytest.mark.parametrize("kind", KINDS)
def test_an_overlong_schedule_warns(tmp_path: Path, capsys: pytest.CaptureFixture[str], kind: str) -> None:
    assert "14 an epoch, of which each worker takes 7" in stderr_of(tmp_path, capsys, KINDS[kind])


def test_correct_schedules_do_not_warn(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    right = itertools.chain(
        (stderr_of(tmp_path, capsys, make, after=True) for make in KINDS.values()),
        [stderr_of(tmp_path, capsys, KINDS["cosine"], each="epoch")],
        [stderr_of(tmp_path, capsys, lambda optimizer, _: lr_scheduler.ExponentialLR(optimizer, 0.9))],
    )
    assert not any("of which each worker takes" in text for text in right)


def test_schedulers_are_found_without_patches(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert "of which each worker takes 7" in stderr_of(tmp_path, capsys, KINDS["cosine"], patch_torch=False)


@pytest.mark.parametrize("every", [1, 4])
def test_schedules_come_to_their_end_however_many_batches_a_worker_takes(every: int, tmp_path: Path) -> None:
    """One of two takes at least 9 of 14 batches; a cycle ends for both with the epoch, and none goes past its end."""
    far = threading.Event()
    places = []

    def train(worker: Any) -> None:
        model = torch.nn.Linear(1, 1)
        loader: Any = DataLoader(torch.ones(BATCHES * 2, 1), batch_size=2)  # type: ignore[arg-type]
        model, optimizer, loader = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1), loader)
        cycle = lr_scheduler.OneCycleLR(optimizer, 0.1, total_steps=len(loader) + 1)
        slowly = lr_scheduler.ExponentialLR(optimizer, 0.9)
        for turn, x in enumerate(loader):
            if turn == 2 and worker.rank == 0:
                assert far.wait(HANGS_S)
            model(x).mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            cycle.step()
            if turn == 8:
                far.set()
        slowly.step()
        places.append((cycle.last_epoch, slowly.last_epoch))

    launch_threads(train, workers=2, when="asp", every=every, runs=str(tmp_path))
    assert places == [(BATCHES // 2, 1)] * 2
