"""Sparse tables: pull and push of the rows a batch touches; the memory of a table far larger than what is touched."""

from __future__ import annotations

import os
import statistics
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import torch

import paceline.nn
from benchmarks.harness import interleave, row
from benchmarks.ours import Ours, answer, timed
from benchmarks.peers import Rpc

ROWS, DIM, IDS = 1_000_000, 64, 8_192
HUGE_ROWS, TOUCHED = 100_000_000, 1_000_000


def zipf_ids(seed: int = 0) -> torch.Tensor:
    """8,192 ids of a million, by Zipf's law with exponent 1.05, scattered over the table."""
    rng = np.random.default_rng(seed)
    weights = 1 / np.arange(1, ROWS + 1) ** 1.05
    ranks = rng.choice(ROWS, IDS, p=weights / weights.sum())
    return torch.from_numpy(rng.permutation(ROWS)[ranks])


class Model(torch.nn.Module):
    def __init__(self, rows: int, rule: Any) -> None:
        super().__init__()
        self.table = paceline.nn.Embedding(rows, DIM, rule=rule)
        self.bias = torch.nn.Parameter(torch.zeros(1))


def train(worker: Any) -> None:
    """Steps without computing: pull the rows of the ids, push a gradient for each."""
    model = Model(ROWS, paceline.nn.SGD(lr=0.01))
    model, optimizer = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.01))
    gradients = torch.full((IDS, DIM), 1e-3)
    ids = zipf_ids()
    for start in range(0, ROWS, 50_000):  # every row is there before the clock starts
        touch(model, np.arange(start, min(start + 50_000, ROWS)))
        optimizer.step()

    def step() -> None:
        keys = torch.unique(ids).numpy()
        model.table.home.read(keys)
        model.table._gradients.append((keys, gradients[: len(keys)]))
        optimizer.step()

    answer(worker, p50=lambda count: statistics.median(timed(step) for _ in range(count)))


def touch(model: Model, keys: np.ndarray) -> None:
    model.table._gradients.append((keys, torch.full((len(keys), DIM), 1e-3)))


def sparse(long: bool = False) -> Iterator[dict[str, Any]]:
    """Pull and push of 8,192 Zipf ids in a table of 1 M x 64, against the same in one process, and RPC."""
    ids = zipf_ids()
    table, gradients = torch.zeros(ROWS, DIM), torch.full((IDS, DIM), 1e-3)

    def in_process() -> None:
        unique, _ = torch.unique(ids, return_inverse=True)
        table.index_select(0, unique)
        table.index_add_(0, ids, gradients, alpha=-0.01)

    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    with Ours(train, workers=1) as ours, Rpc() as rpc:
        cases = {
            "paceline": lambda: ours.seconds("p50", 20),
            "in process": lambda: statistics.median(timed(in_process) for _ in range(20)),
            "rpc": rpc.awake(lambda: statistics.median(rpc.sparse(ids, DIM) for _ in range(20))),
        }
        interleave(cases, 2)
        seen = interleave(cases, 31 if long else 11)
    torch.set_num_threads(threads)
    for peer, label, target in (
        ("in process", "unique, index_select and index_add_ in one process", 0.5),
        ("rpc", "PyTorch RPC", 10.0),
    ):
        yield row(
            f"sparse: pull + push of 8,192 Zipf ids, 1 M x 64, {label} / paceline",
            (seen[peer], seen["paceline"]),
            target,
            cases=(peer, "paceline"),
            how="each run is the median time of 20 exchanges, and the sides take turns; "
            "paceline removes duplicate ids before both, and RPC does not",
            higher_is_better=True,
        )


def train_huge(worker: Any) -> None:
    model = Model(HUGE_ROWS, paceline.nn.Adagrad(lr=0.01))
    model, optimizer = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.01))
    touch(model, np.arange(1))
    optimizer.step()

    def fill() -> int:
        rng = np.random.default_rng(0)
        keys = rng.choice(HUGE_ROWS, TOUCHED, replace=False)
        for start in range(0, TOUCHED, 20_000):
            touch(model, np.sort(keys[start : start + 20_000]))
            optimizer.step()
        return len(keys)

    answer(worker, fill=fill)


def resident_bytes(pid: int) -> int:
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")


def lazy_table(long: bool = False) -> Iterator[dict[str, Any]]:
    """Memory of the server that holds a table of 100 M x 64 with Adagrad, of which 1 M rows are touched."""
    sizes = []
    for _ in range(3 if long else 1):
        with Ours(train_huge, workers=1) as ours:
            server = ours.pids()["server-0"]
            before = resident_bytes(server)
            touched = ours.ask("fill")[0]
            time.sleep(0.2)
            sizes.append(resident_bytes(server) - before)
    needed = touched * DIM * 4 * 2
    yield row(
        "lazy_table: growth of the server / touched rows and their optimizer state",
        (sizes, [needed] * len(sizes)),
        1.5,
        unit="bytes",
        cases=("growth", "needed"),
        how="resident size of the server before and after 1 M rows of 100 M were touched",
        higher_is_better=False,
    )
