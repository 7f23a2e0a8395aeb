"""Record predictions in a run's event log, and in a history file that all runs share."""

from __future__ import annotations

import fcntl
import os
import time
from pathlib import Path

import msgspec

from paceline.artifacts.events.best_effort_file import best_effort
from paceline.artifacts.events.event_log import Event, EventLog, stream
from paceline.artifacts.report.downsampling import Downsampled
from paceline.artifacts.report.prediction_error import WARM_UP, StepProfile
from paceline.artifacts.report.summary import Summary
from paceline.costs import profile_file
from paceline.costs.hardware import Profile, deviation
from paceline.errors import PacelineError
from paceline.job import Job
from paceline.model.spec import ModelSpec
from paceline.protocol import messages as m
from paceline.simulate.prediction.compute_time import ComputeTime, estimate_compute_time, find_model
from paceline.simulate.prediction.job_axes import axes
from paceline.simulate.prediction.step_time import predict

PROFILE_FILE = "hardware.toml"
"""Runs are predicted only if the working directory has this file."""

HISTORY_FILE = "ledger.jsonl"


def log_prediction(job: Job, folder: Path, log: EventLog) -> None:
    """Log a `prediction` event, or `no prediction` with the reason. Do nothing without a profile or without steps."""
    if not Path(PROFILE_FILE).is_file():
        return
    try:
        path = folder / "events" / "worker-0.jsonl"
        events = [*stream(path, "start", "model"), *Downsampled(stream(path, "step"))]
        found = predict_from_events(job, profile_file.load(PROFILE_FILE), events)
    except PacelineError as error:
        log.write("no prediction", reason=str(error))
        return
    if found is not None:
        log.write("prediction", computing=found[0], account=found[1])


def predict_from_events(job: Job, profile: Profile, worker: list[Event]) -> tuple[str, StepProfile] | None:
    """Predict a run from worker 0's events. Return the source of the compute time ("profile" or "run") and the
    prediction, or None if there were no steps."""
    known = next((event for event in worker if event["kind"] == "model"), None)
    steps = [event for event in worker if event["kind"] == "step" and event["step"] >= WARM_UP]
    if known is None or not steps:
        return None
    spec, data = msgspec.convert(known["spec"], ModelSpec), msgspec.convert(known["data"], m.DataSpec)
    threads = next((event["threads"] for event in worker if event["kind"] == "start"), 1)
    if model := find_model(profile, spec, threads):
        own = estimate_compute_time(model, profile, threads, job.workers + job.shards)
    else:
        own = ComputeTime(_lowest(steps), threads, jitter=_jitter(steps))
    batch = data.batch if data.examples else 0
    return "profile" if model else "run", predict(job, profile, spec, own, batch=batch)


def append_to_history(folder: Path, job: Job, summary: Summary) -> None:
    """Append the run's prediction and measurement, if any. A file lock keeps concurrent runs' lines intact."""
    calibration = summary.calibration
    if calibration is None:
        return
    line = {"t": time.time(), "run": folder.name, "axes": axes(job), "stolen": summary.stolen}
    line |= msgspec.to_builtins(calibration)
    with best_effort(folder), (folder.parent / HISTORY_FILE).open("ab") as file:
        fcntl.flock(file, fcntl.LOCK_EX)  # released when the file is closed
        file.write(msgspec.json.encode(line) + b"\n")
        file.flush()
        os.fsync(file.fileno())


def _lowest(steps: list[Event]) -> float:
    """Return the 10th percentile of compute time, which other processes have disturbed least."""
    times = sorted(event["compute_s"] for event in steps)
    return float(times[len(times) // 10])


def _jitter(steps: list[Event]) -> float:
    """Estimate the relative standard deviation of compute time from its percentiles."""
    times = sorted(event["compute_s"] for event in steps)
    return deviation(times[len(times) // 10], times[len(times) // 2], times[len(times) * 9 // 10])
