"""Send the messages of one rank's calls, match those that arrive, and complete the calls in the background."""

import functools
import math
import threading
import weakref
from collections import Counter, defaultdict
from collections.abc import Collection, Sequence
from typing import Protocol

import msgspec
from torch import Tensor

from paceline.client.background_messages import BackgroundMessages
from paceline.ddp.backend.calls import POINT_TO_POINT, Call, Group, Header, Message, Slot, spans
from paceline.ddp.backend.threads import GrowingThreadPool
from paceline.ddp.backend.waits import WaitTotals
from paceline.errors import PacelineError
from paceline.model.tensor_bytes import Bytes, as_bytes, dtype_name, from_bytes
from paceline.protocol import messages as m
from paceline.sums.schedule import sending_order
from paceline.train.collectives import collectives
from paceline.train.collectives.collectives import Collective, CollectiveError, Phase, RanksMissing
from paceline.train.collectives.work import CallSequence, Work, callback_sequence
from paceline.utils.program_line import program_line
from paceline.utils.torch_private import is_in_backward, profile_until_done

SAME_CALLS = "make the same calls of torch.distributed on all ranks, in the same order and with the same sizes"

TICK_S = 0.1
"""The interval at which the runner's owner calls `pass_time`."""

_HEADERS = msgspec.json.Decoder(Header)


class Links(Protocol):
    """Carries messages to the other ranks, whose `Runner.deliver` receives each once, and in order."""

    @property
    def background(self) -> BackgroundMessages:
        """Carries the messages that others may overtake."""

    @property
    def host_ids(self) -> Sequence[str]:
        """The `transport.host()` of each rank."""

    def post(self, peer: int, topic: str, payload: Bytes) -> None:
        """Queue a message, and return at once. The payload must never change."""

    def wait_for_room(self, peer: int) -> None:
        """Wait while much data is queued for `peer`."""

    def flush(self) -> None:
        """Wait until the other ranks have all messages so far."""


class Runner:
    """The state of all process groups of one rank. Any thread may call it.

    A call posts its first messages in the caller's thread. Once the others' have arrived, a background thread resumes
    it. No lock is held while posting, because the links hold their own when they call `deliver`.

    A group's collectives travel side by side, but end in the order in which they were started.

    Attributes:
        now_s: The clock of the program's timeouts, which stands still while the run is paused.
        first_error: The first error of any call. DDP's C++ code may raise a less helpful one in its place.
    """

    def __init__(self, rank: int, links: Links) -> None:
        self.rank = rank
        self.now_s = 0.0
        self.first_error: Exception | None = None
        self.links = links
        self._lock = threading.Lock()
        self._threads = GrowingThreadPool()
        self._totals = WaitTotals()
        self._created = Counter[tuple[str, tuple[int, ...]]]()
        self._unfinished: dict[Call, None] = {}
        """The calls whose outputs or callbacks are still to come, oldest first."""
        self._working: set[Call] = set()
        """Those that can go on without a further message, and may then send one."""
        self._expecting: defaultdict[Slot, list[Call]] = defaultdict(list)
        self._early: defaultdict[Slot, list[Message]] = defaultdict(list)
        """The messages that have arrived before their call."""
        self._ended_ranks: set[int] = set()
        self._fatal_error: PacelineError | None = None

    # The program's calls ----------------------------------------------------------------------------------------------

    def new_group(self, name: str, ranks: Sequence[int], backend: str) -> Group:
        """After `destroy_process_group`, PyTorch uses its names again. Old messages must not reach the new group."""
        members = tuple(ranks)
        self._created[name, members] += 1
        return Group(f"{name} {members} {self._created[name, members]}", members, backend)

    def start(self, group: Group, collective: Collective, result: list[Tensor], timeout_s: float) -> Work:
        """Begin a collective. It reads its inputs before this returns."""
        self._wait_for_writers(collective.tensors)
        parts = next(collective.phases)  # It raises for bad arguments before the call has a place in the order.
        sequence = callback_sequence.get()
        if sequence is None or sequence.group != group.key:
            sequence = group.sequence
        header = Header(group.key, sequence.next_key(), 0, str(collective), program_line())
        call = Call(group, collective, header, timeout_s, sequence.last)
        earlier = self._collectives_of(group) if collective.name == "barrier" and sequence is group.sequence else []
        self._register(call, result)
        sequence.last = call.work.outcome
        group.collectives += 1
        if earlier:
            self._threads.run(functools.partial(self._begin_after, earlier, call, parts))
        else:
            self._begin_phase(call, parts)
        return call.work

    def _begin_after(self, earlier: Sequence[Call], barrier: Call, parts: Phase) -> None:
        """Enter a barrier once the earlier calls and their callbacks are done. It tells the other ranks that, too."""
        for call in earlier:
            call.work.outcome.is_done.wait()
        self._begin_phase(barrier, parts)

    def send(self, group: Group, tensor: Tensor, target: int, tag: int, in_background: bool = False) -> Work:
        """Queue a copy of a tensor for a rank of the group. The work ends without waiting for that rank."""
        self._wait_for_writers([tensor])
        collective = collectives.send(tensor)
        (values,) = next(collective.phases)
        assert values is not None
        call = self._point_to_point(group, collective, tag, math.inf)
        if (peer := group.ranks[target]) != self.rank:
            self.links.wait_for_room(peer)
        self._post(peer, call.header, values, in_background)
        self._expect(call, set())
        return call.work

    def receive(self, group: Group, tensor: Tensor, source: int | None, tag: int, timeout_s: float) -> Work:
        """Begin to receive a tensor from a rank of the group, or from any."""
        self._wait_for_writers([tensor])
        collective = collectives.receive(tensor, is_from_any=source is None)
        next(collective.phases)
        call = self._point_to_point(group, collective, tag, timeout_s)
        self._expect(call, set(group.ranks) - {self.rank} if source is None else {group.ranks[source]})
        return call.work

    def finish(self, group: Group | None = None) -> None:
        """Wait until the collectives of one group or of all have ended, and the other ranks have their messages."""
        while calls := self._collectives_of(group):  # A callback may start further ones.
            for call in calls:
                self._on_wait(weakref.ref(call))
                call.work.outcome.is_done.wait()
        self.links.flush()

    def _point_to_point(self, group: Group, collective: Collective, tag: int, timeout_s: float) -> Call:
        header = Header(group.key, str(tag), POINT_TO_POINT, dtype_name(collective.dtype), program_line())
        call = Call(group, collective, header, timeout_s)
        self._register(call, list(collective.tensors))
        return call

    def _register(self, call: Call, result: list[Tensor]) -> None:
        # Only the ranks of a collective have it in common, and can order their callbacks' collectives by it.
        callbacks = CallSequence("" if call.is_point_to_point else call.group.key, f"{call.header.key}/")
        # A strong reference would keep the call's tensors in a cycle.
        call.work = Work(result, callbacks, on_wait=functools.partial(self._on_wait, weakref.ref(call)))
        collective = call.collective
        title = f"{call.group.backend}:{collective.profiler_name or collective.name}"
        profile_until_done(title, collective.inputs or collective.outputs, call.work.future)
        with self._lock:
            self._unfinished[call] = None
            self._totals.calls += 1

    def _collectives_of(self, group: Group | None) -> list[Call]:
        """Return the collectives of one group, or of all, that are not done."""
        with self._lock:
            calls = [each for each in self._unfinished if not each.is_point_to_point and group in (None, each.group)]
        return [each for each in calls if not each.work.outcome.is_done.is_set()]

    def _wait_for_writers(self, tensors: Sequence[Tensor]) -> None:
        """Wait for earlier collectives that write these tensors. Programs rely on NCCL's stream to order them."""
        earlier = [each for each in self._collectives_of(None) if not each.work.outcome.is_written.is_set()]
        used = spans(tensors) if earlier else []
        for call in earlier:
            if call.writes_any(used):
                self._on_wait(weakref.ref(call))
                call.work.outcome.is_written.wait()
                if call.work.outcome.error is not None:
                    raise call.work.outcome.error

    # Phases -----------------------------------------------------------------------------------------------------------

    def _begin_phase(self, call: Call, parts: Phase) -> None:
        """Send a phase's tensors, and expect one from each rank that gets one."""
        ranks = call.group.ranks
        own = ranks.index(self.rank)
        order = [own, *sending_order(own, len(ranks))]
        outgoing = {ranks[target]: part for target in order if (part := parts[target]) is not None}
        call.received = {self.rank: outgoing.pop(self.rank)}
        # The first message to any rank has the number 0, even in a later phase, so that it meets any other call's.
        number = max((call.sent[peer] for peer in outgoing), default=0)
        if number != call.header.phase:
            call.header = msgspec.structs.replace(call.header, phase=number)
        call.sent.update(outgoing.keys())
        for peer, part in outgoing.items():
            self._post(peer, call.header, part)
        self._expect(call, set(outgoing))

    def _post(self, peer: int, header: Header, values: Tensor, in_background: bool = False) -> None:
        payload = as_bytes(values) if len(values) else b""
        with self._lock:
            self._totals.count_sent(peer, len(payload))
        topic = msgspec.json.encode(header).decode()
        if peer == self.rank:
            self.deliver(peer, topic, payload)
        elif in_background:
            self.links.background.post(peer, topic, payload)
        else:
            self.links.post(peer, topic, payload)

    def _expect(self, call: Call, sources: set[int]) -> None:
        """Let a call wait for these ranks' messages, some of which may be here already."""
        with self._lock:
            self._totals.account()
            self._working.discard(call)
            call.missing = sources
            self._expecting[call.header.slot].append(call)
            if not sources:
                self._release(call, None)
                return
            if not call.is_point_to_point:  # A program may start a receive long before its message is due.
                self._start_timeout(call)
            for message in self._early.pop(call.header.slot, []):
                self._match(message)
            self._check_hopeless(call)

    def deliver(self, source: int, topic: str, payload: Bytes) -> None:
        """Accept another rank's message."""
        message = Message(source, _HEADERS.decode(topic), payload)
        with self._lock:
            self._totals.account()
            self._totals.count_received(source, len(payload))
            self._match(message)

    def _match(self, message: Message) -> None:
        """Give a message to the oldest call that needs it, or keep it. The caller holds the lock."""
        slot = message.header.slot
        call = next((each for each in self._expecting.get(slot, ()) if message.source in each.missing), None)
        if call is None:
            self._early[slot].append(message)
            return
        if not call.fits(message):
            doing = {self.rank: call, message.source: message}
            both = ", and ".join(f"rank {rank} calls {doing[rank]}" for rank in sorted(doing))
            self._release(call, CollectiveError(f"the ranks are in different collectives: {both}", SAME_CALLS))
            return

        dtype = call.collective.dtype
        call.received[message.source] = from_bytes(message.payload, dtype, [len(message.payload) // dtype.itemsize])
        call.missing.remove(message.source)
        if call.is_point_to_point:
            call.work.source = call.group.ranks.index(message.source)
        if call.is_point_to_point or not call.missing:
            self._release(call, None)

    def _release(self, call: Call, error: Exception | None) -> None:
        """End a call's wait for messages, and let a thread continue it. The caller holds the lock."""
        call.missing = set()
        expecting = self._expecting[call.header.slot]
        expecting.remove(call)
        if not expecting:
            del self._expecting[call.header.slot]
        self._working.add(call)
        self._threads.run(functools.partial(self._continue, call, error))

    def _continue(self, call: Call, error: Exception | None) -> None:
        with call.on_callers_stream():
            try:
                if error is None and self._advance(call):
                    return
            except Exception as raised:
                error = raised
            if error is None and call.previous is not None:
                call.previous.is_written.wait()
                error = call.previous.error
            with self._lock:
                self._note_end(call, error)
            call.work.finish(error)
        with self._lock:
            self._totals.account()
            self._totals.awaited.pop(call, None)
            del self._unfinished[call]
            self._working.discard(call)

    def _advance(self, call: Call) -> bool:
        """Give a collective the tensors of its phase, and return whether another phase follows."""
        received = {at: call.received[rank] for at, rank in enumerate(call.group.ranks) if rank in call.received}
        try:
            parts = call.collective.phases.send(received)
        except StopIteration:
            return False
        self._begin_phase(call, parts)
        return True

    def _note_end(self, call: Call, error: Exception | None) -> None:
        """Apply a call's end to the others of its group. The caller holds the lock."""
        self.first_error = self.first_error or error
        if call.is_point_to_point:
            return
        call.group.error = call.group.error or error
        for other in self._waiting_calls():
            if other.group is call.group and not other.is_point_to_point:
                self._start_timeout(other)  # A slow rank has the whole timeout for each of the queued calls.
                self._check_hopeless(other)

    # Timeouts and failures --------------------------------------------------------------------------------------------

    def pass_time(self, seconds: float, sending: Collection[int] = ()) -> None:
        """Advance the clock, and fail the calls that have timed out.

        Args:
            sending: The ranks from which a part of a long message has arrived meanwhile. The calls that need them are
                only waiting for a slow link.
        """
        with self._lock:
            self.now_s += seconds
            for call in self._waiting_calls():
                if call.deadline_s < math.inf and not call.missing.isdisjoint(sending):
                    self._start_timeout(call)
                if self.now_s >= call.deadline_s:
                    what = f"rank {self.rank} has waited {call.timeout_s:g} s for {_names(call.missing)} at {call}"
                    fix = "if that rank is only slow, raise the timeout of init_process_group"
                    self._release(call, RanksMissing(f"Timed out: {what}", fix, call.missing))  # Gloo's words.

    def _start_timeout(self, call: Call) -> None:
        call.deadline_s = self.now_s + call.timeout_s + TICK_S  # The clock may be one tick behind.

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

    def fail_group(self, group: Group, error: CollectiveError) -> None:
        """Fail the current calls of one group, and its further collectives."""
        with self._lock:
            group.error = group.error or error
            for call in self._waiting_calls():
                if call.group is group:
                    self._release(call, error)

    def _waiting_calls(self) -> list[Call]:
        return [call for calls in self._expecting.values() for call in calls]

    def _check_hopeless(self, call: Call) -> None:
        """Fail a call whose messages can no longer come. The caller holds the lock."""
        if call not in self._expecting.get(call.header.slot, ()):
            return
        ended = call.missing & self._ended_ranks
        if self._fatal_error is not None:
            self._release(call, CollectiveError(self._fatal_error.what, self._fatal_error.fix))
        elif call.group.error is not None and not call.is_point_to_point:
            self._release(call, call.group.error)
        elif ended == call.missing or (ended and not call.is_point_to_point):
            what = f"the program of {_names(ended)} has ended, while rank {self.rank} calls {call}"
            self._release(call, RanksMissing(what, SAME_CALLS, ended))

    def close(self, timeout_s: float) -> None:
        """Let the background threads leave PyTorch's code. Python's exit would otherwise abort the process."""
        self._threads.wait_until_idle(timeout_s)

    # Who waits for whom -----------------------------------------------------------------------------------------------

    def _on_wait(self, reference: weakref.ref[Call]) -> None:
        """Note that a thread waits for a call."""
        is_program = threading.current_thread() is threading.main_thread() or is_in_backward()
        with self._lock:
            call = reference()
            if call is None or call not in self._unfinished:
                return
            if call.deadline_s == math.inf:
                self._start_timeout(call)
            if is_program:
                self._totals.account()
                self._totals.awaited[call] = None

    def report(self) -> m.RankReport:
        """Return this rank's totals, and what its program waits for."""
        with self._lock:
            return self._totals.report(None if self._working else next(iter(self._totals.awaited), None))


def _names(ranks: set[int]) -> str:
    return f"rank{'s' * (len(ranks) > 1)} {', '.join(map(str, sorted(ranks)))}"
