"""The mesh of a worker whose ranks are joined machines, over paceline's own links.

Sending never waits for the receiver, and a control operation waits only for the ranks whose values it returns. Every
rank still announces every operation to its neighbours, which notice if it has taken another branch.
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
from paceline.parallel.control_rounds import Announcement, ControlRounds, Outgoing, is_tree, routes
from paceline.parallel.failure import FirstFailure
from paceline.parallel.mesh import CONTROL_TIMEOUT_S, SAME_CALLS, RankMesh

Found = TypeVar("Found")
Bytes = bytes | bytearray | memoryview

CONTROL, TENSORS = "control", "tensors"
"""The topics of control operations and of `send`. Messages of one topic and sender arrive in order."""

RELAYED = "relayed"
"""The topic that wraps a message of `spread`, with its source's rank and the machines of all ranks."""

STALL_S = 30.0
"""A rank that hears nothing for so long tells all others at which operation it is."""

_ANNOUNCEMENTS = msgspec.msgpack.Decoder(Announcement)
_RELAYED = msgspec.msgpack.Decoder(tuple[int, list[int], str, memoryview])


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
        self._rounds, self._own_machine = ControlRounds(rank, self.size), rank
        self.first_failure.subscribe(lambda _: self._notify())

    def deliver(self, machine: int, topic: str, payload: Bytes) -> None:
        """Accept a message, and pass on what other ranks need of it, also while the script's thread is busy."""
        if topic == RELAYED:
            source, machines, topic, content = _RELAYED.decode(payload)
            self._relay(source, machines, payload)
            machine, payload = machines[source], content
        if topic == CONTROL:
            self._advance(lambda: self._rounds.receive(_ANNOUNCEMENTS.decode(payload)))
            return
        with self._changed:
            self._inbox[machine, topic].append(payload)
            self._notify()

    def post(self, peer: int, topic: str, payload: Bytes, waits_for_room: bool = False) -> None:
        """Queue a message for another rank. The payload must never change."""
        if waits_for_room:
            self.links.wait_for_room(self._machine(peer))
        self.links.post(self._machine(peer), topic, payload)

    def spread(self, topic: str, payload: Bytes) -> None:
        """Send a message to all other ranks, through this one's neighbours. One of `post` may overtake it."""
        if is_tree(self.size):
            self._relay(self.rank, self.machines, msgspec.msgpack.encode((self.rank, self.machines, topic, payload)))
        else:
            for peer in self.peers:
                self.post(peer, topic, payload)

    def _relay(self, source: int, machines: list[int], wrapped: Bytes) -> None:
        """The message names the machines, because its source may have finished `keep` before this rank."""
        for peer, sources in routes(machines.index(self._own_machine), len(machines)).items():
            if source in sources:
                self.links.post(machines[peer], RELAYED, wrapped)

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
        self._rounds.rank, self._rounds.size = self.rank, self.size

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
                self._rounds.raise_if_diverged()
                if found := find():
                    return found
                if (error := self.first_failure.error) is not None:
                    raise error
                if self._is_closed:
                    what = "the model is used after its machines have left the run, and each holds only its stages"
                    raise ScriptError(what, "use it before leaving, or load the run's weights into a new model")
                news = self._news
            if (works and self.backlog.work()) or self._wait_for_news(news, STALL_S):
                continue
            self._advance(self._rounds.on_stall)
            if not self._wait_for_news(news, CONTROL_TIMEOUT_S):
                raise TimedOut(f"rank {self.rank} of a worker waited in vain at {self.last_call!r}", SAME_CALLS)

    def _wait_for_news(self, seen: int, timeout_s: float) -> bool:
        with self._changed:
            began_s = time.perf_counter()
            has_news = self._changed.wait_for(lambda: self._news != seen, timeout_s)
            self.waited_s += time.perf_counter() - began_s
        return has_news

    def _notify(self) -> None:
        with self._changed:
            self._news += 1
            self._changed.notify_all()

    def _advance(self, event: Callable[[], Outgoing]) -> None:
        """Send outside the lock, because the links hold their own lock when they call `deliver`."""
        with self._changed:
            known = len(self._rounds.values)
            outgoing, machines = event(), self.machines
            if len(self._rounds.values) > known or self._rounds.error is not None:
                self._notify()
        for peer, announcement in outgoing:
            if peer is None:
                self.spread(CONTROL, msgspec.msgpack.encode(announcement))
            else:
                self.links.post(machines[peer], CONTROL, msgspec.msgpack.encode(announcement))

    def _exchange(self, name: str, value: Any, sources: Sequence[int]) -> list[msgspec.Raw]:
        own, rounds = msgspec.Raw(msgspec.msgpack.encode(value)), self._rounds
        if not self.peers:
            return [own for _ in sources]
        self._advance(lambda: rounds.start(name, own, sources))
        self.waits += any(source != self.rank for source in sources)
        self.wait(lambda: len(rounds.values) == len(sources))
        return [rounds.values[source] for source in sources]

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
