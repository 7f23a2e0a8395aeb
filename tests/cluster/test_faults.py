"""One seed of the fault campaign for each backend. Together they include every kind of fault."""

import importlib.util
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.faults.trial import BACKENDS, TARGETS, Plan

HAS_TRAINER = importlib.util.find_spec("transformers") is not None
SEEDS = [seed for seed, name in enumerate(BACKENDS) if HAS_TRAINER or "Trainer" not in name]
TWO_KILLS = (("SIGKILL", "worker"),) * 2
KILLS_A_WORKER_UNDER_AUTO = [
    next(plan.seed for plan in map(Plan.of, range(10_000)) if (plan.backend, plan.faults) == (name, TWO_KILLS))
    for name in ("auto", "auto on a slow link")
]
SEEDS = sorted({*SEEDS, *KILLS_A_WORKER_UNDER_AUTO})


def test_the_seeds_include_every_kind_of_fault() -> None:
    assert {kind for seed in SEEDS for kind, _ in Plan.of(seed).faults} == TARGETS.keys()


@pytest.mark.parametrize("seeds", [SEEDS[first::5] for first in range(5)], ids=str)
def test_runs_survive_seeded_faults(seeds: list[int]) -> None:
    command = [sys.executable, "-m", "benchmarks.faults", *map(str, seeds)]
    done = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True, timeout=600)
    assert (done.returncode, done.stderr.count(" passed in ")) == (0, len(seeds)), done.stderr
