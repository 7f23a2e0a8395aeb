"""The mesh of a worker whose ranks are joined machines, over paceline's own links.

Sending never waits for the receiver, and a control operation waits only for the ranks whose values it returns. Every
rank still announces every operation, so a rank that has taken another branch is noticed when its announcement arrives.
"""

from __future__ import annotations

import dataclasses
import threading
import time
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from typing import Any, Protocol, TypeVar

import msgspec
import torch
from torch import Tensor

from paceline.config.parallel import Parallel
from paceline.errors import FrameError, ScriptError, TimedOut
from paceline.model.tensor_bytes import as_bytes, from_bytes
from paceline.parallel.failure import FirstFailure
from paceline.parallel.mesh import CONTROL_TIMEOUT_S, SAME_CALLS, RankMesh, diverged_error

Found = TypeVar("Found")
Bytes = bytes | bytearray | memoryview

CONTROL, TENSORS = "control", "tensors"
"""The topics of control operations and of `send`. Messages of one topic and sender arrive in order."""


class PeerLinks(Protocol):
    """Carries messages to the other ranks, whose `LinkMesh.deliver` receives each exactly once."""

    def post(self, peer: int, topic: str, payload: Bytes) -> None:
        """Queue a message, and return at once. The payload must never change."""

    def wait_for_room(self, peer: int) -> None:
        """Wait while much data is queued for `peer`."""

    def is_direct(self, peer: int) -> bool:
        """Return whether messages reach `peer` without passing through the server."""


class LinkMesh(RankMesh):
    """A pipeline's ranks, which may have unlike devices. It creates no process group.

    Attributes:
        memory_bytes: The memory that the user has granted this rank, or None to measure it.
        on_ample_memory: Is called if the stages leave much memory unused.
        waits: The number of control operations in which this rank needed another rank's value.
        waited_s: The time that this rank has waited for messages.
        machines: The number under which the links and the user know each rank. It is the rank until `keep`.
        on_leaving: Receives the numbers of the machines that leave. On those machines, it must not return.
        find_grad: Returns what carries out `torch.autograd.grad` for weights, or None if the current way cannot.
    """

    def __init__(
        self,
        parallel: Parallel,
        rank: int,
        links: PeerLinks,
        device: torch.device,
        first_failure: FirstFailure | None = None,
    ) -> None:
        super().__init__(parallel, rank, device, first_failure)
        self.links, self.spans_hosts, self.waits = links, True, 0
        self.memory_bytes: int | None = None
        self.on_ample_memory: Callable[[], object] = lambda: None
        self.machines, self.waited_s = list(range(self.size)), 0.0
        self.on_leaving: Callable[[list[int]], object] = lambda _: None
        self.find_grad: Callable[[], Callable[..., Sequence[torch.Tensor | None]] | None] = lambda: None
        self._is_closed = False
        self.peers = [peer for peer in range(self.size) if peer != rank]
        self._inbox: defaultdict[tuple[int, str], deque[Bytes]] = defaultdict(deque)
        self._changed, self._news = threading.Condition(), 0
        self._unconfirmed: dict[int, deque[str]] = {peer: deque() for peer in self.peers}
        """The names of the operations that this rank has started, and that a peer has not announced yet."""
        self._latest: dict[int, msgspec.Raw] = {}
        self.first_failure.subscribe(lambda _: self._notify())

    def deliver(self, machine: int, topic: str, payload: Bytes) -> None:
        """Accept a message. Any thread may call this."""
        with self._changed:
            self._inbox[machine, topic].append(payload)
            self._notify()

    def post(self, peer: int, topic: str, payload: Bytes, waits_for_room: bool = False) -> None:
        """Queue a message for another rank. The payload must never change."""
        if waits_for_room:
            self.links.wait_for_room(self._machine(peer))
        self.links.post(self._machine(peer), topic, payload)

    def _machine(self, peer: int) -> int:
        """A negative number stands for the server."""
        return peer if peer < 0 else self.machines[peer]

    def keep(self, ranks: Sequence[int]) -> None:
        """Continue with these ranks only, and number them from 0. All ranks call this, and the leader is kept."""
        self.barrier("leaving machines out")
        self.on_leaving([machine for rank, machine in enumerate(self.machines) if rank not in ranks])
        self.machines, self.rank = [self.machines[rank] for rank in ranks], ranks.index(self.rank)
        self.size, self.parallel = len(ranks), dataclasses.replace(self.parallel, pipeline=len(ranks))
        self.peers = [peer for peer in range(self.size) if peer != self.rank]
        self._unconfirmed = {peer: deque() for peer in self.peers}

    def close(self) -> None:
        """Make further waits raise, because the links are gone."""
        self._is_closed = True
        self._notify()

    def has_message(self, peer: int, topic: str) -> bool:
        """Return whether `take` would return at once."""
        return bool(self._inbox.get((self._machine(peer), topic)))

    def take(self, peer: int, topic: str) -> Bytes:
        """Wait for the next message of this topic from `peer`, and return it."""
        self.wait(lambda: self.has_message(peer, topic), works=peer >= 0)
        with self._changed:
            payload = (queue := self._inbox[self._machine(peer), topic]).popleft()
            if not queue:
                del self._inbox[self._machine(peer), topic]
        return payload

    def wait(self, find: Callable[[], Found | None], works: bool = True) -> Found:
        """Return the first true result of `find`, which is called after each message.

        If the rank `works`, it spends the time on its `backlog`.

        Raises:
            ScriptError: Another rank has announced a different operation.
            PacelineError: The worker has failed.
        """
        while True:
            with self._changed:
                self._confirm()
                if found := find():
                    return found
                if (error := self.first_failure.error) is not None:
                    raise error
                if self._is_closed:
                    what = "the model is used after its machines have left the run, and each holds only its stages"
                    raise ScriptError(what, "use it before leaving, or load the run's weights into a new model")
                news = self._news
            if works and self.backlog.work():
                continue
            with self._changed:
                began_s = time.perf_counter()
                has_news = self._news != news or self._changed.wait(CONTROL_TIMEOUT_S)
                self.waited_s += time.perf_counter() - began_s
            if not has_news:
                raise TimedOut(f"rank {self.rank} of a worker waited in vain at {self.last_call!r}", SAME_CALLS)

    def _notify(self) -> None:
        with self._changed:
            self._news += 1
            self._changed.notify_all()

    def _confirm(self) -> None:
        """Match the peers' announcements with this rank's operations, and keep each peer's latest value."""
        for peer, names in self._unconfirmed.items():
            while names and self.has_message(peer, CONTROL):
                body = self._inbox[self._machine(peer), CONTROL].popleft()
                name, self._latest[peer] = msgspec.msgpack.decode(body, type=tuple[str, msgspec.Raw])
                if name != (own := names.popleft()):
                    raise diverged_error({self.rank: own, peer: name})

    def _exchange(self, name: str, value: Any, sources: Sequence[int]) -> list[msgspec.Raw]:
        self._latest[self.rank] = msgspec.Raw(msgspec.msgpack.encode(value))
        if not self.peers:
            return [self._latest[self.rank] for _ in sources]
        body = msgspec.msgpack.encode((name, self._latest[self.rank]))
        for peer in self.peers:
            self._unconfirmed[peer].append(name)
            self.post(peer, CONTROL, body)
        awaited = [self._unconfirmed[source] for source in sources if source != self.rank]
        self.waits += bool(awaited)
        self.wait(lambda: not any(awaited))
        return [self._latest[source] for source in sources]

    def send(self, raw: Tensor, peer: int) -> None:
        self.post(peer, TENSORS, bytes(as_bytes(raw)), waits_for_room=True)

    def receive(self, raw: Tensor, peer: int) -> None:
        if len(payload := self.take(peer, TENSORS)) != raw.numel():
            raise FrameError(f"rank {peer} sent {len(payload)} bytes where {raw.numel()} were expected", SAME_CALLS)
        raw.copy_(from_bytes(payload, torch.uint8, raw.shape))

    def broadcast_bytes(self, raw: Tensor, source: int = 0) -> None:
        if source != self.rank:
            self.receive(raw, source)
            return
        for peer in self.peers:
            self.send(raw, peer)
