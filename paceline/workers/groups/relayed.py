"""All-reduce over the links to the servers, so that workers need not reach each other.

Each chunk goes to one server, which returns the members' sum (see `run/server/allreduce_relay.py`).
"""

from collections import deque

import torch
from torch import Tensor

from paceline.client.connection import Client
from paceline.costs.units import Bytes
from paceline.links.transport import BufferPool
from paceline.model.tensor_bytes import as_bytes, dtype_name, from_bytes
from paceline.protocol import messages as m
from paceline.sums.group import Group, GroupBroken
from paceline.workers.groups.device_staging import StagedGroup

Inbox = dict[tuple[int, int], memoryview]
"""Received chunks by generation and number. A broadcast can arrive before this worker has entered its group."""


class RelayedGroupFactory:
    """Creates the groups of a worker whose sums pass through `servers` servers."""

    address = m.RELAYED
    gpu: m.Gpu | None = None

    def __init__(self, client: Client, servers: int, device: torch.device) -> None:
        self._client = client
        self._servers = servers
        self._device = device
        self._inbox: Inbox = {}
        self._generation = -1
        pool = BufferPool()
        client.route(m.Relayed, self._receive, self._inbox.clear, lambda _, nbytes: pool.take(nbytes))

    def _receive(self, _: int, message: m.Relayed, payload: memoryview) -> None:
        if message.generation >= self._generation:
            self._inbox[message.generation, message.number] = payload

    def _enter(self, generation: int) -> None:
        self._generation = generation
        for key in [key for key in self._inbox if key[0] < generation]:
            del self._inbox[key]

    def group(self, group: m.Group, rank: int) -> Group:
        self._client.call(self._enter, group.generation)
        relayed = RelayedGroup(self._client, self._servers, self._inbox, group, rank)
        return relayed if self._device.type == "cpu" else StagedGroup(relayed)

    def describe(self, group: m.Group, payload: Bytes) -> str:
        return "the servers relay the sums, and each worker steps the script's own optimizer"

    def close(self) -> None:
        """The client owns the links."""


class RelayedGroup:
    """A `Group` in host memory. Its waits end with the client's: when a member or a server fails or times out."""

    device = torch.device("cpu")

    def __init__(self, client: Client, servers: int, inbox: Inbox, group: m.Group, rank: int) -> None:
        self.rank = [member.rank for member in group.members].index(rank)
        self.size = len(group.members)
        self._client = client
        self._servers = servers
        self._inbox = inbox
        self._generation = group.generation
        self._members = tuple((member.rank, member.incarnation) for member in group.members)
        self._count = 0
        self._pending: deque[tuple[int, Tensor]] = deque()
        self._is_aborted = False

    def empty(self, numel: int, dtype: torch.dtype) -> Tensor:
        return torch.empty(numel, dtype=dtype, device="cpu")

    def begin(self, values: Tensor) -> None:
        for number, chunk in self._split(values):
            self._send(number, chunk, is_sum=True)
            self._pending.append((number, chunk))

    def finish(self) -> None:
        while self._pending:
            self._receive(*self._pending.popleft())

    def broadcast(self, values: Tensor, source: int) -> None:
        for number, chunk in self._split(values):
            if self.rank == source:
                self._send(number, chunk.clone(), is_sum=False)  # the caller may overwrite it before it is sent
            else:
                self._receive(number, chunk)

    def abort(self) -> None:
        self._is_aborted = True

    def close(self) -> None:
        self._pending.clear()

    def _split(self, values: Tensor) -> list[tuple[int, Tensor]]:
        """Number the chunks of a tensor. Every member counts alike."""
        if self._is_aborted:
            raise GroupBroken("the group was aborted")
        if self.size == 1 or not values.numel():
            return []
        chunks = list(enumerate(values.view(-1).split(m.CHUNK_BYTES // values.itemsize), self._count))
        self._count += len(chunks)
        return chunks

    def _send(self, number: int, chunk: Tensor, is_sum: bool) -> None:
        message = m.Relay(self._generation, number, self._members, dtype_name(chunk.dtype), is_sum)
        priority, server = divmod(number, self._servers)
        self._client.send_to_shards([(server, priority, message, [as_bytes(chunk)])])

    def _receive(self, number: int, chunk: Tensor) -> None:
        key = self._generation, number
        self._client.wait(lambda: key in self._inbox or self._is_aborted)
        if key not in self._inbox:
            raise GroupBroken("the group was aborted")
        chunk.copy_(from_bytes(self._inbox.pop(key), chunk.dtype, chunk.shape))
