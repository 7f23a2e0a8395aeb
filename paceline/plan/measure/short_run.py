"""Launch a temporary run and read CPU times from its events."""

from __future__ import annotations

import tempfile
from collections.abc import Callable
from itertools import pairwise
from statistics import median
from typing import Any

from paceline.artifacts.events.event_log import Event, read_all
from paceline.artifacts.report.prediction_error import WARM_UP
from paceline.job import Job
from paceline.plan.measure.noise_filter import least_disturbed
from paceline.runtime.api.launch import launch

LEASE_S = 60.0
"""A long heartbeat timeout, because the host may be busy."""


def short_run(train: Callable[[Any], None], **settings: Any) -> tuple[Job, dict[str, list[Event]]]:
    """Run `train` with one torch thread per process in a temporary folder; return its job and events."""

    def run() -> tuple[Job, dict[str, list[Event]]]:
        with tempfile.TemporaryDirectory(prefix="paceline-") as runs:
            made = launch(train, runs=runs, name="run", threads=1, lease_s=LEASE_S, progress=False, **settings)
            return made.job, read_all(made.folder)

    return least_disturbed(run)


def worker_cpu_s(events: dict[str, list[Event]]) -> float:
    """Return worker 0's median CPU time per step."""
    steps = [event for event in events["worker-0"] if event["kind"] == "step" and event["step"] >= WARM_UP]
    return median(after["cpu_s"] - before["cpu_s"] for before, after in pairwise(steps))


def server_cpu_s(events: dict[str, list[Event]]) -> float:
    """Return server 0's total CPU time per update."""
    end = next(event for event in events["server-0"] if event["kind"] == "end")
    return float(end["cpu_s"] / end["updates"])
