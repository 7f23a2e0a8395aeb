"""Asynchronous throughput with one straggler and one failure. Sleeps replace compute."""

from __future__ import annotations

import os
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch
from torch.utils.data import DataLoader, TensorDataset

import paceline
from benchmarks.harness import flags, row
from tests.support.raw_events import read

COMPUTE_S, SLOWER, GRACE_S, EVERY = 0.05, 4, 0.3, 8
SHARE = 1 + 1 + 1 / SLOWER
"""The three workers' throughputs alone, summed, as a multiple of one fast worker's."""


def train(worker: Any) -> None:
    """Make one pass in batches of one. Worker 2 is slow, and worker 1 dies once."""
    model = torch.nn.Linear(64, 64)
    data = TensorDataset(torch.randn(worker.args["examples"], 64))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    model, optimizer, loader = worker.prepare(model, optimizer, DataLoader(data, batch_size=1))
    mark = Path(worker.args["mark"])
    for step, (x,) in enumerate(loader):
        time.sleep(COMPUTE_S * (SLOWER if worker.rank == 2 else 1))
        if worker.rank == 1 and step == worker.args["examples"] // 5 and not mark.exists():
            mark.touch()
            os._exit(1)
        model(x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()


def rate(workers: int, examples: int, **settings: Any) -> tuple[float, float]:
    """Return the examples per second that entered updates, and worker 0's longest wait before the run's end."""
    with tempfile.TemporaryDirectory() as runs:
        args = {"examples": examples, "mark": f"{runs}/mark"}
        run = paceline.launch(train, workers=workers, runs=runs, args=args, threads=1, progress=False, **settings)
        updates = [event for event in read(run.folder / "events" / "server-0.jsonl") if event["kind"] == "update"]
        steps = [event for event in read(run.folder / "events" / "worker-0.jsonl") if event["kind"] == "step"]
    used = sum(weight for update in updates[1:] for _, _, weight, _ in update["parts"])
    return used / (updates[-1]["t"] - updates[0]["t"]), max(step["wait_s"] for step in steps[: -2 * EVERY])


def goodput(long: bool = False) -> Iterator[dict[str, Any]]:
    """Throughput of three asynchronous workers: one is 4 times slower, and one is killed and restarted."""
    settings = {"when": f"quorum:1,{GRACE_S},inverse", "every": EVERY, "on_failure": "restart"}
    alone = [rate(1, 200, every=EVERY)[0] * SHARE for _ in range(3 if long else 1)]
    seen = [rate(3, 1800, **settings) for _ in alone]
    how = (
        f"{flags(settings)}; computing sleeps {COMPUTE_S} s per step, and {SLOWER} times that on worker 2; "
        "worker 1 is killed once"
    )
    yield row(
        "goodput: throughput of three workers / the sum of their throughputs alone",
        ([found for found, _ in seen], alone),
        0.85,
        unit="examples/s",
        cases=("together", "alone"),
        how=how,
        higher_is_better=True,
    )
    yield row(
        "goodput: longest wait of a fast worker / the quorum's grace period",
        ([waited for _, waited in seen], [GRACE_S] * len(seen)),
        1.1,
        cases=("longest wait", "grace"),
        how=how,
        higher_is_better=False,
    )
