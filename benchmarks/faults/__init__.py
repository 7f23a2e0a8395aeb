"""A seeded fault campaign on real processes in separate network namespaces. It needs root and iproute2.

`python -m benchmarks.faults SEED...` repeats single trials, and keeps the folders of those that fail.
"""

import importlib.util
import multiprocessing
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Iterable, Iterator
from multiprocessing.connection import wait
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Any

from benchmarks.faults import cluster
from benchmarks.faults.trial import BACKENDS, Plan, run_trial
from benchmarks.harness import Unavailable, row
from paceline.config.cpu_count import cores
from paceline.links.emulation import namespaces

TRIALS, LONG = 100, 400


def run(long: bool = False) -> Iterator[dict[str, Any]]:
    """Kill, preempt and disconnect processes in separate network namespaces, also during saves: each run finishes
    with the right weights, and loses no committed checkpoint."""
    count, began_s = LONG if long else TRIALS, time.monotonic()
    failed = campaign(range(count))
    yield row(
        "runs that survive seeded faults / all",
        ([count - len(failed)], [count]),
        1.0,
        "runs",
        cases=("survived", "all"),
        how=f"{len(BACKENDS)} kinds of run, with two faults in each; {time.monotonic() - began_s:.0f} s for all trials",
        higher_is_better=True,
    )


def campaign(seeds: Iterable[int]) -> list[int]:
    """Run trials side by side, since they mostly wait, and return the seeds that failed."""
    if reason := namespaces.why_unavailable():
        raise Unavailable(reason)
    waiting, running, failed = list(seeds), dict[int, BaseProcess](), []
    needs_trainer = any(BACKENDS[Plan.of(seed).backend].script == "fit_with_trainer" for seed in waiting)
    if needs_trainer and importlib.util.find_spec("transformers") is None:
        raise Unavailable('the trials with Trainer need `pip install ".[huggingface]"`')
    cluster.warm_up(needs_trainer)
    while waiting or running:
        while waiting and len(running) < 2 * cores():
            seed = waiting.pop(0)
            running[seed] = multiprocessing.get_context("fork").Process(target=_run_trial, args=(seed,), daemon=True)
            running[seed].start()
        wait([process.sentinel for process in running.values()], 1.0)
        for seed in [seed for seed, process in running.items() if not process.is_alive()]:
            if running.pop(seed).exitcode:
                failed.append(seed)
    return sorted(failed)


def _run_trial(seed: int) -> None:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # Unwinding deletes the namespaces.
    plan, folder, began_s = Plan.of(seed), Path(tempfile.mkdtemp(prefix=f"paceline-faults-{seed}-")), time.monotonic()
    try:
        deviation = run_trial(plan, folder)
    except AssertionError as error:
        sys.exit(f"seed {seed} FAILED ({plan}): {error}; see {folder}")
    print(f"seed {seed} passed in {time.monotonic() - began_s:.0f} s ({plan}), {deviation}", file=sys.stderr)
    shutil.rmtree(folder, ignore_errors=True)
