"""Time for a worker to join a running 100 MB job. Running this module starts that worker."""

from __future__ import annotations

import itertools
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

BEGAN_S = time.time()

import torch  # noqa: E402

IMPORTED_S = time.time()

from torch import nn  # noqa: E402

import paceline  # noqa: E402
from benchmarks.harness import row  # noqa: E402
from paceline.artifacts.events.event_log import Event  # noqa: E402
from paceline.runtime.cluster.invitation import VARIABLE  # noqa: E402
from tests.support.raw_events import read  # noqa: E402

WIDTH, LAYERS = 1000, 25
BATCH = 256
STEPS = 10
"""The number of steps before the second worker joins, and after it has joined."""

SOON_S = 5.0


def work() -> None:
    """Train until the run is ended."""
    worker = paceline.join()
    model = nn.Sequential(*[nn.Linear(WIDTH, WIDTH) for _ in range(LAYERS)])
    model, optimizer = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=1e-6))
    x = torch.randn(BATCH, WIDTH)
    worker.log(began_s=BEGAN_S, imported_s=IMPORTED_S)
    while not worker.stopped:
        model(x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()


def joined(when: str) -> tuple[float, float, float]:
    """Return the seconds until a joining worker contributes, and the longest and the usual gap between updates."""
    with (
        tempfile.TemporaryDirectory() as runs,
        paceline.serve(workers="1:2", when=when, threads=1, runs=runs, progress=False) as served,
    ):
        command = [sys.executable, "-m", "benchmarks.joining"]
        environment = os.environ | {VARIABLE: served.invitation}
        workers = [subprocess.Popen(command, env=environment)]
        _wait_for(served.folder, 0, STEPS)
        workers.append(subprocess.Popen(command, env=environment))
        _wait_for(served.folder, 1, STEPS)
        served.stop()
        for process in workers:
            process.wait()
        updates = _updates(served.folder)
        log = next(
            event["values"] for event in read(served.folder / "events" / "worker-1.jsonl") if event["kind"] == "log"
        )
    first_s = next(event["t"] for event in updates if _has(event, 1))
    came_s = log["imported_s"]
    before = _pauses([event["t"] for event in updates if event["t"] < log["began_s"]])
    during = _pauses([event["t"] for event in updates if _has(event, 0) and event["t"] > came_s])
    return first_s - came_s, max(during[: STEPS * 2]), statistics.median(before[2:])


def _updates(folder: Path) -> list[Event]:
    return [event for event in read(folder / "events" / "server-0.jsonl") if event["kind"] == "update"]


def _has(update: Event, worker: int) -> bool:
    return any(part[0] == worker for part in update["parts"])


def _pauses(times_s: list[float]) -> list[float]:
    return [after - before for before, after in itertools.pairwise(times_s)]


def _wait_for(folder: Path, worker: int, steps: int) -> None:
    """Wait until a worker has contributed to the given number of updates."""
    while sum(_has(update, worker) for update in _updates(folder)) < steps:
        time.sleep(0.2)


def run(long: bool = False) -> Iterator[dict[str, Any]]:
    """A worker joins a running job of 100 MB: its first contribution, and how long the others wait for it."""
    for when in ("bsp", "asp"):
        took, pause, usual = zip(*[joined(when) for _ in range(5 if long else 1)], strict=True)
        yield row(
            f"{when}: first contribution, seconds / {SOON_S:g}",
            (took, [SOON_S] * len(took)),
            1.0,
            cases=("seconds", "allowed"),
            how="from the script's start, without the seconds that importing PyTorch takes",
            higher_is_better=False,
        )
        yield row(
            f"{when}: the other workers' longest step during the join / their usual step",
            (pause, usual),
            2.0,
            cases=("longest", "usual"),
            how="between two updates with the first worker's contributions; 2 is a pause of one step",
            higher_is_better=False,
        )


if __name__ == "__main__":
    work()
