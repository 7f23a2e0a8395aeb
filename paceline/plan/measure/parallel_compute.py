"""Measure how much cores slow each other down when all of them run the user's model."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from multiprocessing.connection import wait
from statistics import median

from paceline.errors import TimedOut
from paceline.model.allocator import keep_freed_memory
from paceline.plan.measure.links import child_environment
from paceline.plan.measure.matmul_flops import threads
from paceline.plan.measure.model_step import Workload, build
from paceline.plan.measure.timing import significant
from paceline.runtime.process.setup import die_with_parent

ROUNDS = 6
WARM_UP_STEPS = 3
START_S = 120.0


def contended_speed(target: str, workload: Workload, cores: int, budget_s: float) -> float:
    """Return single-thread speed with all other cores busy, relative to idle. Busy and idle rounds alternate so that
    host noise affects both equally. Raises TimedOut if the background processes do not start."""
    if cores < 2:
        return 1.0
    ratios = []
    with threads(1), _background_load(target, cores - 1) as others:
        for _ in range(ROUNDS):
            times = []
            for stands in (signal.SIGSTOP, signal.SIGCONT):
                for other in others:
                    other.send_signal(stands)
                times.append(_median_s(workload.forward_backward, budget_s / (2 * ROUNDS)))
            ratios.append(times[0] / times[1])
    return significant(min(1.0, median(ratios)))


def _median_s(step: Callable[[], object], budget_s: float) -> float:
    until_s = time.perf_counter() + budget_s
    times: list[float] = []
    while len(times) < WARM_UP_STEPS + 1 or time.perf_counter() < until_s:
        began_s = time.perf_counter()
        step()
        times.append(time.perf_counter() - began_s)
    return median(times[WARM_UP_STEPS:])


@contextlib.contextmanager
def _background_load(target: str, count: int) -> Iterator[list[subprocess.Popen[bytes]]]:
    """Start processes that run the model in a loop until the context exits."""
    env = {**child_environment(), "OMP_NUM_THREADS": "1"}
    command = [sys.executable, "-m", "paceline.plan.measure.parallel_compute", target]
    others = [subprocess.Popen(command, stdout=subprocess.PIPE, cwd=os.getcwd(), env=env) for _ in range(count)]
    try:
        for other in others:
            _await(other)
        yield others
    finally:
        for other in others:
            other.kill()
            other.wait()
            assert other.stdout is not None
            other.stdout.close()


def _await(other: subprocess.Popen[bytes]) -> None:
    assert other.stdout is not None
    if not wait([other.stdout.fileno()], START_S) or not os.read(other.stdout.fileno(), 1):
        raise TimedOut(f"a background process did not run the model within {START_S:g} s", "see what it printed above")


def main(target: str) -> None:
    """Run the model until the parent exits. One byte on stdout signals the end of warm-up."""
    die_with_parent()
    parent = os.getppid()
    keep_freed_memory()
    workload = build(target)
    with threads(1):
        for _ in range(WARM_UP_STEPS):
            workload.forward_backward()
        os.write(1, b"\0")
        while os.getppid() == parent:
            workload.forward_backward()


if __name__ == "__main__":
    main(sys.argv[1])
