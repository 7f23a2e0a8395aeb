"""Measure what formulas cannot give, with a short real run of one worker and one server."""

import tempfile
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import Any

import msgspec
import torch
from torch import nn

from paceline.costs.hardware import Device, Exchange, InRun, Link, Model, Profile, Serving, Work
from paceline.job import Job
from paceline.model.layout import lay_out
from paceline.model.spec import ModelSpec
from paceline.plan.measure.model_step import Workload, build
from paceline.plan.measure.noise_filter import least_disturbed
from paceline.plan.measure.timing import significant
from paceline.run.api.launch import launch
from paceline.simulate.prediction.cpu_costs import estimate_compute_time, server_costs
from paceline.simulate.prediction.step_time import predict
from paceline.store.events import event_types as ev
from paceline.store.events.event_log import paths
from paceline.store.events.prediction_error import WARM_UP, StepProfile, measured
from paceline.store.events.reader import replay

LEASE_S = 60.0
"""A long heartbeat timeout, because the host may be busy."""

STEPS = WARM_UP + 8

Events = dict[str, list[ev.TypedEvent]]


def short_run(train: Callable[[Any], None], **settings: Any) -> tuple[Job, Events]:
    """Run `train` with one torch thread per process in a temporary folder; return its job and events."""

    def run() -> tuple[Job, Events]:
        with tempfile.TemporaryDirectory(prefix="paceline-") as runs:
            made = launch(train, runs=runs, name="run", threads=1, lease_s=LEASE_S, progress=False, **settings)
            return made.job, read_events(made.folder)

    return least_disturbed(run)


def read_events(folder: Path) -> Events:
    """Return the events from which a run is predicted and measured, by process name."""
    return {name: list(replay(path, ev.Start, ev.Model, ev.Step, ev.End)) for name, path in paths(folder).items()}


def train(worker: Any) -> None:
    """Step the model of `worker.args["script"]`, or else a tiny one, for `seconds` with a learning rate of 0."""
    script = worker.args["script"]
    workload = build(script) if script else Workload("tiny", nn.Linear(64, 64), (torch.ones(32, 64),), torch.mean)
    parameters = [parameter for parameter in workload.model.parameters() if parameter.requires_grad]
    model, optimizer = worker.prepare(workload.model, torch.optim.Adam(parameters, lr=0.0))
    until_s = time.perf_counter() + worker.args["seconds"]
    steps = 0
    while steps < STEPS or time.perf_counter() < until_s:
        workload.loss_of(model, workload.batch).backward()
        optimizer.step()
        optimizer.zero_grad()
        steps += 1


def exchanges(
    device: Device, links: Sequence[Link], serving: Serving, budget_s: float
) -> tuple[tuple[Exchange, ...], Serving]:
    """Return the exchange costs over each local link, and `serving` with the memory of processes without a model.

    A run of a tiny model gives the costs per step. A byte costs each end of a socket the inverse of its bandwidth. In
    shared memory, it costs a worker one copy and a server nothing.
    """
    _, events = short_run(train, workers=1, overlap="none", args={"script": "", "seconds": budget_s})
    step = _average_step(events)
    push_s = median(event.send_s for event in _steps(events))
    round_trip_s = 2 * next(link.latency_s for link in links if link.kind == "unix")
    send_s = step.update_s - serving.update["adam"].step_s
    steps_s = (push_s, step.others_s - round_trip_s, send_s, step.exchange_s - push_s)

    def costs(link: Link) -> Exchange:
        copy_s = 1 / device.copy_bytes_per_s
        socket_s = 8 / link.curve[-1][1]
        bytes_s = (copy_s, 0.0, 0.0, copy_s) if link.kind == "shm" else (socket_s,) * 4
        works = (Work(significant(max(0.0, a)), 0.0, significant(b)) for a, b in zip(steps_s, bytes_s, strict=True))
        return Exchange(link.kind, *works)

    serving = replace(serving, worker_bytes=step.worker_peak_bytes, server_bytes=step.server_peak_bytes)
    return tuple(map(costs, links)), serving


def in_run(target: str, model: Model, profile: Profile, budget_s: float) -> InRun:
    """Return the corrections with which the formulas match a run of the model that `target` builds."""
    job, events = short_run(train, workers=1, overlap="none", args={"script": target, "seconds": budget_s})
    spec = msgspec.convert(next(event.spec for event in events["worker-0"] if isinstance(event, ev.Model)), ModelSpec)
    actual = _average_step(events)
    predicted = predict(job, profile, spec, estimate_compute_time(job, profile, replace(model, in_run=None), 1))
    exchange = (actual.step_s - actual.compute_s) / (predicted.step_s - predicted.compute_s)

    chunks = [chunk for chunk in lay_out(spec, 1, job.piece_bytes).chunks if chunk.kind != "frozen"]
    costs = server_costs(job, profile, spec.optimizers[0].cls, chunks, exchange)
    worker_cpu_s = median(after.cpu_s - before.cpu_s for before, after in pairwise(_steps(events)))
    end = next(event for event in events["server-0"] if isinstance(event, ev.End))
    worker_s = worker_cpu_s - actual.compute_s - (costs.push_s + costs.take_s)
    server_s = end.cpu_s / end.updates - (costs.stage_s + costs.update_s + costs.reply_s)
    found = (actual.compute_s / predicted.compute_s, exchange, max(0.0, worker_s), max(0.0, server_s))
    return InRun(*map(significant, found))


def _steps(events: Events) -> list[ev.Step]:
    return [event for event in events["worker-0"] if isinstance(event, ev.Step) and event.step >= WARM_UP]


def _average_step(events: Events) -> StepProfile:
    found = measured(events)
    assert found is not None
    return found
