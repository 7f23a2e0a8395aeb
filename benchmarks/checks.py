"""The cost of comparing workers during training, on the workloads of `sync_step` and `real_model`."""

from __future__ import annotations

import functools
import time
from collections.abc import Callable, Iterator
from typing import Any

from benchmarks import dense, models
from benchmarks.harness import interleave, row
from benchmarks.ours import Ours, answer, timed
from paceline.exchange.common.weight_sampler import WeightSampler
from paceline.protocol.agreement.schedule import INTERVAL
from paceline.protocol.coordinator.coordinator import Coordinator
from paceline.train.checks.hyperparameters import SettingsRecorder

WORKLOADS: dict[str, dict[str, Any]] = {
    "sync_step": {"numel": dense.NUMEL, "momentum": 0.9},
    "real_model": {},
}
BACKENDS: dict[str, dict[str, Any]] = {"servers": {"servers": "colocated"}, "all-reduce": {"via": "allreduce"}}


def train(worker: Any) -> None:
    """Make a workload's steps, and add up the CPU time of the checks, including a colocated coordinator's."""
    spent_s = [0.0]

    def metered(function: Callable[..., Any]) -> Callable[..., Any]:
        def call(*args: Any) -> Any:
            began_s = time.thread_time()
            result = function(*args)
            spent_s[0] += time.thread_time() - began_s
            return result

        return call

    for owner, name in ((WeightSampler, "take"), (SettingsRecorder, "on_step"), (Coordinator, "_compare")):
        setattr(owner, name, metered(getattr(owner, name)))
    step = dense.prepare_step(worker) if "numel" in worker.args else models.prepare_step(worker)
    answer(worker, steps=lambda count: timed(lambda: [step() for _ in range(count)]), spent=lambda: spent_s[0])


def run(long: bool = False) -> Iterator[dict[str, Any]]:
    """Steps of `sync_step` and `real_model` with and without the comparison of workers, and its CPU time."""
    for name, args in WORKLOADS.items():
        for backend, settings in BACKENDS.items():
            yield from measure(f"checks: {name}, 2 workers, {backend}", args, settings, 8 if long else 4)


def measure(label: str, args: dict[str, Any], settings: dict[str, Any], repetitions: int) -> Iterator[dict[str, Any]]:
    with (
        Ours(train, args, workers=2, **settings) as checked,
        Ours(train, args, workers=2, on_mismatch="ignore", **settings) as unchecked,
    ):
        runs = {"checked": checked, "unchecked": unchecked}
        cases: dict[str, Callable[[], float]] = {
            name: functools.partial(run.seconds, "steps", INTERVAL) for name, run in runs.items()
        }
        interleave(cases, 1)
        before_s = checked.seconds("spent")
        seen = interleave(cases, repetitions)
        spent_s = checked.seconds("spent") - before_s
    yield row(
        f"{label}, checked / unchecked",
        (seen["checked"], seen["unchecked"]),
        None,
        cases=("checked", "unchecked"),
        how=f'seconds of {INTERVAL} steps; the sides take turns; unchecked: on_mismatch = "ignore"',
        higher_is_better=False,
    )
    steps = INTERVAL * repetitions
    yield row(
        f"{label}, CPU time of the checks / step time",
        ([spent_s / steps], [sum(seen["checked"]) / steps]),
        0.01,
        cases=("checks", "step"),
        how=f"means of {steps} steps on worker 0, which with servers includes the coordinator",
        higher_is_better=False,
    )
