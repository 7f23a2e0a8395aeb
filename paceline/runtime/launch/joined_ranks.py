"""Join a served run as one rank of a worker. The leader takes the slot, and followers find it through server 0."""

from __future__ import annotations

import atexit
import functools
import hmac
import os
import secrets
import select
import socket
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import msgspec
import torch

from paceline import job as jobs
from paceline import signals
from paceline.comm import transport
from paceline.errors import AddressError, AuthError, JobError, TimedOut
from paceline.exchange.client.join_handshake import find_leader, holding_slot
from paceline.exchange.client.reconnection import RESTART_FIX, RestartRequired
from paceline.exchange.client.run_files import RunFolder
from paceline.job import Job
from paceline.parallel.failure import RankLost
from paceline.protocol import messages as m
from paceline.protocol.lifecycle.state_machine import Role
from paceline.runtime.cluster.invitation import Invitation
from paceline.runtime.cluster.launcher_environment import RankInfo
from paceline.runtime.launch.joined_worker import JoinedRank, Slot
from paceline.runtime.process.lifecycle_driver import LifecycleDriver
from paceline.runtime.process.setup import configure_process, share_cores
from paceline.runtime.process.spec import ProcessSpec, follower_log
from paceline.split_worker.machines.links import reachable_host
from paceline.split_worker.ranks.checkpoint_copy import copy_to_followers
from paceline.split_worker.ranks.group import RankGroup
from paceline.split_worker.ranks.lifetime import GroupLifetime
from paceline.split_worker.ranks.links import Preempted

POLL_S = 0.1

StartFollowers = Callable[[str, RankGroup], Callable[[], object]]
"""Starts a group's followers, given the leader's key. Returns a function that raises if one of them has exited."""


def served_job(invited: str) -> Job:
    """Return the job of a served run, without taking a slot."""
    run = Invitation.read(invited)
    return jobs.job(**find_leader(run.address, run.token, "").job)


def with_own_split(job: Job, settings: Mapping[str, Any]) -> Job:
    """Return the run's job with a joining worker's own `parallel` settings. Raises JobError if they may not differ."""
    own = jobs.job(job, **settings)
    what = f"this worker has parallel = {own.parallel}, and the run has parallel = {job.parallel}"
    if own.parallel.tensor != job.parallel.tensor:
        raise JobError(what, f"workers may differ in fsdp and pipeline only: set tensor = {job.parallel.tensor}")
    is_same_shape = (own.parallel.fsdp, own.parallel.pipeline) == (job.parallel.fsdp, job.parallel.pipeline)
    if job.via != "servers" and not is_same_shape:
        raise JobError(what, f'via = "{job.via}" needs the same split on all workers: use it, or via = "servers"')
    return own


def count_workers(job: Job, place: RankInfo) -> int:
    """Return the number of workers that an external launcher's processes form. Raises JobError if some remain."""
    size = job.parallel.ranks
    if job.machines > 1:
        what = f"machines = {job.machines} under {place.launcher}, which connects the processes itself"
        raise JobError(what, f"set only pipeline = {size}, or use `paceline serve` and `paceline join`")
    if place.world % size:
        what = f"the world size of {place.launcher} is {place.world}, but parallel = {job.parallel} needs {size} ranks"
        raise JobError(
            f"{what} for each worker", f"start a multiple of {size}, such as {-(-place.world // size) * size}"
        )
    return place.world // size


def join_launched(
    invited: str, place: RankInfo, job: Job, acquire: Callable[[int], Slot], launch_id: str = ""
) -> JoinedRank:
    """Join as a process of torchrun, srun or mpirun, whose consecutive ranks form the workers of `job`.

    Leaders call `acquire` with their worker's index in the launch. `launch_id` tells several launches of a run apart.
    """
    count_workers(job, place)
    index, rank = divmod(place.rank, job.parallel.ranks)
    key = f"{launch_id}/{index}"
    if rank:
        return follow(invited, key, rank, place)
    return lead(acquire(index), key=key, place=place, may_span_hosts=place.local_world < place.world)


def lead(
    slot: Slot,
    start_followers: StartFollowers | None = None,
    key: str = "",
    place: RankInfo | None = None,
    may_span_hosts: bool = False,
) -> JoinedRank:
    """Form the slot's worker with the followers that ask for `key`. A one-rank worker is complete already.

    Raises:
        RestartRequired: The server closed the slot's link before all followers had arrived.
    """
    spec, job = slot.spec, slot.spec.to_job()
    if job.parallel.ranks == 1:
        return JoinedRank(slot)
    assert slot.link is not None
    key = key or secrets.token_hex(8)
    with slot.released_on_error():
        group = _create_group(job, spec.index, 0, spec.local_rank, place)
        with group.starting():
            host = reachable_host(slot.link, job) if may_span_hosts else "127.0.0.1"
            listener, address = transport.bind(transport.network_address(host, 0, job.tls))
            leader = m.Leader(key, address, spec.index, spec.job, spec.local_rank)
            with holding_slot(slot.link, leader, job.lease_s / 4):
                check = start_followers(key, group) if start_followers is not None else lambda: None
                group.lead(listener, _token(spec.token, key), functools.partial(_check_start, slot.link, check))
                spec = share_spec(group, spec, spec.token, place)
    return JoinedRank(slot._replace(spec=spec), group)


def _check_start(link: socket.socket, check_followers: Callable[[], object]) -> None:
    """A restarted server does not know this leader, so its followers would ask for it in vain."""
    poller = select.poll()
    poller.register(link, getattr(select, "POLLRDHUP", 0))  # Elsewhere, the next heartbeat causes POLLHUP.
    if poller.poll(0):
        raise RestartRequired("server 0 closed the link while the ranks of this worker were starting", RESTART_FIX)
    check_followers()


def follow(invited: str, key: str, rank: int, place: RankInfo | None = None) -> JoinedRank:
    """Become rank `rank` of the worker whose leader announces `key`. That leader also handles this rank's signals."""
    run = Invitation.read(invited)
    group, job = _reach_leader(run, key, rank, place)
    with group.starting():
        spec = share_spec(group, None, run.token, place)
    lifecycle = LifecycleDriver(Role.FOLLOWER, any(job.saves))
    lifecycle.pass_on_sigterm = lambda: group.links.send(Preempted())
    signals.ignore(signals.SIGINT)
    if any(job.saves):
        lifecycle.listen(signals.SIGTERM)
    return JoinedRank(Slot(spec, None, RunFolder(Path(spec.folder)), follower_log(spec)), group, lifecycle)


def _reach_leader(run: Invitation, key: str, rank: int, place: RankInfo | None) -> tuple[RankGroup, Job]:
    """Poll for the leader. After a restart, the server first names the previous one, which is gone or complete."""
    began_s, reason = time.monotonic(), "it has not joined the run"
    while True:
        leader = find_leader(run.address, run.token, key)
        job = jobs.job(**leader.job)
        if leader.address:
            configure_process(job.threads)
            group = _create_group(job, leader.worker, rank, leader.local_rank, place)
            try:
                group.follow(leader.address, _token(run.token, key))
            except (AddressError, AuthError, RankLost) as error:
                if group.links.is_complete:
                    raise
                reason = error.what
            else:
                return group, job
        if time.monotonic() - began_s > job.start_s:
            what = f"rank {rank} of a worker did not reach its rank 0 within {job.start_s:g} s: {reason}"
            raise TimedOut(what, "check that process's output, or raise start_s")
        time.sleep(POLL_S)


def _create_group(job: Job, worker: int, rank: int, leader_local_rank: int, place: RankInfo | None) -> RankGroup:
    first = leader_local_rank if leader_local_rank >= 0 else worker * job.parallel.ranks
    return RankGroup(job, worker, rank, place.local_rank if place and place.has_local_rank else first + rank)


def share_spec(group: GroupLifetime, spec: ProcessSpec | None, token: bytes, place: RankInfo | None) -> ProcessSpec:
    """Give all ranks the leader's spec and their share of the cores. The token stays off the unencrypted mesh."""
    mesh = group.mesh
    shared = mesh.broadcast(spec and msgspec.structs.replace(spec, token=b""), name="spec", kind=ProcessSpec)
    neighbours = mesh.all_gather("hosts", transport.host()).count(transport.host())
    share_cores(max(neighbours, place.local_world if place is not None else 1), torch.get_num_threads())
    if shared.checkpoint and neighbours < mesh.size:
        checkpoint = copy_to_followers(mesh, shared.checkpoint, shared.index, group.cleanup)
        shared = msgspec.structs.replace(shared, checkpoint=checkpoint)
    if isinstance(group, RankGroup):
        atexit.register(_close_mesh, group, os.getpid())
    return msgspec.structs.replace(shared, rank=mesh.rank, token=token, threads=torch.get_num_threads())


def _close_mesh(group: RankGroup, owner: int) -> None:
    """Stop the backends' threads before the interpreter ends. After a failure, NCCL could block in this call."""
    if os.getpid() == owner and (group.mesh.failure() is None or group.mesh.device.type == "cpu"):
        group.mesh.close()


def _token(run_token: bytes, key: str) -> bytes:
    """Derive a worker's token, so that a follower cannot enter another worker that has reused its leader's port."""
    return hmac.digest(run_token, key.encode(), "sha256")
