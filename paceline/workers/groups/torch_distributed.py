"""All-reduce over `torch.distributed`: NCCL for GPU tensors, otherwise Gloo.

Each generation has its own process group, so the script can still use the default one. The rendezvous at the first
member's store is deferred to the first operation, where it can be aborted.

PyTorch's traffic on these ports is neither authenticated nor encrypted.
"""

import contextlib
import logging
import os
import socket
import threading
import time
from collections.abc import Callable, Sequence
from concurrent import futures
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from paceline.client.routes import DIRECT_S
from paceline.costs.units import Bytes
from paceline.links import transport
from paceline.protocol import messages as m
from paceline.sums.group import GroupBroken
from paceline.utils.torch_private import gloo_options
from paceline.workers.groups import nccl
from paceline.workers.groups.nccl import has_nccl

CONNECT_TIMEOUT_S = 10.0
"""The time allowed for connecting once all members have arrived."""

ABORT_POLL_S = 0.5

MAX_PROBES = 64

FOREVER = timedelta(days=365)

ABORTED = "aborted"


class TorchGroupFactory:
    """Creates process groups for tensors on `device`. Its store listens at `address`, on the interface of `host`."""

    gpu: m.Gpu | None = None

    def __init__(self, host: str, device: torch.device | None = None) -> None:
        self._device = device or torch.device("cpu")
        listener = socket.create_server((host, 0), family=socket.AF_INET6 if ":" in host else socket.AF_INET)
        port = listener.getsockname()[1]
        self._store = dist.TCPStore(
            host, port, is_master=True, wait_for_workers=False, master_listen_fd=listener.detach()
        )
        self.address = f"{host}:{port}"
        self._reached: set[tuple[str, str]] = set()

    def group(self, group: m.Group, rank: int) -> TorchGroup:
        ranks = [member.rank for member in group.members]
        gpus = [member.gpu for member in group.members] if has_nccl(self._device) else []
        addresses = [gpu.address for gpu in gpus if gpu is not None] or [member.address for member in group.members]
        own = self._store if ranks[0] == rank else None
        index = ranks.index(rank)
        hosts = [member.host for member in group.members]
        far = {(host, address) for host, address in zip(hosts, addresses, strict=True) if host != hosts[index]}
        return TorchGroup(index, addresses, f"{group.generation}/", own, self._device, lambda: self._check_routes(far))

    def _check_routes(self, stores: set[tuple[str, str]]) -> None:
        """Raise RuntimeError unless these hosts' stores accept connections. Gloo and NCCL would wait much longer."""
        if unknown := stores - self._reached:
            with futures.ThreadPoolExecutor(min(len(unknown), MAX_PROBES), "paceline-probe") as pool:
                list(pool.map(_probe, *zip(*unknown, strict=True)))
            self._reached |= unknown

    def describe(self, group: m.Group, payload: Bytes) -> str:
        backend = "NCCL" if has_nccl(self._device) else "Gloo"
        open_ = "" if transport.is_loopback(self.address.rpartition(":")[0]) else ", unencrypted"
        return f"{payload}: {len(group.members)} ranks by {backend} of torch.distributed{open_}"

    def close(self) -> None:
        del self._store


def _probe(where: str, address: str) -> None:
    host, _, port = address.rpartition(":")
    if transport.is_foreign_loopback(host, where):
        raise RuntimeError(f"a worker on another host listens only at {address}")
    try:
        socket.create_connection((host, int(port)), DIRECT_S).close()
    except OSError as error:
        raise RuntimeError(f"cannot reach the worker at {address}: {error.strerror or error}") from None


class TorchGroup:
    """A `PeerGroup` over one process group. `addresses` are by rank. `store` is set on the member that hosts it.

    `check_routes` is called before the rendezvous, and raises RuntimeError if that cannot succeed.
    """

    def __init__(
        self,
        rank: int,
        addresses: Sequence[str],
        prefix: str,
        store: dist.Store | None,
        device: torch.device,
        check_routes: Callable[[], object] = lambda: None,
    ) -> None:
        self.rank = rank
        self.size = len(addresses)
        self.device = device
        self._addresses = addresses
        self._check_routes = check_routes
        self._store = AbortableStore(addresses, prefix, store)
        self._process_group: Any = None
        self._works: list[tuple[Any, object]] = []
        """The operations in flight, each with the tensors that it needs alive."""

    def empty(self, numel: int, dtype: torch.dtype) -> Tensor:
        return torch.empty(numel, dtype=dtype, device=self.device)

    def begin(self, values: Tensor) -> None:
        if self.size > 1:
            options = dist.AllreduceOptions()
            options.timeout = FOREVER
            self._start(values, lambda group: group.allreduce([values], options))

    def begin_exchange(self, sent: Tensor, received: Tensor) -> None:
        options = dist.AllToAllOptions()
        options.timeout = FOREVER
        rows = [int(rank != self.rank) for rank in range(self.size)]
        sent = sent.contiguous()
        self._start((sent, received), lambda group: group.alltoall_base(received, sent, rows, rows, options))

    def receiving_s(self) -> float | None:
        return None

    def finish(self) -> None:
        if self._works and has_nccl(self.device):
            self._wait(self._works[-1][0])  # NCCL keeps their order, so only this wait blocks.
        while self._works:
            self._wait(self._works[0][0])
            del self._works[0]

    def broadcast(self, values: Tensor, source: int) -> None:
        if self.size > 1:
            options = dist.BroadcastOptions()
            options.rootRank = source
            options.timeout = FOREVER
            self._start(values, lambda group: group.broadcast([values], options))
            self.finish()

    def abort(self) -> None:
        self._store.abort()
        if has_nccl(self.device) and self._process_group is not None:
            nccl.destroy_group(self._process_group, is_finished=False)

    def close(self) -> None:
        if self._works:
            self.abort()
        until_s = time.monotonic() + CONNECT_TIMEOUT_S
        for work, _ in self._works:
            while not work.is_completed() and time.monotonic() < until_s:
                time.sleep(0.001)
        if all(work.is_completed() for work, _ in self._works):
            if has_nccl(self.device) and self._process_group is not None and not self._works:
                nccl.destroy_group(self._process_group, is_finished=True)
            self._process_group = None
            self._works.clear()
            self._store.close()
        else:
            _stuck.append(self)

    def _start(self, tensors: object, start: Any) -> None:
        try:
            if self._process_group is None:
                self._process_group = self._create()
                if has_nccl(self.device):
                    self._store.set(f"arrived-{self.rank}", "")
                    self._store.wait([f"arrived-{rank}" for rank in range(self.size)])
                    nccl.connect(self._process_group, self.device, self._store.is_aborted, ABORT_POLL_S)
            self._works.append((start(self._process_group), tensors))
        except RuntimeError as error:
            raise self._broken(error) from None

    def _create(self) -> Any:
        self._check_routes()
        host = self._addresses[self.rank].rpartition(":")[0]
        if has_nccl(self.device):
            return nccl.create_group(self._store, self.rank, self.size, host)
        options = gloo_options(host, timedelta(seconds=CONNECT_TIMEOUT_S))
        return dist.ProcessGroupGloo(self._store, self.rank, self.size, options)

    def _wait(self, work: Any) -> None:
        """Wait for an operation. A Gloo wait that times out does not disturb it."""
        while True:
            try:
                if has_nccl(self.device):
                    nccl.wait(work, self._store.is_aborted, ABORT_POLL_S)
                else:
                    work.wait(timedelta(seconds=ABORT_POLL_S))
                return
            except RuntimeError as error:
                if work.is_completed() or self._store.is_aborted():
                    raise self._broken(error) from None

    def _broken(self, error: RuntimeError) -> GroupBroken:
        self.abort()
        logging.getLogger(__name__).warning("torch.distributed failed, so the workers regroup: %s", error)
        return GroupBroken(str(error).partition("\n")[0])


_stuck: list[TorchGroup] = []
"""Broken groups with unfinished operations, whose tensors must stay alive."""


class AbortableStore(dist.Store):
    """A rendezvous store whose waits can be aborted. It records Gloo's addresses so that it can abort sums too."""

    def __init__(self, addresses: Sequence[str], prefix: str, store: dist.Store | None) -> None:
        super().__init__()
        self._hosts = [address.rpartition(":")[0] for address in addresses]
        self._address = addresses[0].rpartition(":")
        self._prefix = prefix
        self._store = store
        self._listeners: set[tuple[str, int]] = set()
        self._aborted = threading.Event()

    # The Store interface

    def set(self, key: str, value: Any) -> None:
        self._record_listener(key, value)
        self._open().set(self._prefix + key, value)

    def get(self, key: str) -> bytes:
        self.wait([key])
        value = self._open().get(self._prefix + key)
        self._record_listener(key, value)
        return value

    def wait(self, keys: list[str], _timeout: timedelta | None = None) -> None:
        while not self._open().check([self._prefix + key for key in keys]):
            if self.is_aborted():
                raise RuntimeError("aborted during the rendezvous")
            time.sleep(0.001)

    # Aborting

    def is_aborted(self) -> bool:
        """Whether any member has aborted, or the first one is gone."""
        store = self._store  # Another thread may close it.
        if not self._aborted.is_set():
            with contextlib.suppress(RuntimeError):
                return store is not None and store.check([self._prefix + ABORTED])
            return True
        return True

    def abort(self) -> None:
        if self._aborted.is_set():
            return
        self._aborted.set()
        if (store := self._store) is not None:
            with contextlib.suppress(RuntimeError):
                store.set(self._prefix + ABORTED, "")
        shutdown_sockets(self._listeners)

    def close(self) -> None:
        """Release the store at once.

        Its server has a thread. A fork, such as a loader's worker, would crash if it collected the store as garbage.
        """
        self._aborted.set()
        self._store = None

    def _open(self) -> dist.Store:
        until_s = time.monotonic() + CONNECT_TIMEOUT_S
        while self._store is None:
            if self._aborted.is_set():
                raise RuntimeError("aborted before the rendezvous")
            host, _, port = self._address
            if time.monotonic() > until_s:  # The store has listened since its worker registered.
                raise RuntimeError(f"cannot reach the first member at {host}:{port}")
            with contextlib.suppress(RuntimeError):
                self._store = dist.TCPStore(host, int(port), wait_for_workers=False, timeout=timedelta(seconds=1))
        return self._store

    def _record_listener(self, key: str, value: bytes) -> None:
        """Extract a member's listening port from the socket address inside the value that Gloo stores."""
        rank = key.rpartition("/")[2]
        if rank.isdecimal() and int(rank) < len(self._hosts):
            host = self._hosts[int(rank)]
            family, behind = (socket.AF_INET6, 6) if ":" in host else (socket.AF_INET, 2)
            if (at := value.find(socket.inet_pton(family, host))) >= behind:
                self._listeners.add((host, int.from_bytes(value[at - behind : at - behind + 2], "big")))


def shutdown_sockets(listeners: set[tuple[str, int]]) -> None:
    """Shut down this process's connections on these addresses. Gloo has no other way to cancel a wait for a peer."""
    for name in os.listdir("/dev/fd"):
        try:
            copy = os.dup(int(name))
        except OSError:
            continue
        try:
            sock = socket.socket(fileno=copy)
        except OSError:
            os.close(copy)
            continue
        with sock, contextlib.suppress(OSError):  # it may not be connected, as a listening one is
            if {sock.getsockname()[:2], sock.getpeername()[:2]} & listeners:
                sock.shutdown(socket.SHUT_RDWR)
