"""Derive the single-worker baseline of a comparison from a finished distributed run."""

from __future__ import annotations

from pathlib import Path

from paceline import job as jobs
from paceline.artifacts.events.event_log import paths, stream
from paceline.config import presets
from paceline.job import Job

LABEL = "one worker"

RESET = (
    "most_workers", "servers", "assignment", "on_loss", "slow", "piece_bytes", "link", "link_bits_per_s", "network",
    "lanes", "listen", "host", "port", "tls", "replicas", "machines",
)  # fmt: skip
"""Settings beyond the algorithm that only a distributed run needs."""


def baseline_job(job: Job, reference: Path) -> tuple[Job, bool]:
    """Return the job that trains as `job` does on one worker, and whether its global batch is known to be the same.

    Batch sizes are read from `reference`, a run of `job`, because a script may compute them from the rank or the world
    size. A job with gradient accumulation keeps the size of its micro-batches, which memory usually limits.
    """
    events = {
        name: {event["kind"]: event for event in stream(path, "start", "loader", "model")}
        for name, path in paths(reference).items()
        if name.startswith("worker-")
    }
    first = events.get("worker-0", {})
    sizes = [found["loader"]["batch_size"] for found in events.values() if "loader" in found]
    batch_size = sum(sizes) if len(sizes) >= job.workers and all(sizes) else 0
    accumulate = job.accumulate
    if accumulate > 1 and batch_size % job.workers == 0:
        batch_size, accumulate = batch_size // job.workers, accumulate * job.workers
    defaults = Job()
    settings = presets.PLAIN | {key: getattr(defaults, key) for key in RESET}
    if job.machines > 1:  # One machine runs the model whole.
        settings["parallel"] = {"blocks": job.parallel.blocks}
    if not ("model" in first and first["model"]["spec"].get("tables")):  # sparse tables exist only on servers
        settings |= {"via": "allreduce", "overlap": "none"}  # The optimizer steps in place, and nothing is sent.
    if (job.network or job.link_bits_per_s) and "start" in first:  # each worker stood for a whole machine
        settings["threads"] = first["start"]["threads"]
    alone = jobs.job(job, **settings, workers=1, batch_size=batch_size, accumulate=accumulate)
    return alone, bool(batch_size) or accumulate == job.accumulate * job.workers
