"""Loops that count steps resume at the saved step, or raise an error that names `worker.steps`."""

import functools
import itertools
import os
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

import paceline
from paceline.errors import ResumeError
from paceline.run.launcher.threads import launch_threads
from tests.support.models import difference, wait_for
from tests.train.test_resume import numbers

STEPS = 20


def forever(loader: Any) -> Iterator[Any]:
    while True:
        yield from loader


def fit(kind: str, folder: Path, worker: Any) -> None:
    model: Any = nn.Linear(1, 1)
    optimizer: Any = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.5)
    if kind == "no loader":
        model, optimizer = worker.prepare(model, optimizer)
        loader: Any = (torch.randn(1) for _ in itertools.count())
    else:
        examples: Any = torch.arange(4.0)[:, None]
        model, optimizer, loader = worker.prepare(model, optimizer, DataLoader(examples, shuffle=True))

    def update(x: torch.Tensor, step: int) -> None:
        (model(x).square().sum() / (1 + step)).backward()
        optimizer.step()
        optimizer.zero_grad()
        if worker.version == 13:
            wait_for(lambda: worker._context.state.checkpointer.is_due)

    batches = iter(loader) if kind in ("while", "steps", "range") else forever(loader)
    if kind == "while":
        step = 0
        while step < STEPS:
            if (x := next(batches, None)) is None:
                batches = iter(loader)
                x = next(batches)
            update(x, step)
            step += 1
    elif kind == "two loops":
        for step in itertools.chain(worker.steps(6), worker.steps(6, STEPS)):
            update(next(batches), step)
    elif kind == "ahead":
        x = next(batches)
        for step in worker.steps(STEPS):
            update(x, step)
            x = next(batches)
    else:
        for step in range(STEPS) if kind == "range" else worker.steps(STEPS):
            try:
                x = next(batches)
            except StopIteration:
                batches = iter(loader)
                x = next(batches)
            update(x, step)
    wait_for(lambda: numbers(folder))


@pytest.mark.parametrize("kind", ["while", "steps", "range", "no loader", "two loops", "ahead"])
def test_resume_in_a_later_epoch(kind: str, tmp_path: Path) -> None:
    folder = tmp_path / "run"
    script = functools.partial(fit, kind, folder)
    run = launch_threads(script, workers=1, save_every=13, runs=tmp_path, name="run")
    expected = {name: value.clone() for name, value in run.weights().items()}
    if kind == "range":
        with pytest.raises(ResumeError, match=r"for step in worker\.steps"):
            launch_threads(script, run.job, resume=folder)
        script = functools.partial(fit, "steps", folder)
    assert difference(launch_threads(script, run.job, resume=folder).weights(), expected) == 0


def dies_once(worker: Any) -> None:
    model: Any = nn.Linear(1, 1)
    optimizer: Any = torch.optim.SGD(model.parameters(), lr=1.0)
    examples: Any = torch.ones(4, 1)
    model, optimizer, *loader = worker.prepare(model, optimizer, *[DataLoader(examples)] * worker.args["loaders"])
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
    batches, log = forever(loader[0] if loader else examples), Path(worker.args["log"])
    for step in worker.steps(STEPS):
        model(next(batches)).sum().backward()
        if step == 10 and not log.with_suffix(".died").exists():
            log.with_suffix(".died").touch()
            worker.all_gather("the report has arrived")
            os.kill(os.getpid(), signal.SIGKILL)
        with log.open("a") as file:
            print(step, optimizer.param_groups[0]["lr"], file=file)
        optimizer.step()
        optimizer.zero_grad()
        scheduler.step()


@pytest.mark.parametrize("loaders", [0, 1])
def test_a_restarted_worker_continues_at_its_step(loaders: int, tmp_path: Path) -> None:
    args = {"loaders": loaders, "log": str(tmp_path / "steps")}
    paceline.launch(dies_once, workers=1, via="servers", on_failure="restart", runs=str(tmp_path), args=args)
    assert (tmp_path / "steps").read_text().splitlines() == [f"{step} {0.5**step}" for step in range(STEPS)]
