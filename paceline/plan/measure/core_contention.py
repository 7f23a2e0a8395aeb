"""Measure how much cores slow each other down when all of them exchange gradients."""

from __future__ import annotations

import datetime
from collections.abc import Callable, Sequence
from dataclasses import replace
from statistics import median

from paceline import job as jobs
from paceline.costs.hardware import Exchange, Host, Link, Profile, Serving
from paceline.plan.measure.timing import significant
from paceline.simulate.prediction.compute_time import ComputeTime
from paceline.simulate.prediction.step_time import predict, synthetic_spec

MIN_SPEED = 0.2
HALVINGS = 10
RUNS = 3


def contended_speed(
    exchanges: Sequence[Exchange],
    serving: Serving,
    latency_s: float,
    cores: int,
    step_s: Callable[[int], float],
    size: tuple[int, int],
) -> float:
    """Bisect for the relative core speed (0.2 to 1) at which the simulator matches the measured `step_s(workers)`. The
    workers only exchange a model of `size` (tensors, elements each) over Unix sockets."""
    if cores < 2:
        return 1.0
    tensors, numel = size
    spec = synthetic_spec(4 * tensors * numel, tensors, "torch.optim.sgd:SGD")
    job = jobs.job(workers=cores, link="unix", overlap="none", threads=1)
    link = Link("unix", "unix", latency_s, ((1, 1.0),))
    took_s = median(step_s(cores) for _ in range(RUNS))

    def predicted_s(part: float) -> float:
        costs = replace(serving, together=part)
        host = Profile("", datetime.date.min, Host(cores=cores), (), (link,), (), tuple(exchanges), costs)
        return predict(job, host, spec, ComputeTime(0.0)).step_s

    low, high = MIN_SPEED, 1.0
    for _ in range(HALVINGS):
        middle = (low + high) / 2
        low, high = (low, middle) if predicted_s(middle) < took_s else (middle, high)
    return significant((low + high) / 2)
