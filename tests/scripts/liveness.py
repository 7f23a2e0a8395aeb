"""Train functions whose workers are busy, suspended, interrupted or exit early."""

import contextlib
import itertools
import os
import sys
import time
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.utils.data import DataLoader

import paceline


def line(lr: float = 1.0) -> tuple[nn.Module, torch.optim.Optimizer]:
    """One weight, zero at first, whose gradient is the mean of its inputs."""
    model = nn.Linear(1, 1, bias=False)
    nn.init.zeros_(model.weight)
    return model, torch.optim.SGD(model.parameters(), lr=lr)


def hold_interpreter(seconds: float) -> None:
    """Compute in C, without letting another thread of this process run, for at least so long at a stretch."""
    numbers, took_s = 1_000_000, 0.0
    while took_s < seconds:
        began_s = time.monotonic()
        sum(range(numbers))
        took_s = time.monotonic() - began_s
        numbers = int(numbers * max(1.5, 1.2 * seconds / took_s))


class Thorough(torch.optim.SGD):
    """Sleeps, then holds the interpreter, in the first steps."""

    rebuild_on_servers = True
    steps = 0

    def step(self, closure: Any = None) -> Any:
        Thorough.steps += 1
        if Thorough.steps == 1:
            time.sleep(3)
        elif Thorough.steps == 2:
            hold_interpreter(3)
        return super().step(closure)


def busy(worker: Any) -> None:
    """Worker 0 and the servers take three times the lease for single things."""
    model, _ = line()
    model, optimizer = worker.prepare(model, Thorough(model.parameters(), lr=1.0))
    for step in range(3):
        if worker.rank == 0 and step == 1:
            hold_interpreter(3)
        model(torch.ones(1, 1)).sum().backward()
        optimizer.step()
        optimizer.zero_grad()


def mark(worker: Any, name: str) -> None:
    """Let the test know how far this worker is."""
    (Path(worker.args["marks"]) / name).touch()


def await_mark(worker: Any, name: str) -> None:
    """Wait until the test, or another worker, has made this mark."""
    while not (Path(worker.args["marks"]) / name).exists():
        time.sleep(0.01)


class Rows(nn.Module):
    """Takes rows of a table that is on the servers."""

    def __init__(self) -> None:
        super().__init__()
        self.rows = paceline.nn.Embedding(10, 4)
        self.line = nn.Linear(4, 1)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.line(self.rows(x.long().flatten()))


def sleepy(worker: Any) -> None:
    """Worker 1 is suspended once in each epoch, each time in another place of the loop. Worker 0 pauses in its
    second step until it is back, or in its last, when the other has no data left."""
    places = worker.args["places"]
    model = Rows() if worker.args["table"] else nn.Sequential(nn.Linear(1, 4), nn.Linear(4, 1))
    loader = DataLoader(torch.ones(worker.args["examples"], 1), batch_size=1, shuffle=True)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    model, optimizer, loader = worker.prepare(model, optimizer, loader)
    for place in places:
        last = len(loader) - 1 if place == "data" and worker.job.when.kind == "bsp" else 1
        for step, x in enumerate(loader):
            if worker.rank == 0 and step == last:
                mark(worker, f"{place} held")
                await_mark(worker, f"{place} over")
            if worker.rank == 1 and step == 0 and place == "evaluating":
                with worker.evaluate():
                    mark(worker, f"{place} there")
                    await_mark(worker, f"{place} awake")
            with worker.accumulate() if worker.job.accumulate > 1 else contextlib.nullcontext():
                if worker.rank == 1 and step == 0 and place == "drawn":
                    mark(worker, f"{place} there")
                    await_mark(worker, f"{place} awake")
                loss = model(x).mean()
                if worker.rank == 1 and step == 0 and place == "computing":
                    mark(worker, f"{place} there")
                    await_mark(worker, f"{place} awake")
                loss.backward()
                optimizer.step()
                optimizer.zero_grad()


def ends(worker: Any) -> None:
    """Each worker makes so many steps of -1, and ends in its own way: see `args`."""
    way = worker.args["ways"][worker.rank]
    if way == "dry":
        return
    model, optimizer = worker.prepare(*line())
    if way == "first":
        return
    for _ in range(3):
        model(torch.ones(1, 1)).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
    if way == "last":
        await_mark(worker, "first gone")
    elif way == "raises":
        raise ValueError("a bug after the loop")
    elif way == "exits":
        sys.exit()
    elif way != "returns":
        sys.exit(way)


def endless(worker: Any) -> None:
    """Trains until Ctrl-C comes, and then does as `args` say. Worker 0 pauses in an early step, at a batch, so
    that the other waits for it: for the update, or for data."""
    then = worker.args["then"]
    model, optimizer = line()
    model, optimizer, loader = worker.prepare(model, optimizer, DataLoader(torch.ones(10, 1), batch_size=1))

    def step(x: torch.Tensor) -> None:
        optimizer.zero_grad()
        model(x).sum().backward()
        optimizer.step()

    try:
        for turn, x in enumerate(loader):
            if worker.rank == 0 and turn == (0 if worker.job.when.kind == "asp" else 2):
                mark(worker, "held")
                try:
                    time.sleep(1000)
                finally:
                    await_mark(worker, "1 heard")
            step(x)
    except KeyboardInterrupt:
        mark(worker, f"{worker.rank} heard")
        if then == "raise":
            raise
        print("the script's own handler", flush=True)
        if then == "go on":
            for x, _ in zip(loader, range(2), strict=False):
                step(x)
            with worker.evaluate():
                assert model.weight.item() == -worker.version
        elif then == "exit":
            sys.exit(1)
        elif then == "hang" and worker.rank == 1:
            time.sleep(1000)


def endless_under_asp(worker: Any) -> None:
    """One step, or as `endless`."""
    if worker.job.when.kind == "asp":
        endless(worker)
        return
    model, optimizer = worker.prepare(*line())
    worker.log(loss=model(torch.ones(1, 1)).sum())
    model(torch.ones(1, 1)).sum().backward()
    optimizer.step()


def in_the_middle(worker: Any) -> None:
    """A step, a while until the test says so, and another step."""
    model, optimizer = worker.prepare(*line())
    for _ in range(2):
        model(torch.ones(1, 1)).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        mark(worker, f"{worker.rank} there")
        await_mark(worker, "over")


def endless_with_output(worker: Any) -> None:
    """Prints two lines in one write after its second step."""
    model, optimizer = worker.prepare(*line())
    for step in itertools.count():
        if step == 2:
            os.write(1, b"first line\nsecond line\n")
        model(torch.ones(1, 1)).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
