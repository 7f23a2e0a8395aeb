"""The claims that have exact values are tests. This part runs them, so that one command shows every claim."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from benchmarks.harness import Unavailable

CLAIMS = {
    "marked records stay at their site": "test_marked_records_stay_at_their_site",
    "three real sites give the simulation's weights": "test_three_sites_give_the_simulations_weights",
    "a full-batch round equals a step of central SGD": "test_a_full_batch_round_is_a_step_of_central_sgd",
    "quadratics reach their fixed points": "test_quadratics_reach_their_fixed_points",
    "ε equals the reference values": "test_reference_epsilons",
}


def run(long: bool = False) -> Iterator[dict[str, Any]]:
    """The tests of the site boundary, of equal weights and of reference values. It needs the `dev` extra."""
    command = [sys.executable, "-m", "pytest", "-rA", "tests/federated", "-k", " or ".join(CLAIMS.values())]
    done = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True, timeout=600)
    results = [line for line in done.stdout.splitlines() if line.startswith(("PASSED", "FAILED", "ERROR"))]
    for claim, test in CLAIMS.items():
        if not (passed := [line.startswith("PASSED") for line in results if test in line]):
            raise Unavailable(f"{test} did not run:\n{(done.stdout + done.stderr)[-1000:]}")
        counts = {"ratio": sum(passed), "target": len(passed), "passed": all(passed), "higher_is_better": True}
        yield {"name": f"federated_exact: {claim}", **counts, "how": "the number of test cases that pass"}
