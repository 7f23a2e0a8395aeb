"""Record predictions in a run's event log, and in a history file that all runs share."""

import os
import time
from pathlib import Path
from typing import Any

import msgspec

from paceline import job as jobs
from paceline.costs import profile_file
from paceline.costs.hardware import Profile, deviation
from paceline.errors import PacelineError
from paceline.job import Job, label
from paceline.model.spec import ModelSpec
from paceline.simulate.prediction import cpu_costs
from paceline.simulate.prediction.cpu_costs import ComputeTime
from paceline.simulate.prediction.step_time import predict
from paceline.store.events import event_types as ev
from paceline.store.events.best_effort_file import best_effort
from paceline.store.events.downsampling import Downsampled
from paceline.store.events.event_log import EventLog
from paceline.store.events.prediction_error import WARM_UP, StepProfile
from paceline.store.events.reader import replay
from paceline.store.events.summary import Summary
from paceline.utils.posix import fcntl

PROFILE_FILE = "hardware.toml"
"""Runs are predicted only if the working directory has this file."""

HISTORY_FILE = "ledger.jsonl"


def log_prediction(job: Job, folder: Path, log: EventLog) -> None:
    """Log a `prediction` event, or `no prediction` with the reason. Do nothing without a profile or without steps."""
    if not Path(PROFILE_FILE).is_file():
        return
    try:
        hosts = replay(folder / "events" / "launcher.jsonl", ev.Hosts)
        if job.machines == 1 and any(event.network.endswith("connections") for event in hosts):
            job = jobs.job(job, network="", link_bits_per_s=job.pace("worker", 0))  # There were no emulated hosts.
        path = folder / "events" / "worker-0.jsonl"
        events = [*replay(path, ev.Start, ev.Model), *Downsampled(replay(path, ev.Step))]
        found = predict_from_events(job, profile_file.load(PROFILE_FILE), events)
    except PacelineError as error:
        log.write("no prediction", reason=str(error))
        return
    if found is not None:
        log.write("prediction", computing=found[0], account=found[1])


def predict_from_events(job: Job, profile: Profile, worker: list[ev.TypedEvent]) -> tuple[str, StepProfile] | None:
    """Predict a run from worker 0's events. Return the source of the compute time ("profile" or "run") and the
    prediction, or None if there were no steps."""
    known = next((event for event in worker if isinstance(event, ev.Model)), None)
    steps = [event for event in worker if isinstance(event, ev.Step) and event.step >= WARM_UP]
    if known is None or not steps:
        return None
    spec = msgspec.convert(known.spec, ModelSpec)
    threads = next((event.threads for event in worker if isinstance(event, ev.Start)), 1)
    model = cpu_costs.find_model(profile, spec, threads)
    # The time of tensor parallelism and of distant machines depends on activation sizes, which no profile has.
    if model is None or job.parallel.tensor > 1 or job.machines > 1:
        return "run", predict(job, profile, spec, _observed(job, profile, steps, threads))
    return "profile", predict(job, profile, spec, cpu_costs.estimate_compute_time(job, profile, model, threads))


def append_to_history(folder: Path, job: Job, summary: Summary) -> None:
    """Append the run's prediction and measurement, if any. A file lock keeps concurrent runs' lines intact."""
    calibration = summary.calibration
    if calibration is None:
        return
    line = {"t": time.time(), "run": folder.name, "axes": _axes(job), "stolen": summary.stolen}
    line |= msgspec.to_builtins(calibration)
    with best_effort(folder), (folder.parent / HISTORY_FILE).open("ab") as file:
        fcntl.flock(file, fcntl.LOCK_EX)  # released when the file is closed
        file.write(msgspec.json.encode(line) + b"\n")
        file.flush()
        os.fsync(file.fileno())


def _axes(job: Job) -> dict[str, Any]:
    """Return the settings by which prediction errors are grouped."""
    return {
        "policy": label(job.when),
        "via": job.exchange.kind,
        "link": cpu_costs.link_kind(job),
        "placement": job.servers.placement,
        "link_bits_per_s": job.link_bits_per_s,
        "overlap": job.overlap,
        "workers": job.workers,
        "servers": job.shards,
    }


def _observed(job: Job, profile: Profile, steps: list[ev.Step], threads: int) -> ComputeTime:
    """Return worker 0's median compute time, without the slowdowns that the prediction applies again."""
    times = sorted(event.compute_s for event in steps)
    low_s, median_s, high_s = (times[len(times) * tenths // 10] for tenths in (1, 5, 9))
    together = cpu_costs.serving_costs(profile).together
    speed = cpu_costs.relative_speed(job.workers * job.parallel.ranks * threads, profile.host.cores or 1, together)
    seconds = median_s * speed / job.slow.get(0, 1.0)
    jitter = deviation(low_s, median_s, high_s)
    return ComputeTime(seconds, threads, jitter=jitter, together=together, is_observed=True)
