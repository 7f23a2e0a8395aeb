"""The peak memory of a large simulation, measured in a fresh process."""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from typing import Any

from benchmarks.federated import workload
from benchmarks.harness import row
from paceline.artifacts.events.peak_memory import peak_bytes
from paceline.federated.simulation import simulate

CLIENTS, ROUNDS, COHORT = 10_000, 100, 50


def measure(algorithm: str) -> tuple[float, float]:
    """Return the peak in MB after round 10 and at the end."""
    before_round: dict[int, int] = {}

    def train(worker: Any) -> None:
        if worker.round not in before_round:
            before_round[worker.round] = peak_bytes()
        workload.train(worker)

    with tempfile.TemporaryDirectory() as runs:
        settings = {"clients": CLIENTS, "rounds": ROUNDS, "clients_per_round": COHORT, "evaluate_every": 0}
        result = simulate(train, algorithm=algorithm, runs=runs, progress=False, **settings)
        assert result.summary()["updates"] == ROUNDS * COHORT
    return before_round[11] / 1e6, peak_bytes() / 1e6


def run(long: bool = False) -> Iterator[dict[str, Any]]:
    """Peak memory with 10,000 clients and 100 rounds. `--long` adds SCAFFOLD, whose clients have state."""
    how = f"peak resident memory; {CLIENTS:,} clients, {ROUNDS} rounds of {COHORT}; {workload.DESCRIPTION}"
    common: dict[str, Any] = {"unit": "MB", "how": how, "higher_is_better": False}
    for algorithm in ("fedavg", "scaffold") if long else ("fedavg",):
        early, final = json.loads(subprocess.check_output([sys.executable, "-m", __name__, algorithm], timeout=600))
        name = f"federated_memory: {algorithm}"
        yield row(f"{name}, peak in MB", ([final], [1]), 600, cases=("", ""), **common) | {"medians": {}}
        yield row(f"{name}, growth after round 10", ([final], [early]), 1.02, cases=("end", "round 10"), **common)


if __name__ == "__main__":
    print(json.dumps(measure(sys.argv[1])))
