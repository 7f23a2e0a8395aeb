"""Messages and collectives between joined machines, over paceline's own links instead of `torch.distributed`.

Several machines can form one *worker*, that is, one replica of the model. Each runs the same script as one rank, and
has one `LinkMesh`. The mesh offers two kinds of traffic:

- *Messages* are bytes under a *topic*, which is like a tag in MPI. `post` sends one without waiting for the receiver,
  and `take` waits for one. Gradients and activations travel this way.
- *Control operations* are the small, named collectives of `RankMesh`, such as `all_gather` and `broadcast`. One waits
  only for the ranks whose values it returns. Every rank still announces every operation to its neighbours, which
  notice if its script has taken another branch. The machines have then *diverged*, which ends the run.

Two threads use the mesh. The links' thread calls `deliver` with each arriving message. The script's thread sends, and
blocks only in `wait`, unless it asks to wait for room on a link.

`wait` raises instead of hanging if the machines have diverged, which it finds out in three ways:

1. Another rank announces a different control operation.
2. After an exception that the script has caught, a machine's next operation is a barrier that is named after the place
   of the exception. Only machines that have raised at the same place pass it. For the others, this is case 1.
3. A machine that waits for a tensor announces nothing. So each machine that has waited for a while tells the others how
   many messages it has sent and received. If all wait and the counts match, nothing is on its way: that is a deadlock.
"""

import contextlib
import dataclasses
import threading
import time
from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NoReturn, Protocol

import msgspec
import torch
from torch import Tensor

from paceline.config.parallel import Parallel
from paceline.errors import FrameError, PacelineError, ScriptError, TimedOut
from paceline.model.tensor_bytes import as_bytes, from_bytes
from paceline.protocol.deadlock import DeadlockDetector, Traffic
from paceline.split.control_rounds import Announcement, ControlRounds, Outgoing, is_tree, routes
from paceline.split.failure import FirstFailure
from paceline.split.meetings import POLL_S, MachineMeetings
from paceline.split.mesh import CONTROL_TIMEOUT_S, SAME_CALLS, RankMesh
from paceline.utils.program_line import at_line, program_line

Bytes = bytes | bytearray | memoryview

CONTROL = "control"
"""The topic of control operations. Messages of one topic and sender arrive in order."""

TENSORS = "tensors"
"""The topic of `send` and `receive`."""

RELAYED = "relayed"
"""The topic of a `_Relayed` message."""

RAISED = "raised"
"""The topic on which a machine describes an exception, for the error with which the others may have to end."""

WAITING = "stalled"
"""The topic on which a waiting machine sends its `Traffic`, the counts by which a deadlock is recognized."""

PATIENCE_S = 5.0
"""A rank that hears nothing for so long looks for a deadlock."""

PATIENCE_AFTER_EXCEPTION_S = 0.1
"""Replaces `PATIENCE_S` once a machine has raised an exception, after which a deadlock is likely."""

MAX_EXCEPTION_CHARACTERS = 1000

CAUGHT_FIX = "prevent the exception, such as by leaving out that batch before the model's call, or use --workers 1"

STALL_S = 30.0
"""A rank that hears nothing for so long announces its latest operation to all ranks, and not only to its neighbours."""


class _Relayed(msgspec.Struct, array_like=True):
    """Wraps a message of `spread`, which the machines pass on to each other.

    Attributes:
        source: The rank that has sent it first.
        machines: The machine number of each rank, as the source knows them. When machines leave, the source may have
            renumbered the ranks before a receiver has.
    """

    source: int
    machines: list[int]
    topic: str
    payload: memoryview


_ANNOUNCEMENTS = msgspec.msgpack.Decoder(Announcement)
_RELAYED = msgspec.msgpack.Decoder(_Relayed)


class BackgroundLinks(Protocol):
    """The part of `BackgroundMessages` that the machines use."""

    def post(self, peer: int, topic: str, payload: Bytes) -> None: ...
    def hurry(self) -> None: ...
    def take_s_per_byte(self) -> float: ...


class PeerLinks(Protocol):
    """Carries messages to the other machines, whose `LinkMesh.deliver` receives each exactly once.

    `MachineLinks` implements it. Here, a `peer` is a machine's number, which is not always its current rank.
    """

    @property
    def background(self) -> BackgroundLinks:
        """Carries the messages that others may overtake."""

    def post(self, peer: int, topic: str, payload: Bytes) -> None:
        """Queue a message, and return at once. The payload must never change."""

    def wait_for_room(self, peer: int) -> None:
        """Wait while much data is queued for `peer`."""

    def is_direct(self, peer: int) -> bool:
        """Return whether messages reach `peer` without passing through the server."""


class Lender(Protocol):
    """Reads and writes the whole tensor of a weight that other machines hold. See `machines/solo/lending.py`."""

    def read(self, shard: Any) -> Tensor: ...
    def write(self, shard: Any, whole: Tensor) -> None: ...


class LinkMesh(RankMesh):
    """One machine's view of the ranks of its worker, which may have unlike devices. It creates no process group.

    A machine has two numbers. Its *rank* is its position among the machines that still train. Its *machine number* is
    its first rank, under which the links and the user know it for good. If three machines call `keep([0, 2])`, machine
    2 becomes rank 1. In this class, `peer` and `source` are ranks, and `machine` is a machine number.

    A script may use the model on one machine only, as under `if rank == 0:`. That is a *solo call*. The other machines
    wait meanwhile, and lend it their weights.

    From `RankMesh` come `first_failure`, the first error of any rank, `last_call`, the name of the latest control
    operation, and `backlog`, the backward passes that this rank has put off until it has time.

    Attributes:
        peers: The other ranks.
        machines: The machine number of each rank.
        host_ids: The `transport.host()` of each rank, or "" where that is unknown.
        listeners: By topic, a function that takes each message and its machine at once, in the links' thread.
        waits: The number of control operations in which this rank needed another rank's value.
        gathers: The number of those in which it needed every rank's.
        waited_s: The time that this rank has waited for messages.
        on_leaving: Receives the numbers of the machines that leave. On those machines, it must not return.
        meetings: Finds out whether a use of the model is a solo call.

    The mesh only holds the remaining attributes, which other modules set and read:
        lending: Reaches other machines' weights in a solo call. It exists once the model is split.
        round_trip_s: The longest round trip from the leader to another rank, or 0 until the links are measured.
        memory_bytes: The memory that the user has granted this rank, or None to measure it.
        on_divergence: Gets the error with which diverged machines are about to end the run. It may raise another.
        on_ample_memory: Is called if the model leaves much memory unused.
        find_grad: Returns what carries out `torch.autograd.grad` for weights, or None if the machines cannot do that
            in their current way of sharing the work.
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
        host_ids: Sequence[str] = (),
    ) -> None:
        super().__init__(parallel, rank, device, first_failure)
        self.links = links
        self.spans_hosts = True
        self.peers = [peer for peer in range(self.size) if peer != rank]
        self.machines = list(range(self.size))
        self.host_ids = list(host_ids) or [""] * self.size
        self.listeners: dict[str, Callable[[int, Bytes], object]] = {}
        self.waits = 0
        self.gathers = 0
        self.waited_s = 0.0
        self.on_leaving: Callable[[list[int]], object] = lambda _: None
        self.meetings = MachineMeetings(self)
        self.round_trip_s = 0.0
        self.memory_bytes: int | None = None
        self.on_divergence: Callable[[ScriptError], object] = lambda _: None
        self.on_ample_memory: Callable[[], object] = lambda: None
        self.find_grad: Callable[[], Callable[..., Sequence[torch.Tensor | None]] | None] = lambda: None

        self._own_machine = rank
        self._is_closed = False
        self._own_exception_places: list[str] = []
        """Where this machine has raised since its latest operation."""
        self._reported_divergence: ScriptError | None = None
        """The error of `fail_diverged`, which every later operation raises again."""

        self._lock = threading.Condition()
        """Guards the following attributes, which both threads change. `wait` sleeps on it."""
        self._wakeups = 0
        """Counts the calls of `_notify`, so that `wait` misses none while it does not hold the lock."""
        self._inbox: defaultdict[tuple[int, str], deque[Bytes]] = defaultdict(deque)
        """The messages that have not been taken yet, by machine and topic."""
        self._operations = ControlRounds(rank, self.size)
        """The state machine of the control operations. It collects their values, and says what to send."""
        self._deadlocks = DeadlockDetector()
        """Counts the messages `sent` and `received`. `stalled` holds each machine's counts in its latest long wait."""
        self._exception_texts: list[str] = []
        """Describes the exceptions of all machines, until `_meet_after_exceptions` has settled them."""

        self.first_failure.subscribe(lambda _: self._notify())  # A failure anywhere ends this rank's wait.

    # Arriving messages, in the links' thread --------------------------------------------------------------------------

    def deliver(self, machine: int, topic: str, payload: Bytes) -> None:
        """Accept a message, and pass on what other ranks need of it, also while the script's thread is busy."""
        if topic == WAITING:  # It reports the counts of messages, so neither end counts it, and it ends no wait.
            with self._lock:
                self._deadlocks.stalled[machine] = msgspec.msgpack.decode(payload, type=Traffic)
            return
        self._accept(machine, topic, payload)
        # A message counts only once it has had all its effects. Before, the counts could suggest a deadlock.
        with self._lock:
            self._deadlocks.received[machine] += 1

    def _accept(self, machine: int, topic: str, payload: Bytes) -> None:
        if topic == RELAYED:
            relayed = _RELAYED.decode(payload)
            self._relay(relayed.source, relayed.machines, payload)
            # The wrapped message is handled as if its source had sent it directly.
            machine = relayed.machines[relayed.source]
            topic = relayed.topic
            payload = relayed.payload
        if topic == CONTROL:
            self._advance_operations(lambda: self._operations.receive(_ANNOUNCEMENTS.decode(payload)))
            return
        listener = self.listeners.get(topic)
        if listener is not None:
            listener(machine, payload)
            return
        with self._lock:
            if topic == RAISED:
                self._exception_texts.append(msgspec.msgpack.decode(payload, type=str))
            else:
                self._inbox[machine, topic].append(payload)
            self._notify()

    # Sending messages -------------------------------------------------------------------------------------------------

    def post(self, peer: int, topic: str, payload: Bytes, waits_for_room: bool = False) -> None:
        """Queue a message for another rank. The payload must never change.

        With `waits_for_room`, first wait while much data is queued for that rank, which bounds the queue's memory.
        """
        if waits_for_room:
            self.links.wait_for_room(self._machine(peer))
        self._post(self._machine(peer), topic, payload)

    def post_in_background(self, peer: int, topic: str, payload: Bytes) -> None:
        """Like `post`, for a large message that should not delay later ones."""
        machine = self._machine(peer)
        with self._lock:
            self._deadlocks.sent[machine] += 1
        self.links.background.post(machine, topic, payload)

    def _post(self, machine: int, topic: str, payload: Bytes) -> None:
        with self._lock:
            self._deadlocks.sent[machine] += 1
        self.links.post(machine, topic, payload)

    @property
    def sent_messages(self) -> int:
        """The number of messages that this machine has sent to the others."""
        return sum(self._deadlocks.sent[machine] for machine in self.machines)

    def spread(self, topic: str, payload: Bytes) -> None:
        """Send a message to all other ranks.

        A few machines are all each other's neighbours. Many form a tree, and pass the message on along it. A later
        message of `post` may then overtake it.
        """
        if is_tree(self.size):
            relayed = _Relayed(source=self.rank, machines=self.machines, topic=topic, payload=memoryview(payload))
            self._relay(self.rank, self.machines, msgspec.msgpack.encode(relayed))
        else:
            for peer in self.peers:
                self.post(peer, topic, payload)

    def _relay(self, source: int, machines: list[int], wrapped: Bytes) -> None:
        """Send an encoded `_Relayed` to the neighbours that get the messages of `source` through this machine."""
        own_rank = machines.index(self._own_machine)  # The route follows the source's numbering of the ranks.
        sources_by_neighbour = routes(own_rank, len(machines))
        for peer, sources in sources_by_neighbour.items():
            if source in sources:
                self._post(machines[peer], RELAYED, wrapped)

    def _machine(self, peer: int) -> int:
        """Return the machine number of a rank. A negative number stands for the run's server, and stays as it is."""
        if peer >= self.size:
            raise ScriptError("the program reads an output of a machine that has left", "call the model again")
        return peer if peer < 0 else self.machines[peer]

    # Leaving ----------------------------------------------------------------------------------------------------------

    def keep(self, ranks: Sequence[int]) -> None:
        """Continue with these ranks only, and number them from 0. All ranks call this, and rank 0 must be kept."""
        self.barrier("leaving machines out")
        leaving = [machine for rank, machine in enumerate(self.machines) if rank not in ranks]
        self.on_leaving(leaving)
        self.renumber(ranks)

    def renumber(self, ranks: Sequence[int]) -> None:
        """Do this rank's part of `keep`, without communication."""
        machines = [self.machines[rank] for rank in ranks]
        own_rank = ranks.index(self.rank)
        # `parallel` gives the worker's size in each dimension. Machines always count as its `pipeline` dimension.
        parallel = dataclasses.replace(self.parallel, pipeline=len(ranks))

        self.machines = machines
        self.host_ids = [self.host_ids[rank] for rank in ranks]
        self.rank = own_rank
        self.size = len(ranks)
        self.parallel = parallel
        self.peers = [peer for peer in range(self.size) if peer != self.rank]
        self._operations.rank = self.rank
        self._operations.size = self.size
        self._operations.machines = self.machines

    def close(self) -> None:
        """Make further waits raise, because the links are gone."""
        self._is_closed = True
        self._notify()

    # Waiting, in the script's thread ----------------------------------------------------------------------------------

    def has_message(self, peer: int, topic: str) -> bool:
        """Return whether `take` would return at once."""
        return bool(self._inbox.get((self._machine(peer), topic)))

    def take(self, peer: int, topic: str) -> Bytes:
        """Wait for the next message of this topic from `peer`, and return it."""
        is_from_server = peer < 0
        self.wait(lambda: self.has_message(peer, topic), is_for_peers=not is_from_server)
        return self.take_arrived(peer, topic)

    def take_arrived(self, peer: int, topic: str) -> Bytes:
        """Return a message that `has_message` has found. Any thread may call this."""
        with self._lock:
            key = (self._machine(peer), topic)
            queue = self._inbox[key]
            payload = queue.popleft()
            if not queue:
                del self._inbox[key]
        return payload

    def wait[Found](self, find: Callable[[], Found | None], is_for_peers: bool = True) -> Found:
        """Block until `find` returns a true value, and return that value.

        Args:
            find: Is called after each message, with the mesh's lock held.
            is_for_peers: Whether this is a wait for other ranks, and not for the server. The rank then spends the time
                on its `backlog` and on the requests of a solo call, and looks for a deadlock.

        Raises:
            ScriptError: The machines have diverged, or the mesh is closed.
            PacelineError: The worker has failed.
        """
        while True:
            with self._lock:
                divergence = self._operations.error  # Another rank has announced a different operation.
                if divergence is None:
                    found = find()
                    if found:
                        return found
                seen_wakeups = self._wakeups
                failure = self.first_failure.error
                is_closed = self._is_closed

            if divergence is not None:
                self.fail_diverged(divergence)
            if failure is not None:
                raise failure
            if is_closed:
                what = "the model is used after its machines have left the run, and each holds only its stages"
                raise ScriptError(what, "use it before leaving, or load the run's weights into a new model")

            has_worked = is_for_peers and (self.backlog.work() or self.meetings.serve())
            if not has_worked:
                self._watch_until_woken(seen_wakeups, is_for_peers)

    def _watch_until_woken(self, seen_wakeups: int, is_for_peers: bool) -> None:
        """Sleep until `_notify` is called. At intervals, check whether that can still happen, and raise if not."""
        began_s = time.monotonic()
        has_announced_stall = False
        meetings = self.meetings
        patience_s = min(STALL_S, PATIENCE_AFTER_EXCEPTION_S if self._exception_texts else PATIENCE_S)
        while True:
            # A solo call can begin only once all machines are found waiting, so meetings need frequent checks.
            interval_s = min(patience_s, POLL_S) if meetings.is_active else patience_s
            if self._sleep(seen_wakeups, interval_s):
                return

            waited_s = time.monotonic() - began_s
            if waited_s > CONTROL_TIMEOUT_S:
                raise TimedOut(f"rank {self.rank} of a worker waited in vain at {self.last_call!r}", SAME_CALLS)
            if waited_s >= STALL_S and not has_announced_stall:
                has_announced_stall = True
                self._advance_operations(self._operations.on_stall)
            meetings.check_absence()  # After training, it raises to stop waiting for a lost machine that is not needed.

            is_deadlocked = is_for_peers and bool(self.peers) and self._probe_for_deadlock(seen_wakeups)
            # A solo call begins as a deadlock: one machine asks whether the others make the call too, while they wait
            # for it further on. Rank 0 resolves that by letting it go on alone.
            if is_deadlocked and meetings.resolves_deadlock:
                meetings.resolve_deadlock()
                return
            if is_deadlocked and waited_s >= patience_s:
                what = f"the machines have diverged: all wait, {self._deadlocks.places(self.machines)}"
                self.fail_diverged(ScriptError(what, SAME_CALLS))

    def _probe_for_deadlock(self, seen_wakeups: int) -> bool:
        """Tell the other machines that this one is waiting, and return whether all of them wait for good."""
        detector = self._deadlocks
        with self._lock:
            if self._wakeups != seen_wakeups:  # Something has happened since the timeout, which may end this wait.
                return False
            place = at_line(f"after {self.last_call!r}", program_line())  # The error names the script's current line.
            traffic = detector.traffic(place)
            is_new = traffic != detector.stalled.get(self._own_machine)
            detector.stalled[self._own_machine] = traffic
            is_deadlocked = detector.is_deadlocked(self.machines)
        # The others must not end the run over a deadlock that this machine resolves.
        if is_new and not self.meetings.resolves_deadlock:
            for peer in self.peers:
                # `_post` would count this message, and so outdate the counts that it carries.
                self.links.post(self._machine(peer), WAITING, msgspec.msgpack.encode(traffic))
        return is_deadlocked

    def _sleep(self, seen_wakeups: int, timeout_s: float) -> bool:
        """Return True once `_notify` has been called since `seen_wakeups` was read, or False after the timeout."""
        with self._lock:
            began_s = time.perf_counter()
            is_woken = self._lock.wait_for(lambda: self._wakeups != seen_wakeups, timeout_s)
            self.waited_s += time.perf_counter() - began_s
        return is_woken

    def wake(self) -> None:
        """Let a listener tell `wait` that its message may be what the script's thread is waiting for."""
        self._notify()

    def _notify(self) -> None:
        """Make `wait` check its conditions again. The lock is reentrant, so the caller may hold it."""
        with self._lock:
            self._wakeups += 1
            self._lock.notify_all()

    # Control operations -----------------------------------------------------------------------------------------------

    def _exchange(self, name: str, value: Any, sources: Sequence[int]) -> list[msgspec.Raw]:
        """Carry out any of the base class's collectives: offer `value`, and return the encoded values of `sources`."""
        own = msgspec.Raw(msgspec.msgpack.encode(value))
        if not self.peers:
            return [own for _ in sources]
        if self._reported_divergence is not None:
            raise self._reported_divergence
        if self.meetings.is_solo:
            raise self.meetings.needs_others(name)  # The other machines do not run this code, and would never answer.
        if self._own_exception_places:
            self._meet_after_exceptions()

        operations = self._operations
        self._advance_operations(lambda: operations.start(name, own, sources, program_line()))
        if any(source != self.rank for source in sources):
            self.waits += 1
        self.gathers += len(sources) == self.size
        self.wait(lambda: len(operations.values) == len(sources))
        return [operations.values[source] for source in sources]

    def _advance_operations(self, event: Callable[[], Outgoing]) -> None:
        """Call a method of `_operations` under the lock, and send the announcements that it returns."""
        with self._lock:
            values_before = len(self._operations.values)
            outgoing = event()
            machines = self.machines  # Once the script's thread has woken, it may `renumber` the ranks.
            if len(self._operations.values) > values_before or self._operations.error is not None:
                self._notify()
        # Sending under the lock could deadlock, because the links hold their own lock when they call `deliver`.
        for peer, announcement in outgoing:
            if peer is None:  # It is for all ranks.
                self.spread(CONTROL, msgspec.msgpack.encode(announcement))
            else:
                self._post(machines[peer], CONTROL, msgspec.msgpack.encode(announcement))

    # Exceptions -------------------------------------------------------------------------------------------------------

    @contextlib.contextmanager
    def sharing_exceptions(self, place: str, is_own_work: bool = False) -> Iterator[None]:
        """Surround code after whose exception the script may go on only if all ranks have raised one there.

        Args:
            place: Names the code in errors.
            is_own_work: Whether the other ranks compute something else meanwhile. An exception then ends the
                run even if the script catches it.
        """
        try:
            yield
        except Exception as error:
            self.on_exception(error, place, is_own_work)
            raise

    def on_exception(self, error: Exception, place: str, is_own_work: bool = False) -> None:
        """Record an exception for `sharing_exceptions`, and describe it to the other machines.

        This ends nothing yet, so that an uncaught exception is the run's own error.
        """
        if not self.peers or self.first_failure.error is not None or self._is_closed:
            return
        if not self._own_exception_places:  # `_meet_after_exceptions` expects one description from each machine.
            description = self._describe_exception(error, place)
            with self._lock:
                self._exception_texts.append(description)
            for peer in self.peers:
                self.post(peer, RAISED, msgspec.msgpack.encode(description))
        # The places name the next barrier. With this machine's number in that name, no other machine can pass it.
        self._own_exception_places.append(f"{place} of machine {self._own_machine}" if is_own_work else place)

    def _describe_exception(self, error: Exception, place: str) -> str:
        cause = error.what if isinstance(error, PacelineError) else str(error)
        # A message must be valid UTF-8, which a string with surrogates is not.
        text = cause[:MAX_EXCEPTION_CHARACTERS].encode(errors="backslashreplace").decode()
        return f"machine {self._own_machine} raised {type(error).__name__} in {place}: {text}"

    @property
    def is_between_passes(self) -> bool:
        """Whether this machine has neither an unsettled exception nor gradients that are still being accumulated."""
        return not (self._own_exception_places or self.backlog.is_accumulating)

    def _meet_after_exceptions(self) -> None:
        """Pass a barrier that is named after this machine's exceptions. Unless all have the same, they diverge."""
        name = f"an exception in {', '.join(self._own_exception_places)}"
        self._own_exception_places = []
        self._exchange(name, None, range(self.size))
        # Each machine has described one exception. A fast one may have raised again since, and that text must stay.
        with self._lock:
            del self._exception_texts[: self.size]

    def await_failure(self) -> NoReturn:
        """Wait for the error that ends the run, because another machine has raised in work that this one depends on."""
        # No other machine enters a barrier of this name, so it ends only with an error.
        self.barrier(f"the end of machine {self._own_machine}, after another's exception")
        raise AssertionError("no other machine makes that call")

    def fail_diverged(self, error: ScriptError) -> NoReturn:
        """End the run, even if the script catches the error. An exception that has led to it is named instead."""
        if self._reported_divergence is None:
            if self._exception_texts:
                what = f"{self._exception_texts[0]}. The script went on, but the machines had not all raised it there"
                error = ScriptError(what, CAUGHT_FIX)
            self.on_divergence(error)
            self._reported_divergence = error
            self.report_failure(error)
        raise self._reported_divergence

    # Tensors ----------------------------------------------------------------------------------------------------------

    def send(self, raw: Tensor, peer: int) -> None:
        """Send a tensor of bytes (`uint8`), which `peer` takes with `receive`."""
        payload = bytes(as_bytes(raw))  # The links need a copy, because the caller may write to `raw` again.
        self.post(peer, TENSORS, payload, waits_for_room=True)

    def receive(self, raw: Tensor, peer: int) -> None:
        payload = self.take(peer, TENSORS)
        if len(payload) != raw.numel():
            raise FrameError(f"rank {peer} sent {len(payload)} bytes where {raw.numel()} were expected", SAME_CALLS)
        raw.copy_(from_bytes(payload, torch.uint8, raw.shape))

    def broadcast_bytes(self, raw: Tensor, source: int = 0) -> None:
        if source != self.rank:
            self.receive(raw, source)
            return
        for peer in self.peers:
            self.send(raw, peer)
