"""CPU cost of the transport, and memory growth over long runs."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from typing import Any

import torch

import paceline.nn
from benchmarks.dense import NBYTES, NUMEL, train
from benchmarks.harness import interleave, row
from benchmarks.ours import Ours, answer
from benchmarks.peers import BareSocket
from benchmarks.sparse import resident_bytes

EXCHANGES = 4


def cpu_cost(long: bool = False) -> Iterator[dict[str, Any]]:
    """CPU seconds per GB moved over TCP, of all processes, against the bare socket's."""
    with Ours(train, {"numel": NUMEL}, workers=1, link="tcp") as ours, BareSocket("tcp") as bare:

        def of_ours() -> float:
            before = ours.cpu_s()
            ours.seconds("steps", EXCHANGES)
            return (ours.cpu_s() - before) / (2 * EXCHANGES * NBYTES / 1e9)

        def of_bare() -> float:
            before = bare.cpu_s()
            for _ in range(EXCHANGES):
                bare.exchange(NBYTES, NBYTES)
            return (bare.cpu_s() - before) / (2 * EXCHANGES * NBYTES / 1e9)

        cases = {"paceline": of_ours, "bare": of_bare}
        interleave(cases, 1)
        seen = interleave(cases, 15 if long else 7)
    yield row(
        "cpu_cost: CPU seconds per GB, push + update + pull over TCP / a bare socket",
        (seen["paceline"], seen["bare"]),
        1.3,
        unit="CPU s/GB",
        cases=("paceline", "bare"),
        how=f"user and system time of all processes over {EXCHANGES} exchanges of 100 MB each way; "
        "paceline also updates",
        higher_is_better=False,
    )


class Model(torch.nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.table = paceline.nn.Embedding(None, 8)
        self.line = torch.nn.Linear(8, 16)
        self.norm = torch.nn.BatchNorm1d(16)


def train_small(worker: Any) -> None:
    model = Model()
    model, optimizer = worker.prepare(model, torch.optim.Adam(model.parameters(), lr=0.001))

    def steps(count: int) -> None:
        generator = torch.Generator().manual_seed(worker.rank)
        for _ in range(count):
            ids = torch.randint(0, 1000, (16,), generator=generator)
            model.norm(model.line(model.table(ids))).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()

    answer(worker, steps=steps)


def soak(long: bool = False) -> Iterator[dict[str, Any]]:
    """Resident size of every process, and what is in /dev/shm, after 10,000 steps and after the first hundreds; with
    --long after 100,000, and under asp too."""
    more = 100_000 if long else 10_000
    shm = set(os.listdir("/dev/shm")) if os.path.isdir("/dev/shm") else set()
    for when in ("bsp", "asp") if long else ("bsp",):
        with Ours(train_small, workers=2, when=when) as ours:
            ours.ask("steps", 500)
            time.sleep(0.5)
            pids = ours.pids()
            before = {name: resident_bytes(pid) for name, pid in pids.items()}
            ours.ask("steps", more)
            time.sleep(0.5)
            after = {name: resident_bytes(pid) for name, pid in pids.items()}
            left = len(set(os.listdir("/dev/shm")) - shm) if shm or os.path.isdir("/dev/shm") else 0
        worst = max(pids, key=lambda name: after[name] / before[name])
        yield row(
            f"soak: resident size under {when} after {more} more steps / after 500, of the worst process ({worst})",
            ([after[worst]], [before[worst]]),
            1.02,
            unit="bytes",
            cases=("after", "before"),
            how=f"2 workers, 1 server, shared memory, Adam, a sparse table; new files in /dev/shm: {left}",
            higher_is_better=False,
        )
