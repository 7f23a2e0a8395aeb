"""The sparse codec at a short interval, against int4 at the long interval that sends as many bytes."""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import paceline
from benchmarks import local_steps
from benchmarks.harness import row
from examples import bytes_lm
from tests.support.raw_events import stream

WORKERS, SEEDS = 2, 3
SPARSE = {"every": 2, "delay": 1, "codec": "sparse", "codec_down": "sparse"}
INT4 = {"every": 14, "delay": 13, "codec": "int4", "codec_down": "int4", "outer": "nesterov:1.0,0.5"}
"""Its outer optimizer has the settings of `preset="auto"`."""


class Task(NamedTuple):
    name: str
    train: Callable[[paceline.Worker], None]
    args: dict[str, Any]
    metric: str


def regression(worker: paceline.Worker) -> None:
    """Fit an MLP of 42,000 parameters to a smooth function, for 600 steps."""
    generator = torch.Generator().manual_seed(0)
    inputs = torch.randn(20_200, 32, generator=generator)
    targets = torch.tanh(inputs @ torch.randn(32, 16, generator=generator) / 4).sum(1, keepdim=True) / 4
    model = nn.Sequential(nn.Linear(32, 192), nn.ReLU(), nn.Linear(192, 186), nn.ReLU(), nn.Linear(186, 1))
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
    loader = DataLoader(TensorDataset(inputs[1000:], targets[1000:]), batch_size=16, shuffle=True)
    model, optimizer, loader = worker.prepare(model, optimizer, loader)
    for _ in worker.epochs(1):
        for x, y in loader:
            nn.functional.mse_loss(model(x), y).backward()
            optimizer.step()
            optimizer.zero_grad()
    if worker.rank == 0:
        with worker.evaluate():
            error = nn.functional.mse_loss(model(inputs[:1000]), targets[:1000])
        worker.log(squared_error=error)


TASKS = [
    Task("the example GPT", bytes_lm.train, local_steps.ARGS | {"batch": 8}, "bits_per_byte"),
    Task("a regression", regression, {}, "squared_error"),
]


def _run(task: Task, seed: int, settings: dict[str, Any]) -> tuple[float, float]:
    """Return the held-out loss, and the megabytes that a worker has sent."""
    with tempfile.TemporaryDirectory() as runs:
        common = {"workers": WORKERS, "threads": 1, "seed": seed, "args": task.args, "runs": runs, "progress": False}
        events = paceline.launch(task.train, **common, **settings).folder / "events"
        logged = [event["values"] for event in stream(events / "worker-0.jsonl", "log")]
        sent = next(stream(events / "worker-1.jsonl", "end"))["bytes_out"]
    return [values[task.metric] for values in logged if task.metric in values][-1], sent / 1e6


def sparse_codec(long: bool = False) -> Iterator[dict[str, Any]]:
    """Held-out loss at about equal traffic: `sparse` every 2 steps against `int4` every 14, three seeds."""
    how = (
        f"{WORKERS} workers, one pass, {SEEDS} seeds; `sparse` exchanges every {SPARSE['every']} steps and `int4` "
        f"every {INT4['every']}, in both directions and in the background. The GPT takes 475 steps from scratch, and "
        "the regression is 600 steps of an MLP with 42,000 parameters, at a constant learning rate"
    )
    for task in TASKS:
        sides = [[_run(task, seed, settings) for seed in range(SEEDS)] for settings in (SPARSE, INT4)]
        for index, what, target, unit in (0, "held-out loss", 1.0, ""), (1, "bytes sent", None, "MB"):
            sparse, int4 = ([found[index] for found in side] for side in sides)
            name = f"sparse_codec: {task.name}, {what}, `sparse` / `int4`"
            yield row(name, (sparse, int4), target, unit, cases=("sparse", "int4"), how=how, higher_is_better=False)
