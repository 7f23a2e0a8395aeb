"""The all-reduce backend, `via = "allreduce"`: workers sum their gradients, and each applies the update.

Read `worker.py`, which follows the protocol, then `operations.py`, through which it reaches the tensors.
`replica_operations.py` implements that interface with the other modules. For a `codec`, start at `compression.py`.
"""

import torch

from paceline.client.connection import Client
from paceline.config import backends
from paceline.job import Job
from paceline.store.events.time_breakdown import Meter
from paceline.train.exchange.interfaces import Exchange
from paceline.workers.allreduce.replica_operations import ReplicaOperations
from paceline.workers.allreduce.worker import AllReduceExchange
from paceline.workers.groups.factory import DeviceGroupFactory, GlooGroupFactory, GroupFactory, NativeGroupFactory


def worker_side(job: Job, client: Client, meter: Meter) -> Exchange:
    """Create the all-reduce exchange for a worker."""
    operations = ReplicaOperations(
        job, client, meter, lambda device: group_factory(job, client.own_host, client, device), can_compress=True
    )
    return AllReduceExchange(client, meter, operations)


def in_place_of_servers(job: Job, client: Client, meter: Meter, is_local: bool) -> Exchange:
    """Create the exchange of a run that has chosen all-reduce by itself. `is_local` means that it has one host.

    Traffic between hosts stays encrypted, as it is with servers.
    """

    def listen(device: torch.device) -> GroupFactory:
        factory: GroupFactory = NativeGroupFactory(client.own_host, client, job.tls)
        if device.type != "cpu":
            may_use_nccl = job.tls == "off" or (is_local and job.tls != "on")
            factory = DeviceGroupFactory(factory, "127.0.0.1" if is_local else client.own_host, device, may_use_nccl)
        return factory

    if client.reconnector is not None:
        client.reconnector.has_peers = True
    return AllReduceExchange(client, meter, ReplicaOperations(job, client, meter, listen, can_compress=True))


def group_factory(job: Job, host: str, client: Client, device: torch.device) -> GroupFactory:
    """Listen for peers on `host`, over the transport that the job selects."""
    assert isinstance(job.exchange, backends.AllReduce)
    over = job.exchange.over
    inner: GroupFactory = NativeGroupFactory(host, client, job.tls, links_all=job.codec not in ("none", "auto"))
    if over == "torch":
        inner = GlooGroupFactory(host, inner)
    may_use_nccl = over != "links" and job.tls != "on"  # NCCL cannot encrypt
    return inner if device.type == "cpu" else DeviceGroupFactory(inner, host, device, may_use_nccl)
