"""The cost of network latency when a step is shorter than a round trip."""

from __future__ import annotations

import tempfile
import time
from collections.abc import Iterator
from typing import Any

import torch
from torch.utils.data import DataLoader, TensorDataset

import paceline
from benchmarks.harness import interleave, row
from paceline.comm.emulation import namespaces
from tests.support.raw_events import read

RATE, DELAYS = "100mbit", ("10ms", "40ms")
EVERY, STEP_S, STEPS = 16, 0.01, 200


def train(worker: Any) -> None:
    """Train for two epochs, with a sleep in place of computing. Only the second is timed."""
    model = torch.nn.Linear(100, 100)
    data = TensorDataset(torch.randn(2 * STEPS, 100))
    loader: Any = DataLoader(data)
    model, optimizer, loader = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=1e-3), loader)
    for _ in worker.epochs(2):
        began_s = time.perf_counter()
        for (x,) in loader:
            time.sleep(STEP_S)
            model(x).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
        worker.log(step_s=(time.perf_counter() - began_s) / STEPS)


def step_s(network: str) -> float:
    """Return a worker's step time on this network."""
    with tempfile.TemporaryDirectory() as runs:
        settings: dict[str, Any] = {"workers": 2, "threads": 1, "progress": False, "runs": runs}
        run = paceline.launch(train, every=EVERY, network=network, **settings)
        return [e["values"]["step_s"] for e in read(run.folder / "events" / "worker-0.jsonl") if e["kind"] == "log"][-1]


def delays(long: bool = False) -> Iterator[dict[str, Any]]:
    """Local SGD step time on high-latency links, compared with low-latency links."""
    if lacking := namespaces.why_unavailable():
        raise ImportError(lacking)
    networks = [RATE, *(f"{RATE} {delay}" for delay in DELAYS)]
    seen = interleave({network: lambda network=network: step_s(network) for network in networks}, 9 if long else 3)
    for network, delay in zip(networks[1:], DELAYS, strict=True):
        yield row(
            f"delays: step time with a latency of {delay} each way / without latency",
            (seen[network], seen[RATE]),
            None,
            cases=(delay, "none"),
            how=f"steps of {STEP_S * 1e3:.0f} ms and more on two workers, every = {EVERY}, {RATE}, a model of 40 kB",
            higher_is_better=False,
        )
