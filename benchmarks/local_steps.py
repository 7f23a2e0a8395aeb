"""Convergence of local SGD compared with synchronizing in every step."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from typing import Any

import paceline
from benchmarks.harness import row
from examples import bytes_lm
from tests.support.raw_events import read

ARGS = {"megabytes": 0.5, "context": 64, "width": 128, "layers": 2, "heads": 4, "epochs": 1, "lr": 3e-3, "warmup": 50}
EXAMPLES = 16
"""The global batch size."""


def held_out(workers: int, seed: int, every: int | str) -> tuple[float, int]:
    """Bits per byte of held-out files after a pass over the data, and how many exchanges that took."""
    args = ARGS | {"batch": EXAMPLES // workers}
    with tempfile.TemporaryDirectory() as runs:
        run = paceline.launch(
            bytes_lm.train, workers=workers, threads=1, seed=seed, every=every, args=args, runs=runs, progress=False
        )
        logged = [event["values"] for event in read(run.folder / "events" / "worker-0.jsonl") if event["kind"] == "log"]
        return [values["bits_per_byte"] for values in logged if "bits_per_byte" in values][-1], run.metrics["updates"]


def local_steps(long: bool = False) -> Iterator[dict[str, Any]]:
    """Held-out loss after equal examples: every = "auto" against an exchange each step, three seeds."""
    for workers in (2, 4):
        seen = {every: [held_out(workers, seed, every) for seed in range(3)] for every in ("auto", 1)}
        for place, what, target in ((0, "held-out loss", 1.01), (1, "exchanges", 0.2)):
            values = {every: [float(found[place]) for found in all_seeds] for every, all_seeds in seen.items()}
            yield row(
                f'local_steps: {what} of {workers} workers, every = "auto" / every = 1',
                (values["auto"], values[1]),
                target,
                unit="bits per byte" if place == 0 else "exchanges",
                cases=("auto", "each step"),
                how=f"the example byte-level GPT, {EXAMPLES} x 64 bytes per global batch, one pass; three seeds",
                higher_is_better=False,
            )
