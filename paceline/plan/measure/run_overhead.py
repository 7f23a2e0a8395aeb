"""Calibrate predictions by comparing them with a short real run of the user's model."""

from __future__ import annotations

import contextlib
import os
import sys
import time
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import msgspec
import torch

from paceline.artifacts.events.event_log import Event
from paceline.artifacts.report.prediction_error import WARM_UP, StepProfile, measured
from paceline.costs.hardware import InRun, Model, Profile
from paceline.job import Job
from paceline.model.spec import ModelSpec
from paceline.plan.measure.short_run import server_cpu_s, short_run, worker_cpu_s
from paceline.plan.measure.timing import significant
from paceline.simulate.prediction.compute_time import CROWDED_PROCESSES, estimate_compute_time
from paceline.simulate.prediction.step_time import STEPS as STEPS_SIMULATED
from paceline.simulate.prediction.step_time import predict, simulate_steps

STEPS = WARM_UP + 8


def train(worker: Any) -> None:
    """Step the model from `worker.args["script"]` for `seconds`, with a learning rate of 0."""
    from paceline.plan.measure.model_step import build

    workload = build(worker.args["script"])
    parameters = [parameter for parameter in workload.model.parameters() if parameter.requires_grad]
    model, optimizer = worker.prepare(workload.model, torch.optim.Adam(parameters, lr=0.0))
    until_s, steps = time.perf_counter() + worker.args["seconds"], 0
    while steps < STEPS or time.perf_counter() < until_s:
        workload.loss_of(model, workload.batch).backward()
        optimizer.step()
        optimizer.zero_grad()
        steps += 1


def in_run(target: str, model: Model, profile: Profile, budget_s: float) -> Model:
    """Fill in the model's `in_run` (one worker, one server) and `crowded` (two workers and a server on one core)."""
    job, events, spec = _run(target, 1, budget_s)
    actual = _account(events)
    predicted = predict(job, profile, spec, estimate_compute_time(replace(model, in_run=None), profile, 1))
    found = InRun(
        computing=significant(actual.compute_s / predicted.compute_s),
        exchange=significant((actual.step_s - actual.compute_s) / (predicted.step_s - predicted.compute_s)),
    )
    calibrated = replace(model, in_run=found, crowded=None)
    given_s = simulate_steps(job, profile, spec, estimate_compute_time(calibrated, profile, 1)).cores.submitted_s
    server_s = given_s["server", 0] / STEPS_SIMULATED
    worker_s = sum(given_s.values()) / STEPS_SIMULATED - server_s
    aside = {"worker_s": worker_cpu_s(events) - worker_s, "server_s": server_cpu_s(events) - server_s}
    calibrated = replace(
        calibrated, in_run=replace(found, **{key: significant(max(0.0, s)) for key, s in aside.items()})
    )
    if not hasattr(os, "sched_setaffinity"):
        return calibrated
    with _one_core():
        job, events, spec = _run(target, CROWDED_PROCESSES - 1, budget_s)
    here = replace(profile, host=replace(profile.host, cores=1))
    predicted = predict(job, here, spec, estimate_compute_time(calibrated, here, 1))
    return replace(calibrated, crowded=significant(max(1.0, _account(events).step_s / predicted.step_s)))


def _run(target: str, workers: int, budget_s: float) -> tuple[Job, dict[str, list[Event]], ModelSpec]:
    job, events = short_run(train, workers=workers, args={"script": target, "seconds": budget_s})
    known = next(event for event in events["worker-0"] if event["kind"] == "model")
    return job, events, msgspec.convert(known["spec"], ModelSpec)


def _account(events: dict[str, list[Event]]) -> StepProfile:
    found = measured(events)
    assert found is not None
    return found


@contextlib.contextmanager
def _one_core() -> Iterator[None]:
    """Pin this thread, and the processes that it starts, to one core."""
    if sys.platform != "linux":
        yield
        return
    before = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {max(before)})
    try:
        yield
    finally:
        os.sched_setaffinity(0, before)
