"""The mesh of a worker whose ranks are joined machines, over paceline's own links.

Sending never waits for the receiver, and a control operation waits only for the ranks whose values it returns. Every
rank still announces every operation to its neighbours, which notice if it has taken another branch.

An exception cannot leave a machine waiting. One that the script does not catch ends the run. After one that it catches,
the machine's next operation is a barrier, which only machines with an exception at the same place pass. A machine that
waits for a tensor never reaches that barrier, so the machines also notice when all of them wait.
"""

from __future__ import annotations

import contextlib
import dataclasses
import threading
import time
from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NoReturn, Protocol, TypeVar

import msgspec
import torch
from torch import Tensor

from paceline.config.parallel import Parallel
from paceline.errors import FrameError, PacelineError, ScriptError, TimedOut
from paceline.model.tensor_bytes import as_bytes, from_bytes
from paceline.parallel.control_rounds import Announcement, ControlRounds, Outgoing, is_tree, routes
from paceline.parallel.deadlock import DeadlockDetector, Traffic
from paceline.parallel.failure import FirstFailure
from paceline.parallel.meetings import POLL_S, MachineMeetings
from paceline.parallel.mesh import CONTROL_TIMEOUT_S, SAME_CALLS, RankMesh
from paceline.parallel.program_line import at_line, program_line

Found = TypeVar("Found")
Bytes = bytes | bytearray | memoryview

CONTROL, TENSORS = "control", "tensors"
"""The topics of control operations and of `send`. Messages of one topic and sender arrive in order."""

RELAYED = "relayed"
"""The topic that wraps a message of `spread`, with its source's rank and the machines of all ranks."""

RAISED = "raised"
"""The topic on which a machine describes an exception, for the error with which the others may have to end."""

STALLED = "stalled"
"""The topic on which a waiting machine sends its `Traffic`."""

PATIENCE_S = 5.0
"""A rank that hears nothing for so long looks for a deadlock."""

PATIENCE_AFTER_EXCEPTION_S = 0.1

MAX_EXCEPTION_CHARACTERS = 1000

CAUGHT_FIX = "prevent the exception, such as by leaving out that batch before the model's call, or use --workers 1"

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


class Lender(Protocol):
    """Reads and writes the whole tensor of a `TensorShard` that other machines hold. See `solo/lending.py`."""

    def read(self, shard: Any) -> Tensor: ...
    def write(self, shard: Any, whole: Tensor) -> None: ...


class LinkMesh(RankMesh):
    """A pipeline's ranks, which may have unlike devices. It creates no process group.

    Attributes:
        memory_bytes: The memory that the user has granted this rank, or None to measure it.
        on_ample_memory: Is called if the stages leave much memory unused.
        waits: The number of control operations in which this rank needed another rank's value.
        waited_s: The time that this rank has waited for messages.
        machines: The number under which the links and the user know each rank. It is the rank until `keep`.
        on_leaving: Receives the numbers of the machines that leave. On those machines, it must not return.
        listeners: By topic, a function that takes its messages and their machines at once, in the links' thread.
        find_grad: Returns what carries out `torch.autograd.grad` for weights, or None if the current way cannot.
        lending: Reaches other machines' weights in a solo call. It exists once the model is split.
    """

    meetings: MachineMeetings
    lending: Lender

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
        self.listeners: dict[str, Callable[[int, Bytes], object]] = {}
        self.meetings = MachineMeetings(self)
        self._is_closed = False
        self.peers = [peer for peer in range(self.size) if peer != rank]
        self._inbox: defaultdict[tuple[int, str], deque[Bytes]] = defaultdict(deque)
        self._changed, self._news = threading.Condition(), 0
        self._rounds, self._own_machine = ControlRounds(rank, self.size), rank
        self._deadlocks = DeadlockDetector()
        self._failed_places: list[str] = []
        """Where this machine has raised since its latest operation."""
        self._exceptions: list[str] = []
        """Describes the exceptions of any machine after which the machines have not met yet."""
        self._divergence: ScriptError | None = None
        self.first_failure.subscribe(lambda _: self._notify())

    def deliver(self, machine: int, topic: str, payload: Bytes) -> None:
        """Accept a message, and pass on what other ranks need of it, also while the script's thread is busy."""
        if topic == STALLED:
            with self._changed:
                self._deadlocks.stalled[machine] = msgspec.msgpack.decode(payload, type=Traffic)
            return
        self._accept(machine, topic, payload)
        with self._changed:  # It counts only once it has had all its effects.
            self._deadlocks.received[machine] += 1

    def _accept(self, machine: int, topic: str, payload: Bytes) -> None:
        if topic == RELAYED:
            source, machines, topic, content = _RELAYED.decode(payload)
            self._relay(source, machines, payload)
            machine, payload = machines[source], content
        if topic == CONTROL:
            self._advance(lambda: self._rounds.receive(_ANNOUNCEMENTS.decode(payload)))
            return
        if (listener := self.listeners.get(topic)) is not None:
            listener(machine, payload)
            return
        with self._changed:
            if topic == RAISED:
                self._exceptions.append(msgspec.msgpack.decode(payload, type=str))
            else:
                self._inbox[machine, topic].append(payload)
            self._notify()

    def post(self, peer: int, topic: str, payload: Bytes, waits_for_room: bool = False) -> None:
        """Queue a message for another rank. The payload must never change."""
        if waits_for_room:
            self.links.wait_for_room(self._machine(peer))
        self._post(self._machine(peer), topic, payload)

    def _post(self, machine: int, topic: str, payload: Bytes) -> None:
        with self._changed:
            self._deadlocks.sent[machine] += 1
        self.links.post(machine, topic, payload)

    @property
    def sent_messages(self) -> int:
        """The number of messages that this machine has sent to the others."""
        return sum(self._deadlocks.sent[machine] for machine in self.machines)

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
                self._post(machines[peer], RELAYED, wrapped)

    def _machine(self, peer: int) -> int:
        """A negative number stands for the server."""
        if peer >= self.size:
            raise ScriptError("the program reads an output of a machine that has left", "call the model again")
        return peer if peer < 0 else self.machines[peer]

    def keep(self, ranks: Sequence[int]) -> None:
        """Continue with these ranks only, and number them from 0. All ranks call this, and the leader is kept."""
        self.barrier("leaving machines out")
        self.on_leaving([machine for rank, machine in enumerate(self.machines) if rank not in ranks])
        self.renumber(ranks)

    def renumber(self, ranks: Sequence[int]) -> None:
        """Do this rank's part of `keep`, without communication."""
        self.machines, self.rank = [self.machines[rank] for rank in ranks], ranks.index(self.rank)
        self.size, self.parallel = len(ranks), dataclasses.replace(self.parallel, pipeline=len(ranks))
        self.peers = [peer for peer in range(self.size) if peer != self.rank]
        self._rounds.rank, self._rounds.size = self.rank, self.size
        self._rounds.machines = self.machines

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
                divergence = self._rounds.error
                if divergence is None and (found := find()):
                    return found
                news = self._news
                failure = self.first_failure.error
                is_closed = self._is_closed
            if divergence is not None:
                self.fail_diverged(divergence)
            if failure is not None:
                raise failure
            if is_closed:
                what = "the model is used after its machines have left the run, and each holds only its stages"
                raise ScriptError(what, "use it before leaving, or load the run's weights into a new model")
            if not (works and (self.backlog.work() or self.meetings.serve())):
                self._await_news(news, is_for_peers=works)

    def _await_news(self, seen: int, is_for_peers: bool) -> None:
        began_s = time.monotonic()
        has_stalled = False
        meetings = self.meetings
        patience_s = min(STALL_S, PATIENCE_AFTER_EXCEPTION_S if self._exceptions else PATIENCE_S)
        while not self._wait_for_news(seen, min(patience_s, POLL_S) if meetings.is_active else patience_s):
            waited_s = time.monotonic() - began_s
            if waited_s > CONTROL_TIMEOUT_S:
                raise TimedOut(f"rank {self.rank} of a worker waited in vain at {self.last_call!r}", SAME_CALLS)
            if waited_s >= STALL_S and not has_stalled:
                has_stalled = True
                self._advance(self._rounds.on_stall)
            meetings.check_absence()
            if not (is_for_peers and self.peers and self._is_deadlocked(seen)):
                continue
            if meetings.resolves_deadlock:
                meetings.resolve_deadlock()
                return
            if waited_s >= patience_s:
                what = f"the machines have diverged: all wait, {self._deadlocks.places(self.machines)}"
                self.fail_diverged(ScriptError(what, SAME_CALLS))

    def _is_deadlocked(self, seen: int) -> bool:
        """Tell the other machines that this one is waiting, and return whether all are for good."""
        detector = self._deadlocks
        with self._changed:
            if self._news != seen:
                return False
            traffic = detector.traffic(at_line(f"after {self.last_call!r}", program_line()))
            is_new = traffic != detector.stalled.get(self._own_machine)
            detector.stalled[self._own_machine] = traffic
            is_deadlocked = detector.is_deadlocked(self.machines)
        # The others must not end the run over a deadlock that this machine resolves.
        for peer in self.peers if is_new and not self.meetings.resolves_deadlock else ():
            self.links.post(self._machine(peer), STALLED, msgspec.msgpack.encode(traffic))
        return is_deadlocked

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
                self._post(machines[peer], CONTROL, msgspec.msgpack.encode(announcement))

    def _exchange(self, name: str, value: Any, sources: Sequence[int]) -> list[msgspec.Raw]:
        own, rounds = msgspec.Raw(msgspec.msgpack.encode(value)), self._rounds
        if not self.peers:
            return [own for _ in sources]
        if self._divergence is not None:
            raise self._divergence
        if self.meetings.is_solo:
            raise self.meetings.needs_others(name)
        if self._failed_places:
            self._meet_after_exceptions()
        self._advance(lambda: rounds.start(name, own, sources, program_line()))
        self.waits += any(source != self.rank for source in sources)
        self.wait(lambda: len(rounds.values) == len(sources))
        return [rounds.values[source] for source in sources]

    # Exceptions -------------------------------------------------------------------------------------------------------

    @contextlib.contextmanager
    def sharing_exceptions(self, place: str, is_own_work: bool = False) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            self.on_exception(error, place, is_own_work)
            raise

    def on_exception(self, error: Exception, place: str, is_own_work: bool = False) -> None:
        """See `sharing_exceptions`. It ends nothing yet, so that an uncaught exception is the run's own error."""
        if not self.peers or self.first_failure.error is not None or self._is_closed:
            return
        if not self._failed_places:
            cause = error.what if isinstance(error, PacelineError) else str(error)
            text = cause[:MAX_EXCEPTION_CHARACTERS].encode(errors="backslashreplace").decode()
            description = f"machine {self._own_machine} raised {type(error).__name__} in {place}: {text}"
            with self._changed:
                self._exceptions.append(description)
            for peer in self.peers:
                self.post(peer, RAISED, msgspec.msgpack.encode(description))
        self._failed_places.append(f"{place} of machine {self._own_machine}" if is_own_work else place)

    @property
    def is_between_passes(self) -> bool:
        """Whether this machine has left no shared pass or gradient sum unfinished."""
        return not (self._failed_places or self.backlog.is_accumulating)

    def _meet_after_exceptions(self) -> None:
        name = f"an exception in {', '.join(self._failed_places)}"
        self._failed_places = []
        self._exchange(name, None, range(self.size))
        with self._changed:  # Each machine has described one. A fast one may have raised again since.
            del self._exceptions[: self.size]

    def await_failure(self) -> NoReturn:
        """End with another machine's exception, which this one cannot raise. That machine's own report comes first."""
        self.barrier(f"the end of machine {self._own_machine}, after another's exception")
        raise AssertionError("no other machine makes that call")

    def fail_diverged(self, error: ScriptError) -> NoReturn:
        """End the run, even if the script catches the error. An exception that has led to it is named instead."""
        if self._divergence is None:
            if self._exceptions:
                what = f"{self._exceptions[0]}. The script went on, but the machines had not all raised it there"
                error = ScriptError(what, CAUGHT_FIX)
            self._divergence = error
            self.report_failure(error)
        raise self._divergence

    # Tensors ----------------------------------------------------------------------------------------------------------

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
