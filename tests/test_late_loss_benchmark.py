"""The runs and the arithmetic of `python -m benchmarks late_loss`, on the task that needs no download."""

import math

import pytest

from benchmarks.compressed_loss.training import Losses
from benchmarks.late_loss.comparison import compare
from benchmarks.late_loss.tasks import TASKS
from benchmarks.late_loss.training import Run, train

TASK = TASKS["from scratch"]._replace(held_out=32)


def test_a_late_run_is_repeatable_and_learns_nearly_as_much_as_the_exact_one():
    exact = train(TASK, Run(rate=1e-3, steps=12, seed=0))
    late, again = (train(TASK, Run(rate=1e-3, steps=12, seed=0, interval=2)) for _ in range(2))
    assert late == again != exact
    assert late.before == exact.before
    assert late.before - late.after == pytest.approx(exact.before - exact.after, rel=0.1)


def test_the_rows_compare_at_the_best_rate_of_the_exact_sum():
    def losses_of(run):
        useful_steps = run.steps / (1.25 if run.interval else 1)
        return Losses(before=10.0, after=8 - math.log(useful_steps / TASK.steps) + (run.rate != TASK.rates[1]))

    lost, steps, *_ = compare("task", TASK, losses_of)
    assert lost["ratio"] == pytest.approx(100 * math.log(1.25) / 2, rel=1e-3)
    assert steps["ratio"] == pytest.approx(1.25)
