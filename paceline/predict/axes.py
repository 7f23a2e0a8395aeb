"""The choices in a job that decide about a step's time."""

from __future__ import annotations

from typing import Any

from paceline.job import Job, label
from paceline.via import AllReduce


def link_of(job: Job) -> str:
    """The kind of link that a job's processes use on one host: "shm", "unix" or "tcp"; so does Gloo."""
    over_gloo = isinstance(job.exchange, AllReduce) and job.exchange.over == "torch"
    return "tcp" if job.over_tcp or over_gloo else "shm" if job.shares_memory else "unix"


def axes(job: Job) -> dict[str, Any]:
    """The choices by which a ledger is read."""
    return {
        "policy": label(job.when),
        "via": job.exchange.kind,
        "link": link_of(job),
        "placement": job.servers.placement,
        "link_bits_per_s": job.link_bits_per_s,
        "overlap": job.overlap,
        "workers": job.workers,
        "servers": job.shards,
    }
