"""The step overhead of `replicas = 1`, which writes a checkpoint after each update."""

from __future__ import annotations

import functools
import tempfile
from collections.abc import Iterator
from typing import Any

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from benchmarks.harness import interleave, row

UPDATES, WORKERS, BATCH = 30, 2, 64
WIDTHS = {"0.1 million": 180, "10 million": 1820}
"""The layer width for each model size."""


def train(worker: Any) -> None:
    """Three wide layers, with Adam: its state is twice as large as the model."""
    width = worker.args["width"]
    model = nn.Sequential(*(layer for _ in range(3) for layer in (nn.Linear(width, width), nn.ReLU())))
    data = TensorDataset(torch.randn(UPDATES * WORKERS * BATCH, width))
    optimizer = torch.optim.Adam(model.parameters(), lr=1e-4)
    model, optimizer, loader = worker.prepare(model, optimizer, DataLoader(data, batch_size=BATCH))
    for (x,) in loader:
        model(x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()


def step_s(width: int, replicas: int) -> float:
    """Return the seconds per update."""
    import paceline

    with tempfile.TemporaryDirectory(prefix="paceline-replicas-") as runs:
        settings: dict[str, Any] = {"workers": WORKERS, "servers": 1, "runs": runs, "args": {"width": width}}
        run = paceline.launch(train, **settings, replicas=replicas, on_loss="restart", progress=False)
        return float(run.metrics["seconds"]) / int(run.metrics["updates"])


def run(long: bool = False) -> Iterator[dict[str, Any]]:
    """A step with `replicas = 1` against one without, of a small and of a larger model with Adam."""
    for name, width in WIDTHS.items():
        cases = {f"replicas = {count}": functools.partial(step_s, width, count) for count in (1, 0)}
        seen = interleave(cases, 9 if long else 3)
        how = f"{UPDATES} updates of {WORKERS} workers and 1 server, Adam; the run folder is in TMPDIR"
        yield row(
            f"step time with replicas = 1 / without, {name} parameters",
            (seen["replicas = 1"], seen["replicas = 0"]),
            None,
            cases=("replicas = 1", "replicas = 0"),
            how=how,
            higher_is_better=False,
        )
