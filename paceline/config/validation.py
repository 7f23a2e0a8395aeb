"""Reject jobs whose settings are out of range. `combinations` has the features that exclude each other."""

import dataclasses
import math
import os
from typing import Any

from paceline.config import combinations, hosts
from paceline.config.local_sgd import Outer
from paceline.errors import JobError
from paceline.links.endpoints import read_endpoints
from paceline.utils.user_input import check_nesting

MIN_BITS_PER_S = 10_000.0
RANGES = {
    "workers": (1, 1_000_000), "most_workers": (0, 1_000_000), "lanes": (1, 64), "threads": (0, 4096),
    "accumulate": (1, math.inf), "piece_bytes": (1, math.inf), "keep": (1, math.inf), "batch_size": (0, math.inf),
    "recompute": (0, math.inf), "machines": (1, 64), "fewest_machines": (0, 64), "max_restarts": (0, math.inf),
    "remote_devices": (0, 64),
}  # fmt: skip
MAX_SERVERS = 65_535
MAX_NAME_BYTES = 255

DDP_SETTINGS = (
    "ddp", "command", "workers", "max_restarts", "codec", "autotune", "listen", "advertise", "tls", "network",
    "offer_project", "name", "runs", "threads", "lease_s", "reconnect_s", "stop_s", "hosts", "remote_python",
    "remote_folder", "remote_devices", "send", "env",
)  # fmt: skip
"""The settings that apply with `ddp`. The program itself decides what the others would."""
MAX_DDP_RANKS = 64


def check(job: Any) -> None:
    """Raise JobError for the first invalid setting of a Job."""
    hosts.check(job)
    _check_ddp(job)
    _check_ranges(job)
    _check_range_of_machines(job)
    combinations.require("plain loop", job)
    for step in (_check_local_sgd, job.paths.check, _check_links):
        step(job)


def _check_ddp(job: Any) -> None:
    if not job.ddp:
        if job.max_restarts:
            raise JobError(f"max_restarts = {job.max_restarts} without ddp", "add --ddp, or use on_failure")
        return
    if not job.command:
        raise JobError("ddp needs a command", "use `paceline run --ddp --workers 2 -- python train.py`")
    if job.machines > 1:
        raise JobError(f"machines = {job.machines} with ddp", f"give the number of ranks as --workers {job.machines}")
    if job.max_workers > min(job.workers, MAX_DDP_RANKS):
        count = job.workers if job.workers == job.max_workers else f"{job.workers}:{job.max_workers}"
        raise JobError(f"workers = {count} with ddp", f"give one number of ranks, up to {MAX_DDP_RANKS}")
    defaults = type(job)()
    for each in dataclasses.fields(job):
        is_changed = getattr(job, each.name) != getattr(defaults, each.name)
        if is_changed and each.name not in (*DDP_SETTINGS, "most_workers"):
            others = ", ".join(DDP_SETTINGS[2:]).replace("autotune", 'preset = "auto"')
            fix = f"leave it out, because the program trains and saves by itself. These apply: {others}"
            raise JobError(f"{each.name} has no meaning with ddp", fix)


def _check_ranges(job: Any) -> None:
    for key, (low, high) in RANGES.items():
        if not low <= (value := getattr(job, key)) <= high:
            bound = f"{low} or more" if value < low else f"{low} to {high:,}"
            raise JobError(f"{key} = {value}", f"{key} must be {bound}")
    for key in ("lease_s", "start_s", "stop_s"):
        if not (value := getattr(job, key)) > 0:
            raise JobError(f"{key} = {value}", f"{key} must be more than 0 seconds")
    if not job.reconnect_s >= 0:
        raise JobError(f"reconnect_s = {job.reconnect_s}", "reconnect_s must be 0 or more seconds")
    if job.saves[0] < 0:
        raise JobError(f"save_every = {job.save_every}", 'give a number of updates, a time such as "60s", or "auto"')
    for rank, factor in job.slow.items():
        if not 0 <= rank < job.max_workers:
            raise JobError(f"slow names worker {rank}", f"workers are 0 to {job.max_workers - 1}")
        if not 1 <= factor < math.inf:
            raise JobError(f"slow.{rank} = {factor}", "give a factor of 1 or more")
    if job.name in (".", "..") or {os.sep, "\0"} & set(job.name):
        raise JobError(f"name = {job.name!r}", "give a single folder name, and set `runs` to choose its location")
    if len(job.name.encode(errors="replace")) > MAX_NAME_BYTES:
        raise JobError(f"name = {job.name[:40]!r}... is too long", f"use at most {MAX_NAME_BYTES} bytes")
    if job.shards > MAX_SERVERS:
        raise JobError(f"the job has {job.shards} servers", f"use at most {MAX_SERVERS:,}")
    if shares := job.parallel.shares or job.parallel.turns:
        key = "shares" if job.parallel.shares else "turns"
        what = f"parallel.{key} = {list(shares)}"
        if len(shares) != job.machines or job.machines == 1:
            fix = f"give one share for each machine, as in machines = 2 with {key} = 3,1"
            raise JobError(f"{what} with machines = {job.machines}", fix)
        if job.max_workers > 1:
            other = f"workers = {job.max_workers}"
            raise JobError(f"{what} with {other}, which needs machines that form a pipeline", "leave one of them out")
    if job.parallel.automatic and job.machines == 1:
        raise JobError("parallel.automatic without machines", "set machines = 2, or leave it out")
    if job.machines > 1 and not job.parallel.ranks == job.parallel.pipeline == job.machines:
        fix = f"each machine runs one pipeline rank: set parallel = pipeline={job.machines}, or machines = 1"
        raise JobError(f"machines = {job.machines} with parallel = {job.parallel}", fix)
    check_nesting(job.args, "args")


def _check_range_of_machines(job: Any) -> None:
    what = f"machines = {job.fewest_machines}:{job.machines}"
    if job.fewest_machines > job.machines:
        raise JobError(what, 'give the minimum first, as in "1:4"')
    if not job.has_elastic_machines:
        return
    if job.max_workers > 1:
        raise JobError(f"{what} with workers = {job.max_workers}", "give a range only to workers, or use one worker")
    needs_checkpoints = "the machines change through a checkpoint, so leave it out, or give one number of machines"
    if job.on_failure in ("stop", "continue"):
        raise JobError(f'{what} with on_failure = "{job.on_failure}"', needs_checkpoints)


def _check_local_sgd(job: Any) -> None:
    most = job.interval.most
    if job.outer:
        Outer.parse(job.outer)
    if not job.uses_local_steps and (job.parts, job.delay, job.mix) != (1, 0, 1.0):
        raise JobError("parts, delay or mix with every = 1", "they apply to local SGD: set every to 2 or more")
    if not 1 <= job.parts <= most:
        what = f"parts = {job.parts} with every = {job.every!r}"
        raise JobError(what, f"give 1 to {most}: a step sends at most one fragment")
    if not 0 <= job.delay * job.parts < max(2, most):
        what = f"delay = {job.delay} with every = {job.every!r} and {job.parts} parts"
        raise JobError(what, "a fragment must return before the next is sent: give less than every / parts")
    if not 0 < job.mix <= 1:
        raise JobError(f"mix = {job.mix}", "give more than 0 and at most 1")


def _check_links(job: Any) -> None:
    last_port = 65536 - job.shards
    if not 0 <= job.port <= last_port:
        raise JobError(f"port = {job.port}", f"give 1 to {last_port}, or 0 for free ports")
    host, _, port = job.listen.rpartition(":")
    if job.listen and not (host and port.isdecimal() and int(port) <= last_port):
        raise JobError(f"listen = {job.listen!r}", 'write it as HOST:PORT, as in "0.0.0.0:7000"')
    if job.advertise:
        read_endpoints("advertise", job.advertise, default_port=0)
        if not job.listen:
            raise JobError(f"advertise = {job.advertise!r} without listen", 'add listen, such as "0.0.0.0:7000"')
    if job.link_bits_per_s and not MIN_BITS_PER_S <= job.link_bits_per_s < math.inf:
        fix = f"give {MIN_BITS_PER_S:g} or more bits per second, which heartbeats need, or 0 for no limit"
        raise JobError(f"link_bits_per_s = {job.link_bits_per_s:g}", fix)
    for key, default in (("lanes", 1), ("host", "127.0.0.1"), ("port", 0)):
        if getattr(job, key) != default and not job.over_tcp:
            raise JobError(f"{key} = {getattr(job, key)!r} without TCP", f'{key} is for link = "tcp"')
