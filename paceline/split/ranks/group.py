"""Form the mesh of a multi-rank worker."""

import contextlib
import os
import socket
from collections.abc import Callable, Iterator
from datetime import timedelta

import torch
import torch.distributed as dist

from paceline.errors import AddressError, JobError, PacelineError, ScriptError, TrainError
from paceline.job import Job
from paceline.links import transport
from paceline.links.transport.interfaces import interface_of
from paceline.model.allocator import LARGE_TENSOR_BYTES, PIPELINE_TENSOR_BYTES, STEP_SLACK_BYTES, release_freed_tensors
from paceline.split.ranks.lifetime import GroupLifetime
from paceline.split.ranks.links import FormMesh, RankLinks
from paceline.split.torch_mesh import TorchMesh
from paceline.train.device import select_device
from paceline.utils.log import notice


class RankGroup(GroupLifetime):
    """The ranks of one host or cluster. Call `lead` or `follow`, which set `mesh`, and finally `close`.

    `local_rank` selects the device.
    """

    mesh: TorchMesh

    def __init__(self, job: Job, worker: int, rank: int, local_rank: int) -> None:
        if dist.is_initialized():
            what = f"parallel = {job.parallel} needs torch.distributed's default process group, which already exists"
            raise ScriptError(what, "remove init_process_group() from the script, and join one run per process")
        self.links = RankLinks(worker, rank, job.parallel.ranks, job.lease_s)
        self._job = job
        self._local_rank = local_rank
        super().__init__(self.links.failure)

    def lead(self, listener: socket.socket, token: bytes, check: Callable[[], object] = lambda: None) -> None:
        """Wait for the followers on `listener`. `check` raises if one of them cannot start."""
        with self.starting():
            is_local = self.links.gather(listener, token, self._job.start_s, check)
            host = "127.0.0.1" if is_local else self.links.own_host
            if self._job.tls == "on" and not transport.is_loopback(host):
                what = 'tls = "on" with a worker that spans hosts: torch.distributed encrypts nothing'
                raise JobError(what, 'keep each worker on one host, or set tls = "auto" on a network that you trust')
            sock, _ = transport.bind(transport.network_address(host, 0, "off"))
            port = sock.getsockname()[1]
            store = dist.TCPStore(host, port, is_master=True, wait_for_workers=False, master_listen_fd=sock.detach())
            self.links.send(FormMesh(host, port))
            self._form_mesh(store, host)

    def follow(self, address: str, token: bytes, retry_s: float = 0.0) -> None:
        """Connect to the leader, which may take `retry_s` to start listening at `address`."""
        with self.starting():
            start_s = self._job.start_s
            found = self.links.follow(transport.connect(address, token, start_s, retry_s), start_s)
            store = dist.TCPStore(found.host, found.port, timeout=timedelta(seconds=start_s))
            self._form_mesh(store, found.host if transport.is_loopback(found.host) else self.links.own_host)

    @contextlib.contextmanager
    def starting(self) -> Iterator[None]:
        """If the block raises, fail the other ranks, close the group, and raise the worker's first error."""
        failure = self.links.failure
        try:
            yield
        except BaseException as error:
            explained = explain_start_error(self.links.worker, error)
            failure.report(error if isinstance(error, PacelineError) else failure.wait(0.5) or explained)
            self.close()
            if failure.error is None or failure.error is error or not isinstance(error, Exception):
                raise
            raise failure.error from error

    def _close_links(self) -> None:
        """The process groups remain, so that a script can still evaluate its model."""
        self.links.close()

    def _form_mesh(self, store: dist.Store, host: str) -> None:
        device = select_device(self._local_rank)
        if not has_collectives(device):
            notice(f"torch.distributed does not support {device.type}, so the split model trains on the CPU")
            device = torch.device("cpu")
        if device.type == "cpu":
            is_only_pipeline = self._job.parallel.pipeline == self._job.parallel.ranks
            large_bytes = PIPELINE_TENSOR_BYTES if is_only_pipeline else LARGE_TENSOR_BYTES
            release_freed_tensors(large_bytes, least_slack_bytes=STEP_SLACK_BYTES)
        if interface := interface_of(host):  # By default, Gloo listens wherever the host's name resolves.
            os.environ.setdefault("GLOO_SOCKET_IFNAME", interface)
            if not (transport.is_loopback(host) and self._job.is_open and self._job.max_workers > 1):
                os.environ.setdefault("NCCL_SOCKET_IFNAME", interface)  # It also binds NCCL between workers.
        self.mesh = TorchMesh(self._job.parallel, self.links.rank, store, device, first_failure=self.links.failure)
        name = str(torch.cuda.get_device_properties(device).uuid) if device.type == "cuda" else ""
        self.mesh.spans_hosts = not transport.is_loopback(host)
        check_devices(self.mesh.all_gather("devices", name))


def has_collectives(device: torch.device) -> bool:
    """PyTorch lists Gloo as the backend of Apple's MPS, but implements no collective for it."""
    return device.type != "mps" and device.type in dist.Backend.default_device_backend_map


def explain_start_error(worker: int, error: BaseException) -> PacelineError:
    """Blame the network only for the errors of sockets and of torch.distributed. Gloo raises plain RuntimeErrors."""
    is_gloo = isinstance(error, RuntimeError) and "gloo" in str(error).lower()
    if is_gloo or isinstance(error, OSError | dist.DistError):
        fix = "open all TCP ports between their hosts, or choose the network with GLOO_SOCKET_IFNAME"
        return AddressError(f"the ranks of worker {worker} cannot connect: {error!r}", fix)
    fix = "if their devices are at fault, set PACELINE_DEVICE=cpu to train on the CPU"
    return TrainError(f"the ranks of worker {worker} cannot start: {error!r}", fix)


def check_devices(gpus: list[str]) -> None:
    """Raise JobError unless all ranks use the CPU (""), or each has its own GPU, as NCCL requires."""
    if any(gpus) and (count := len(set(filter(None, gpus)))) < len(gpus):
        what = f"the {len(gpus)} ranks of a worker need one GPU each, but have {count} in total"
        raise JobError(what, 'use fewer ranks, or set CUDA_VISIBLE_DEVICES="" to train on the CPU')
