"""Connect the processes of a worker with several ranks when it joins a run that is already being served.

With `parallel`, one *worker* (a model replica) consists of several processes, its *ranks*. Rank 0 is the *leader*. Only
it takes a *slot*, a worker's place in the run, from *server 0*, the run's main server. The other ranks are *followers*.
They begin with only the run's *invitation* (its address and secret token) and a *key* that names their worker:

1. In `lead`, the leader opens a port, and announces it to server 0 under the key.
2. In `follow`, each follower asks server 0 for that key until it gets the address, and connects to the leader.
3. The ranks form their `torch.distributed` groups, and `share_spec` gives them the leader's *spec*: the run's settings
   (the *job*), its folder and its servers.

All this happens before the script trains, and there are two ways in:

- `paceline join`, Ray and Spark call `lead`, with a function that starts the followers. Those call `follow`.
- A *launcher* (torchrun, srun or mpirun) starts all processes itself, and each calls `join_launched`.

Ranks that join one by one from separate machines (the `machines` setting) meet in `joined_machine.py` instead, which
uses only `share_spec`.
"""

import atexit
import functools
import hmac
import math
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
from paceline.client.join_handshake import find_leader, holding_slot
from paceline.client.machine_links import reachable_host
from paceline.client.reconnection import RESTART_FIX, RestartRequired
from paceline.client.run_files import RunFolder
from paceline.errors import AddressError, AuthError, JobError, TimedOut
from paceline.job import Job
from paceline.launching.cluster.invitation import Invitation
from paceline.launching.cluster.launcher_environment import RankInfo
from paceline.launching.processes.setup import configure_process, share_cores
from paceline.launching.processes.spec import ProcessSpec, follower_log
from paceline.links import transport
from paceline.protocol import messages as m
from paceline.protocol.lifecycle.state_machine import Role
from paceline.run.launcher.joined_worker import JoinedRank, Slot
from paceline.run.session.lifecycle_driver import LifecycleDriver
from paceline.split.failure import RankLost
from paceline.split.ranks.checkpoint_copy import copy_to_followers
from paceline.split.ranks.group import RankGroup
from paceline.split.ranks.lifetime import GroupLifetime
from paceline.split.ranks.links import Preempted
from paceline.utils import signals

POLL_S = 0.1
"""The interval at which a follower asks server 0 for its leader."""

StartFollowers = Callable[[str, RankGroup], Callable[[], object]]
"""Starts a group's followers, given the leader's key. Returns a function that raises if one of them has exited."""


def served_job(invitation: str) -> Job:
    """Return the settings of the run that the invitation names, without taking a slot."""
    run = Invitation.read(invitation)
    reply = find_leader(run.address, run.token, key="")  # For a key without a leader, server 0 sends the run's job.
    return jobs.job(**reply.job)  # It builds a `Job` from a dict of settings.


def with_own_split(job: Job, settings: Mapping[str, Any]) -> Job:
    """Return the run's job with a joining worker's own `parallel` settings. Raises JobError if they may not differ."""
    own = jobs.job(job, **settings)  # A copy of `job` with these settings replaced.
    what = f"this worker has parallel = {own.parallel}, and the run has parallel = {job.parallel}"
    if own.parallel.tensor != job.parallel.tensor:
        raise JobError(what, f"workers may differ in fsdp and pipeline only: set tensor = {job.parallel.tensor}")
    # `via` says how workers average their gradients. Servers store whole tensors, however a worker splits the model.
    # In an all-reduce, each rank needs peers with the same shards.
    is_same_split = own.parallel.fsdp == job.parallel.fsdp and own.parallel.pipeline == job.parallel.pipeline
    if job.via != "servers" and not is_same_split:
        raise JobError(what, f'via = "{job.via}" needs the same split on all workers: use it, or via = "servers"')
    return own


def count_workers(job: Job, launched: RankInfo) -> int:
    """Return the number of workers that the processes of torchrun, srun or mpirun form.

    Raises:
        JobError: The processes do not divide into whole workers, or the job has `machines`.
    """
    size = job.parallel.ranks
    if job.machines > 1:
        what = f"machines = {job.machines} under {launched.launcher}, which connects the processes itself"
        raise JobError(what, f"set only pipeline = {size}, or use `paceline serve` and `paceline join`")
    if launched.world % size:
        world_size = f"the world size of {launched.launcher} is {launched.world}"
        what = f"{world_size}, but parallel = {job.parallel} needs {size} ranks"
        next_multiple = math.ceil(launched.world / size) * size
        raise JobError(f"{what} for each worker", f"start a multiple of {size}, such as {next_multiple}")
    return launched.world // size


def join_launched(
    invitation: str, launched: RankInfo, job: Job, acquire: Callable[[int], Slot], launch_id: str = ""
) -> JoinedRank:
    """Join as a process of torchrun, srun or mpirun, whose consecutive ranks form the workers of `job`.

    With two ranks in a worker, the launcher's ranks 0 and 1 are one worker, and 2 and 3 the next. 0 and 2 lead.

    Args:
        invitation: The run's invitation, as text.
        launched: This process's position among those of the launcher.
        job: The settings, whose `parallel` gives the number of ranks in a worker.
        acquire: Takes a slot, given the worker's index in this launch. Only leaders call it.
        launch_id: Keeps the keys of several launches apart if they join the same run.
    """
    count_workers(job, launched)  # It raises if the processes do not form whole workers.
    worker_index, rank = divmod(launched.rank, job.parallel.ranks)
    key = f"{launch_id}/{worker_index}"  # All ranks of a worker derive the same key without talking to each other.
    if rank > 0:
        return follow(invitation, key, rank, launched)
    has_several_hosts = launched.local_world < launched.world
    return lead(acquire(worker_index), key=key, launched=launched, may_span_hosts=has_several_hosts)


# The leader -----------------------------------------------------------------------------------------------------------


def lead(
    slot: Slot,
    start_followers: StartFollowers | None = None,
    key: str = "",
    launched: RankInfo | None = None,
    may_span_hosts: bool = False,
) -> JoinedRank:
    """Become rank 0 of the slot's worker, and wait for its followers. A worker of one rank is complete already.

    Args:
        slot: What server 0 has granted, with the run's spec and the `link` to that server. An error gives it back.
        start_followers: Starts the followers, unless a launcher has done so.
        key: The name under which the followers ask for this leader. By default, it is random.
        launched: This process's position under torchrun, srun or mpirun.
        may_span_hosts: Whether followers may be on other hosts. Otherwise the leader listens only on loopback.

    Raises:
        RestartRequired: The server closed the slot's link before all followers had arrived.
    """
    spec = slot.spec
    job = spec.to_job()
    if job.parallel.ranks == 1:
        return JoinedRank(slot)
    server_link = slot.link
    assert server_link is not None
    key = key or secrets.token_hex(8)

    with slot.released_on_error():
        group = _create_group(job, worker=spec.index, rank=0, leader_local_rank=spec.local_rank, launched=launched)
        with group.starting():  # An error in this block reaches the other ranks, and closes the group.
            host = reachable_host(server_link, job) if may_span_hosts else "127.0.0.1"
            any_free_port = 0
            listener, address = transport.bind(transport.network_address(host, any_free_port, job.tls))
            announcement = m.Leader(
                key=key, address=address, worker=spec.index, job=spec.job, local_rank=spec.local_rank
            )
            # Server 0 takes a slot back after `lease_s` of silence, and the followers may need longer to start. So this
            # sends the announcement, and then heartbeats from a thread.
            with holding_slot(server_link, announcement, period_s=job.lease_s / 4):
                check_followers = None if start_followers is None else start_followers(key, group)
                check = functools.partial(_check_followers_can_arrive, server_link, check_followers)
                group.lead(listener, _worker_token(spec.token, key), check)  # It returns once all have connected.
                spec = share_spec(group, spec, spec.token, launched)
    return JoinedRank(slot._replace(spec=spec), group)


def _check_followers_can_arrive(server_link: socket.socket, check_followers: Callable[[], object] | None) -> None:
    """Raise if the followers can never arrive. The leader calls this while it waits for them."""
    # Polling finds a closed link without reading from it. Only Linux has POLLRDHUP. On other systems, the next
    # heartbeat causes POLLHUP, which `poll` always reports.
    poller = select.poll()
    poller.register(server_link, getattr(select, "POLLRDHUP", 0))
    is_link_closed = bool(poller.poll(0))
    if is_link_closed:
        # A restarted server does not know this leader, so the followers would ask for it in vain.
        raise RestartRequired("server 0 closed the link while the ranks of this worker were starting", RESTART_FIX)
    if check_followers is not None:
        check_followers()


# The followers --------------------------------------------------------------------------------------------------------


def follow(invitation: str, key: str, rank: int, launched: RankInfo | None = None) -> JoinedRank:
    """Become rank `rank` of the worker whose leader announces `key`. The other arguments are as in `join_launched`.

    Raises:
        TimedOut: The leader could not be reached within the job's `start_s`.
    """
    run = Invitation.read(invitation)
    group, job = _reach_leader(run, key, rank, launched)
    with group.starting():
        spec = share_spec(group, None, run.token, launched)
    lifecycle = _leave_signals_to_leader(group, job)
    # A follower has no slot of its own, so this one describes its leader's, without the link to server 0.
    slot = Slot(spec=spec, link=None, folder=RunFolder(Path(spec.folder)), log=follower_log(spec))
    return JoinedRank(slot, group, lifecycle)


def _leave_signals_to_leader(group: RankGroup, job: Job) -> LifecycleDriver:
    """Ignore Ctrl-C, which the leader handles for all ranks. If the run saves checkpoints, pass SIGTERM on to it.

    Returns:
        The object that answers this process's signals from now on.
    """
    saves_checkpoints = any(job.saves)
    lifecycle = LifecycleDriver(Role.FOLLOWER, saves_checkpoints)
    lifecycle.pass_on_sigterm = lambda: group.links.send(Preempted())
    signals.ignore(signals.SIGINT)
    if saves_checkpoints:
        lifecycle.listen(signals.SIGTERM)
    return lifecycle


def _reach_leader(run: Invitation, key: str, rank: int, launched: RankInfo | None) -> tuple[RankGroup, Job]:
    """Ask server 0 for the leader until it admits this rank. Return the complete group, and the worker's job."""
    began_s = time.monotonic()
    reason = "it has not joined the run"
    while True:
        leader = find_leader(run.address, run.token, key)
        job = jobs.job(**leader.job)
        if leader.address:  # It is empty until a leader has announced this key.
            configure_process(job.threads)
            group = _create_group(
                job, worker=leader.worker, rank=rank, leader_local_rank=leader.local_rank, launched=launched
            )
            try:
                group.follow(leader.address, _worker_token(run.token, key))
            except (AddressError, AuthError, RankLost) as error:
                if group.links.is_complete:  # The leader had admitted all ranks, so the worker itself has failed.
                    raise
                # After a restart, server 0 at first names the previous leader, which is gone or has all its followers.
                reason = error.what
            else:
                return group, job
        if time.monotonic() - began_s > job.start_s:
            what = f"rank {rank} of a worker did not reach its rank 0 within {job.start_s:g} s: {reason}"
            raise TimedOut(what, "check that process's output, or raise start_s")
        time.sleep(POLL_S)


# All ranks ------------------------------------------------------------------------------------------------------------


def _create_group(job: Job, worker: int, rank: int, leader_local_rank: int, launched: RankInfo | None) -> RankGroup:
    """Create this rank's end of the worker's connections. Its local rank, as under torchrun, selects its device."""
    if launched is not None and launched.has_local_rank:
        local_rank = launched.local_rank
    elif leader_local_rank >= 0:  # Server 0 has given the leader an index within its host. Otherwise it is -1.
        local_rank = leader_local_rank + rank
    else:
        local_rank = worker * job.parallel.ranks + rank
    return RankGroup(job, worker=worker, rank=rank, local_rank=local_rank)


def share_spec(group: GroupLifetime, spec: ProcessSpec | None, token: bytes, launched: RankInfo | None) -> ProcessSpec:
    """Give all ranks the leader's spec, their share of the CPU cores, and any checkpoint. This is a collective.

    Args:
        group: The connected ranks.
        spec: On the leader, its description of the run: the job, the folder and the servers. Followers pass None.
        token: The run's secret, which each rank knows from its invitation.
        launched: This process's position under torchrun, srun or mpirun.

    Returns:
        The leader's spec with this rank's own number, threads and checkpoint folder.
    """
    mesh = group.mesh  # It offers the collectives among this worker's ranks. Each call has a name.
    # `torch.distributed` encrypts nothing, so the token is not sent.
    without_token = None if spec is None else msgspec.structs.replace(spec, token=b"")
    shared = mesh.broadcast(without_token, name="spec", kind=ProcessSpec)

    own_host = transport.host()
    ranks_here = mesh.all_gather("hosts", own_host).count(own_host)
    launched_here = 1 if launched is None else launched.local_world  # It includes the processes of other workers.
    processes_here = max(ranks_here, launched_here)
    share_cores(processes_here, torch.get_num_threads())  # It sets PyTorch's number of threads.

    spans_hosts = ranks_here < mesh.size
    if shared.checkpoint and spans_hosts:  # The checkpoint to resume from is a folder on the leader's host.
        worker_index = shared.index
        checkpoint = copy_to_followers(mesh, shared.checkpoint, worker_index, group.cleanup)
        shared = msgspec.structs.replace(shared, checkpoint=checkpoint)
    if isinstance(group, RankGroup):  # The groups of `joined_machine.py` do not use `torch.distributed`.
        atexit.register(_close_mesh, group, owner_pid=os.getpid())
    return msgspec.structs.replace(shared, rank=mesh.rank, token=token, threads=torch.get_num_threads())


def _close_mesh(group: RankGroup, owner_pid: int) -> None:
    """Stop the threads of `torch.distributed` before the interpreter ends."""
    if os.getpid() != owner_pid:  # A forked child has inherited this exit handler.
        return
    nccl_may_block = group.mesh.failure() is not None and group.mesh.device.type != "cpu"
    if not nccl_may_block:
        group.mesh.close()


def _worker_token(run_token: bytes, key: str) -> bytes:
    """Derive a worker's token, so that a follower cannot enter another worker that has reused its leader's port."""
    return hmac.digest(run_token, key.encode(), "sha256")
