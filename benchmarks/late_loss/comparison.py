"""Tune each task's rate with the exact sum, and compare late sums at that rate with exact runs of the same seeds."""

import functools
import statistics
from collections.abc import Callable, Iterator, Mapping

import numpy as np
import torch

from benchmarks.compressed_loss.training import MACHINES, Losses
from benchmarks.harness import row
from benchmarks.late_loss.tasks import TASKS, Task
from benchmarks.late_loss.training import Run, train
from benchmarks.report import Row
from paceline.model.allocator import keep_freed_memory

SEEDS = 0, 1, 2
INTERVALS = 2, 4, 16
SHORTER_RUNS = 0.5, 0.75
"""The exact sum also trains for these shares of the steps, each with a whole schedule."""

FINE_TUNINGS = "LoRA", "classifier"
TARGET_PERCENT = 5
TARGET_INTERVAL = 4
"""A fine-tuning should lose at most so much of its improvement up to the interval that `paced_preset`'s links need."""


def late_loss(long: bool = False) -> Iterator[Row]:
    """The share of the improvement in held-out loss that `--preset auto` loses, and the steps that it adds.

    It takes about 40 minutes on one core.
    """
    keep_freed_memory()
    threads = torch.get_num_threads()
    torch.set_num_threads(1)  # The number of threads changes the rounding, and with it the results.
    try:
        for name, task in TASKS.items():
            yield from compare(name, task, functools.cache(functools.partial(train, task)))
    finally:
        torch.set_num_threads(threads)


def compare(name: str, task: Task, losses_of: Callable[[Run], Losses]) -> Iterator[Row]:
    """Yield a task's rows for each interval."""
    by_rate = {rate: losses_of(Run(rate, task.steps, SEEDS[0])).after for rate in task.rates}
    rate = min(by_rate, key=by_rate.__getitem__)
    lengths = [round(share * task.steps) for share in (*SHORTER_RUNS, 1)]
    exact = {steps: [losses_of(Run(rate, steps, seed)) for seed in SEEDS] for steps in lengths}
    improvements = [run.before - run.after for run in exact[task.steps]]
    facts = [
        task.description,
        f"{task.steps} steps of {MACHINES} x {task.rows} (machines, rows), and {task.held_out} held-out rows",
        "the first seed's exact loss by peak rate: " + ", ".join(f"{each:g}: {by_rate[each]:.4f}" for each in by_rate),
        *(f"exact losses by seed after {steps} steps: {_listed(runs)}" for steps, runs in exact.items()),
    ]
    for interval in INTERVALS:
        late = [losses_of(Run(rate, task.steps, seed, interval)) for seed in SEEDS]
        how = "; ".join([*facts, f"late losses by seed: {_listed(late)}"])
        at_most = functools.partial(row, unit="", how=how, higher_is_better=False)
        label = f"{name}, every {interval} steps"

        lost = [100 * (ours.after - theirs.after) for ours, theirs in zip(late, exact[task.steps], strict=True)]
        target = TARGET_PERCENT if name in FINE_TUNINGS and interval <= TARGET_INTERVAL else None
        figures = lost, improvements
        yield at_most(f"{label}: lost share of the improvement, in percent", figures, target, cases=("lost", "gained"))

        enough = [
            exact_steps_to(run.after, {steps: runs[at].after for steps, runs in exact.items()})
            for at, run in enumerate(late)
        ]
        figures = [task.steps] * len(SEEDS), enough
        yield at_most(f"{label}: steps to the same loss, late / exact", figures, None, cases=("late", "exact"))


def exact_steps_to(loss: float, loss_by_steps: Mapping[int, float]) -> float:
    """Return the length of an exact run that ends at this loss, from a line through the losses by log(steps).

    >>> round(exact_steps_to(2.0, {25: 4.0, 50: 3.0, 100: 2.0})), round(exact_steps_to(3.0, {25: 4.0, 100: 2.0}))
    (100, 50)
    """
    longest = max(loss_by_steps)
    shorter = [steps for steps in loss_by_steps if steps < longest]
    logs = [float(np.log(steps / longest)) for steps in shorter]
    rises = [loss_by_steps[steps] - loss_by_steps[longest] for steps in shorter]
    slope, _ = statistics.linear_regression([0.0, *logs], [0.0, *rises], proportional=True)
    return longest * float(np.exp((loss - loss_by_steps[longest]) / slope))


def _listed(runs: list[Losses]) -> str:
    return ", ".join(f"{run.after:.4f}" for run in runs)
