"""The job settings that determine step time."""

from __future__ import annotations

from typing import Any

from paceline.config.backends import AllReduce
from paceline.job import Job, label


def link_kind(job: Job) -> str:
    """Return the transport that a job uses within one host: "shm", "unix" or "tcp". Gloo uses TCP."""
    over_gloo = isinstance(job.exchange, AllReduce) and job.exchange.over == "torch"
    return "tcp" if job.over_tcp or over_gloo else "shm" if job.shares_memory else "unix"


def axes(job: Job) -> dict[str, Any]:
    """Return the settings by which prediction errors are grouped."""
    return {
        "policy": label(job.when),
        "via": job.exchange.kind,
        "link": link_kind(job),
        "placement": job.servers.placement,
        "link_bits_per_s": job.link_bits_per_s,
        "overlap": job.overlap,
        "workers": job.workers,
        "servers": job.shards,
    }
