"""Send the messages of one rank's calls, match those that arrive, and complete the calls in the background."""

from __future__ import annotations

import contextlib
import functools
import threading
import time
import weakref
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple, Protocol

import msgspec
import torch
from torch import Tensor

from paceline.distributed import collectives
from paceline.distributed.collectives import Collective, CollectiveError
from paceline.distributed.threads import GrowingThreadPool
from paceline.distributed.work import CallSequence, Work, callback_sequence, is_in_backward_pass
from paceline.errors import PacelineError
from paceline.model.tensor_bytes import Bytes, as_bytes, from_bytes
from paceline.parallel.program_line import at_line, program_line
from paceline.protocol import messages as m

SAME_CALLS = "make the same calls of torch.distributed on all ranks, in the same order and with the same sizes"


class Links(Protocol):
    """Carries messages to the other ranks, whose `Runner.deliver` receives each once, and in order."""

    def post(self, peer: int, topic: str, payload: Bytes) -> None:
        """Queue a message, and return at once. The payload must never change."""

    def wait_for_room(self, peer: int) -> None:
        """Wait while much data is queued for `peer`."""

    def flush(self) -> None:
        """Wait until the other ranks have all messages so far."""


class Members(NamedTuple):
    """A process group's name, and the global ranks of its members."""

    name: str
    ranks: tuple[int, ...]


class Header(msgspec.Struct, array_like=True, frozen=True):
    """Describes a message. It travels as the topic, so the payload is a tensor's bytes and needs no further copy.

    Attributes:
        key: The place of a collective in its group's `CallSequence`, or the tag of a `send`.
        phase: The number of the collective's phase, or `POINT_TO_POINT`.
        call: What the sender has called, with the arguments that the receiver's call must share.
        line: Where it has called that.
    """

    group: str
    key: str
    phase: int
    call: str
    line: str


POINT_TO_POINT = -1
_HEADERS = msgspec.json.Decoder(Header)


class _Message(NamedTuple):
    source: int
    header: Header
    payload: Bytes


@dataclass(eq=False)
class _Call:
    """A collective or a receive in progress.

    Attributes:
        header: Describes its current phase.
        missing: The global ranks from which that phase still needs a message. A receive needs one of them.
        received: By global rank, the tensors of that phase so far.
        written: The addresses of a collective's outputs.
        on_stream: Makes the caller's accelerator stream current, so that its later kernels see the outputs.
    """

    members: Members
    collective: Collective
    header: Header
    timeout_s: float
    on_stream: Callable[[], contextlib.AbstractContextManager[Any]]
    work: Work = field(init=False)
    missing: set[int] = field(default_factory=set)
    received: dict[int, Tensor] = field(default_factory=dict)
    written: list[range] = field(default_factory=list)
    elapsed_s: float = 0.0

    @property
    def slot(self) -> tuple[str, str, int]:
        return _slot(self.header)

    @property
    def is_receive(self) -> bool:
        return self.header.phase == POINT_TO_POINT

    def __str__(self) -> str:
        return at_line(str(self.collective), self.header.line)


class Runner:
    """The state of all process groups of one rank. Any thread may call it.

    A call posts its first messages in the caller's thread. Once the others' have arrived, a background thread resumes
    it. No lock is held while posting, because the links hold their own when they call `deliver`.

    Attributes:
        first_error: The first error of any call. DDP's C++ code may raise a less helpful one in its place.
    """

    def __init__(self, rank: int, links: Links) -> None:
        self.rank = rank
        self.first_error: Exception | None = None
        self._links = links
        self._lock = threading.Lock()
        self._threads = GrowingThreadPool()
        self._sequences: dict[Members, CallSequence] = {}
        """After `destroy_process_group`, PyTorch gives a group's name to another one, which may have other ranks."""
        self._unfinished: dict[_Call, None] = {}
        self._expecting: defaultdict[tuple[str, str, int], list[_Call]] = defaultdict(list)
        self._early: defaultdict[tuple[str, str, int], list[_Message]] = defaultdict(list)
        """By slot, the messages that have arrived before their call."""
        self._ended_ranks: set[int] = set()
        self._fatal_error: PacelineError | None = None

        self._awaited: dict[_Call, None] = {}
        """The calls for which the program itself waits, oldest first."""
        self._accounted_s = time.monotonic()
        self._waited_s = 0.0
        self._waited_for_s: defaultdict[int, float] = defaultdict(float)
        self._calls = 0
        self._sent = Counter[int]()
        self._received = Counter[int]()
        self._sent_bytes = 0
        self._received_bytes = 0

    # The program's calls ----------------------------------------------------------------------------------------------

    def start(self, members: Members, collective: Collective, result: list[Tensor], timeout_s: float) -> Work:
        """Begin a collective. It reads its inputs before this returns."""
        self._wait_for_writers(collective.tensors)
        parts = next(collective.phases)  # It raises for bad arguments before the call has a place in the order.
        sequence = callback_sequence.get()
        if sequence is None or sequence.group != members.name:
            sequence = self._sequences.setdefault(members, CallSequence(members.name))
        header = Header(members.name, sequence.next_key(), 0, str(collective), program_line())
        call = self._new_call(members, collective, header, result, timeout_s)
        self._begin_phase(call, parts)
        return call.work

    def send(self, members: Members, tensor: Tensor, target: int, tag: int) -> Work:
        """Queue a copy of a tensor for a rank of the group. The returned work has ended."""
        self._wait_for_writers([tensor])
        header = Header(members.name, str(tag), POINT_TO_POINT, collectives.describe([tensor]), program_line())
        if (peer := members.ranks[target]) != self.rank:
            self._links.wait_for_room(peer)
        self._post(peer, header, collectives.to_host([tensor]))
        work = Work([tensor], CallSequence(""), on_wait=lambda: None)
        work.finish(None)
        return work

    def receive(self, members: Members, tensor: Tensor, source: int | None, tag: int, timeout_s: float) -> Work:
        """Begin to receive a tensor from a rank of the group, or from any."""
        self._wait_for_writers([tensor])

        def phases() -> collectives.Phases:
            received = yield []
            ((call.work.source, values),) = received.items()
            collectives.write("recv", [tensor], values)

        size = collectives.describe([tensor])
        collective = Collective("recv", f"of {size}", tensor.dtype, phases(), [tensor], outputs=[tensor])
        next(collective.phases)
        header = Header(members.name, str(tag), POINT_TO_POINT, size, program_line())
        call = self._new_call(members, collective, header, [tensor], timeout_s)
        self._expect(call, set(members.ranks) - {self.rank} if source is None else {members.ranks[source]})
        return call.work

    def flush(self) -> None:
        """Wait until the other ranks have all messages so far."""
        self._links.flush()

    def _new_call(
        self, members: Members, collective: Collective, header: Header, result: list[Tensor], timeout_s: float
    ) -> _Call:
        call = _Call(members, collective, header, timeout_s, _stream_of(collective.tensors))
        # Only the ranks of a collective have it in common, and can order their callbacks' collectives by it.
        callbacks = CallSequence("" if call.is_receive else members.name, f"{header.key}/")
        call.work = Work(result, callbacks, on_wait=functools.partial(self._on_wait, weakref.ref(call)))
        call.written = [] if call.is_receive else _spans(collective.outputs)
        with self._lock:
            self._unfinished[call] = None
            self._calls += 1
        return call

    def _wait_for_writers(self, tensors: Sequence[Tensor]) -> None:
        """Wait for earlier collectives that write these tensors. Programs rely on NCCL's stream to order them."""
        with self._lock:
            earlier = list(self._unfinished)
        spans = _spans(tensors) if earlier else []
        for call in earlier:
            if any(_overlap(one, other) for one in call.written for other in spans):
                call.work.wait()

    # Phases -----------------------------------------------------------------------------------------------------------

    def _begin_phase(self, call: _Call, parts: Sequence[Tensor]) -> None:
        ranks = call.members.ranks
        own = ranks.index(self.rank)
        call.received = {self.rank: parts[own]}
        for offset in range(1, len(ranks)):  # Each rank starts with another peer, so that all links are in use.
            target = (own + offset) % len(ranks)
            self._post(ranks[target], call.header, parts[target])
        self._expect(call, set(ranks) - {self.rank})

    def _post(self, peer: int, header: Header, values: Tensor) -> None:
        payload = as_bytes(values) if len(values) else b""
        with self._lock:
            self._sent[peer] += 1
            self._sent_bytes += len(payload)
        topic = msgspec.json.encode(header).decode()
        if peer == self.rank:
            self.deliver(peer, topic, payload)
        else:
            self._links.post(peer, topic, payload)

    def _expect(self, call: _Call, sources: set[int]) -> None:
        """Let a call wait for these ranks' messages, some of which may be here already."""
        with self._lock:
            self._account()
            call.missing = sources
            self._expecting[call.slot].append(call)
            if not sources and not call.is_receive:
                self._release(call, None)
            for message in self._early.pop(call.slot, []):
                self._match(message)
            self._check_hopeless(call)

    def deliver(self, source: int, topic: str, payload: Bytes) -> None:
        """Accept another rank's message."""
        message = _Message(source, _HEADERS.decode(topic), payload)
        with self._lock:
            self._account()
            self._received[source] += 1
            self._received_bytes += len(payload)
            self._match(message)

    def _match(self, message: _Message) -> None:
        """Give a message to the oldest call that needs it, or keep it. The caller holds the lock."""
        slot = _slot(message.header)
        call = next((each for each in self._expecting.get(slot, ()) if message.source in each.missing), None)
        if call is None:
            self._early[slot].append(message)
            return
        if message.header.call != call.header.call:
            self._release(call, self._mismatch(call, message))
            return

        dtype = call.collective.dtype
        call.received[message.source] = from_bytes(message.payload, dtype, [len(message.payload) // dtype.itemsize])
        call.missing.remove(message.source)
        if call.is_receive or not call.missing:
            self._release(call, None)

    def _mismatch(self, call: _Call, message: _Message) -> CollectiveError:
        theirs = f"send of {message.header.call}" if call.is_receive else message.header.call
        doing = {self.rank: str(call), message.source: at_line(theirs, message.header.line)}
        both = ", and ".join(f"rank {rank} calls {doing[rank]}" for rank in sorted(doing))
        return CollectiveError(f"the ranks are in different collectives: {both}", SAME_CALLS)

    def _release(self, call: _Call, error: Exception | None) -> None:
        """End a call's wait for messages, and let a thread continue it. The caller holds the lock."""
        call.missing = set()
        expecting = self._expecting[call.slot]
        expecting.remove(call)
        if not expecting:
            del self._expecting[call.slot]
        self._threads.run(functools.partial(self._continue, call, error))

    def _continue(self, call: _Call, error: Exception | None) -> None:
        with call.on_stream():
            try:
                if error is None and self._advance(call):
                    return
            except Exception as raised:
                error = raised
            with self._lock:
                self._account()
                del self._unfinished[call]
                self._awaited.pop(call, None)
                self.first_error = self.first_error or error
            call.work.finish(error)

    def _advance(self, call: _Call) -> bool:
        """Give a collective the tensors of its phase, and return whether another phase follows."""
        received = {at: call.received[rank] for at, rank in enumerate(call.members.ranks) if rank in call.received}
        try:
            parts = call.collective.phases.send(received)
        except StopIteration:
            return False
        call.header = msgspec.structs.replace(call.header, phase=call.header.phase + 1)
        self._begin_phase(call, parts)
        return True

    # Failures ---------------------------------------------------------------------------------------------------------

    def on_rank_ended(self, rank: int) -> None:
        """Fail the calls that need a further message from a rank whose program has ended."""
        with self._lock:
            self._ended_ranks.add(rank)
            for call in self._waiting_calls():
                self._check_hopeless(call)

    def fail(self, error: PacelineError) -> None:
        """Fail all calls, now and from now on."""
        with self._lock:
            self._fatal_error = self._fatal_error or error
            for call in self._waiting_calls():
                self._check_hopeless(call)

    def fail_group(self, members: Members, error: CollectiveError) -> None:
        """Fail the current calls of one group."""
        with self._lock:
            for call in self._waiting_calls():
                if call.members == members:
                    self._release(call, error)

    def pass_time(self, seconds: float) -> None:
        """Count time towards the calls' timeouts. The time for which the run is paused should not count."""
        with self._lock:
            for call in self._waiting_calls():
                # A program may start a receive long before its message is due.
                call.elapsed_s += seconds if call in self._awaited or not call.is_receive else 0.0
                if call.elapsed_s > call.timeout_s:
                    what = f"rank {self.rank} has waited {call.timeout_s:g} s for {_names(call.missing)} at {call}"
                    fix = "if that rank is only slow, raise the timeout of init_process_group"
                    self._release(call, CollectiveError(what, fix))

    def _waiting_calls(self) -> list[_Call]:
        return [call for calls in self._expecting.values() for call in calls]

    def _check_hopeless(self, call: _Call) -> None:
        """Fail a call whose messages can no longer come. The caller holds the lock."""
        if call not in self._expecting.get(call.slot, ()):
            return
        ended = call.missing & self._ended_ranks
        if self._fatal_error is not None:
            self._release(call, CollectiveError(self._fatal_error.what, self._fatal_error.fix))
        elif ended == call.missing or (ended and not call.is_receive):
            what = f"the program of {_names(ended)} has ended, while rank {self.rank} calls {call}"
            self._release(call, CollectiveError(what, SAME_CALLS))

    def close(self, timeout_s: float) -> None:
        """Let the background threads leave PyTorch's code. Python's exit would otherwise abort the process."""
        self._threads.wait_until_idle(timeout_s)

    # Who waits for whom -----------------------------------------------------------------------------------------------

    def _on_wait(self, reference: weakref.ref[_Call]) -> None:
        """Note that the program waits for a call. A strong reference would keep its tensors in a cycle."""
        if threading.current_thread() is not threading.main_thread() and not is_in_backward_pass():
            return
        with self._lock:
            self._account()
            if (call := reference()) is not None and call in self._unfinished:
                self._awaited[call] = None

    def _account(self) -> None:
        """Add up the time since the last change. The caller holds the lock, and is about to make a change."""
        now_s = time.monotonic()
        seconds = now_s - self._accounted_s
        self._accounted_s = now_s
        if self._awaited:
            self._waited_s += seconds
            for peer in next(iter(self._awaited)).missing:
                self._waited_for_s[peer] += seconds

    def report(self) -> m.RankReport:
        """Return this rank's totals, and what its program waits for."""
        with self._lock:
            self._account()
            # A call that a thread is about to continue may still send, so the rank is not stuck then.
            is_busy = len(self._unfinished) > len(self._waiting_calls())
            call = None if is_busy else next(iter(self._awaited), None)
            return m.RankReport(
                calls=self._calls,
                sent_bytes=self._sent_bytes,
                received_bytes=self._received_bytes,
                sent=dict(self._sent),
                received=dict(self._received),
                waited_s=self._waited_s,
                waited_for_s=dict(self._waited_for_s),
                call="" if call is None else str(call),
                group=() if call is None else call.members.ranks,
                missing=() if call is None else tuple(sorted(call.missing)),
            )


def _slot(header: Header) -> tuple[str, str, int]:
    return header.group, header.key, header.phase


def _names(ranks: set[int]) -> str:
    return f"rank{'s' * (len(ranks) > 1)} {', '.join(map(str, sorted(ranks)))}"


def _stream_of(tensors: Sequence[Tensor]) -> Callable[[], contextlib.AbstractContextManager[Any]]:
    device = next((each.device for each in tensors if not each.is_cpu), None)
    module: Any = None if device is None else torch.get_device_module(device)
    if not hasattr(module, "current_stream"):  # MPS has only one.
        return contextlib.nullcontext
    return functools.partial(module.stream, module.current_stream(device))


def _spans(tensors: Sequence[Tensor]) -> list[range]:
    """Return the addresses from each dense tensor's first byte to its last."""
    spans = []
    for tensor in tensors:
        if tensor.layout is torch.strided and tensor.numel():
            last = sum([(length - 1) * stride for length, stride in zip(tensor.shape, tensor.stride(), strict=True)])
            spans.append(range(tensor.data_ptr(), tensor.data_ptr() + (last + 1) * tensor.itemsize))
    return spans


def _overlap(one: range, other: range) -> bool:
    return one.start < other.stop and other.start < one.stop
