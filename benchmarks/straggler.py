"""What a slow worker costs under each policy. Computing is a sleep, so that the cores are not what is measured.

Four workers, two servers. Each case is a whole run with real processes; cases are interleaved over the repetitions and
compared by medians within one repetition.
"""

import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch
from torch.utils.data import DataLoader, TensorDataset

import paceline
from benchmarks.harness import row
from tests.support.raw_events import read

COMPUTE_S = 0.05
WORKERS = 4
STRAGGLER = 3
SLOWER = 5.0


def train(worker: Any) -> None:
    """Sleep instead of computing; with `stall_every`, worker 1 takes one long break now and then."""
    model = torch.nn.Linear(64, 64)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    data = TensorDataset(torch.randn(worker.args["examples"], 64))
    model, optimizer, loader = worker.prepare(model, optimizer, DataLoader(data, batch_size=1))
    stall_every = worker.args.get("stall_every", 0)
    for step, (x,) in enumerate(loader):
        slower = SLOWER if worker.rank == worker.args.get("straggler", -1) else 1.0
        time.sleep(COMPUTE_S * slower)
        if stall_every and worker.rank == 1 and step % stall_every == stall_every - 1:
            time.sleep(worker.args["stall_s"])
        model(x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()


def rates(when: str, **args: Any) -> tuple[float, float]:
    """Return the updates and examples per second, between the first and the last update."""
    with tempfile.TemporaryDirectory() as runs:
        run = paceline.launch(train, workers=WORKERS, servers=2, when=when, runs=runs, args=args, progress=False)
        updates = [e for e in read(Path(run.folder) / "events" / "server-0.jsonl") if e["kind"] == "update"]
    seconds = updates[-1]["t"] - updates[0]["t"]
    examples = sum(weight for e in updates[1:] for _, _, weight, _ in e["parts"])
    return (len(updates) - 1) / seconds, examples / seconds


def run(long: bool = False) -> Iterator[dict[str, Any]]:
    """Throughput under each policy, with one worker that is five times slower or that stalls now and then."""
    cases: dict[str, dict[str, Any]] = {
        "bsp": {"when": "bsp", "examples": 240},
        "bsp, straggler": {"when": "bsp", "examples": 96, "straggler": STRAGGLER},
        "quorum:3, straggler": {"when": "quorum:3", "examples": 240, "straggler": STRAGGLER},
        "asp, straggler": {"when": "asp", "examples": 320, "straggler": STRAGGLER},
        "bsp, stalls": {"when": "bsp", "examples": 240, "stall_every": 25, "stall_s": 2.5 * COMPUTE_S},
        "ssp:3": {"when": "ssp:3", "examples": 320},
        "ssp:3, stalls": {"when": "ssp:3", "examples": 320, "stall_every": 25, "stall_s": 2.5 * COMPUTE_S},
    }
    seen: dict[str, list[tuple[float, float]]] = {name: [] for name in cases}
    repetitions = 5 if long else 3
    for _ in range(repetitions):
        for name, case in cases.items():
            is_short = not long and "straggler" in case  # a short run would end before its first stall
            seen[name].append(rates(**{**case, "examples": case["examples"] // (3 if is_short else 1)}))

    setup = f"{WORKERS} workers and 2 servers; a sleep of {COMPUTE_S} s stands for computing"
    slow = f"{setup}; the straggler is {SLOWER:g} times slower"
    stalls = f"{setup}; one worker stalls for the time of 2.5 steps in every 25"
    for name, sides, unit, target, how in (
        ("`quorum:3` with a straggler / `bsp` without one", ("quorum:3, straggler", "bsp"), "updates/s", 0.9, slow),
        ("`asp` / `bsp`, both with a straggler", ("asp, straggler", "bsp, straggler"), "examples/s", 3.0, slow),
        ("`bsp` with stalls / without", ("bsp, stalls", "bsp"), "examples/s", None, stalls),
        ("`ssp:3` with stalls / without", ("ssp:3, stalls", "ssp:3"), "examples/s", 0.9, stalls),
    ):
        top, bottom = (
            [updates if unit == "updates/s" else examples for updates, examples in seen[side]] for side in sides
        )
        yield row(name, (top, bottom), target, unit, cases=sides, how=how, higher_is_better=True)
