"""A worker's links to the servers. The main thread asks, and runs the event loop while it waits; a background thread
does while it computes.

Whatever the main thread waits for ends: with the answer, or with an error when the sequencer aborts, a link closes,
or the sequencer is silent for longer than the lease. A worker that was itself silent for so long, as a suspended
laptop is, comes back as its next incarnation.
"""

from __future__ import annotations

import os
import socket
import threading
import time
from collections.abc import Callable, Sequence
from typing import Any, TypeVar

from paceline import wire
from paceline.client.folder import Folder
from paceline.client.interrupts import Interrupts
from paceline.errors import (
    AddressError,
    AuthError,
    FrameError,
    PacelineError,
    ServerLost,
    TimedOut,
    WorkerLost,
    by_name,
)
from paceline.members.logs import Logs
from paceline.network.namespaces import Interface
from paceline.protocol import messages as m
from paceline.protocol.contributor import Connect, Contributor, Do, Hear, Lapsed, Say, Talk, blocking
from paceline.wire import Link
from paceline.wire.frames import Allocate

ToShard = tuple[int, int, m.Message, Sequence[memoryview]]
"""A frame for a shard: its index, the piece, the message, the payload."""

Take = Callable[[int, Any, memoryview], object]
"""Takes a server's index, its message and the payload, in the loop's thread."""

Result = TypeVar("Result")


class Client:
    """A worker's links, as one incarnation after another: what it says and hears over them is its `place` in the run.
    The address at index 0 is that of the server that hosts the sequencer.

    `duties` are what others ask of this worker while its main thread waits, which then does them. `on_break` is called
    in the loop's thread when what the main thread does with others is in vain: they have changed, or the run has ended.
    `given` is a connection to the first server that there is already.
    """

    def __init__(
        self,
        rank: int,
        incarnation: int,
        addresses: Sequence[str],
        token: bytes,
        lease_s: float,
        logs: Logs,
        interrupts: Interrupts,
        lanes: int = 1,
        bits_per_s: float = 0.0,
        given: socket.socket | None = None,
    ) -> None:
        self.rank = rank
        self.logs = logs
        self.lease_s = lease_s
        self.error: PacelineError | None = None
        self.aborted = False
        self.sent_s = 0.0
        self.own_host = ""
        self.folder: Folder
        """The run folder, set by `Folder.attach`."""
        self.interface: Interface | None = None
        """Counts the bytes, where this process has a host of its own."""
        self.after_loss = ""
        """What the user is to do after the loss of a server, where that is not to start the run again."""
        self.on_break: Callable[[], object] = lambda: None
        self.duties: dict[type[m.Message], Callable[[Any], object]] = {}
        self.interrupts = interrupts
        self.place = Contributor(incarnation)
        self._is_returning = False
        self._timeout_s = 0.0
        self._traffic = [0, 0]
        self._lanes = lanes
        self._bits_per_s = bits_per_s
        self._addresses = addresses
        self._given = given
        self.token = token
        self._loop = wire.Loop()
        self._links: list[Link] = []
        self._by_server: list[list[Link]] = []
        self._greeted = 0
        self._hosts: dict[int, str] = {}
        self._takers: dict[type, tuple[Take, Allocate | None]] = {}
        self._forgetful: list[Callable[[], object]] = []
        self._watched_s = time.monotonic()
        self._home = wire.Pulse()
        self._thread = threading.Thread(target=self._loop.run, name=f"paceline-worker-{rank}", daemon=True)

    # Main thread ------------------------------------------------------------------------------------------------------

    def start(self, timeout_s: float, every_half_second: Callable[[], None]) -> None:
        """Connect to every server and greet it. Raises AddressError, AuthError or TimedOut."""
        self._timeout_s = timeout_s
        self._loop.call_every(self.lease_s / 4, self._watch)
        self._loop.call_every(0.5, every_half_second)
        try:
            self._connect()
        except Lapsed:
            self.persist(lambda: None)

    def _connect(self) -> None:
        socks = [[self._reach(address) for _ in range(self._lanes)] for address in self._addresses]
        self.own_host = wire.own_host(socks[0][0])
        self._loop.call(self._attach_all, socks)
        if not self._thread.is_alive():
            self._thread.start()
        for lane in range(self._lanes):
            hello = m.Hello("worker", self.rank, self.place.incarnation, lane, os.getpid(), wire.host())
            for lanes in self._by_server:
                self._loop.call_soon(lanes[lane].send, hello)
            greeted = self._have_greeted((lane + 1) * len(self._addresses))
            self.wait(greeted, self._timeout_s, "the servers' greeting")

    def _reach(self, address: str) -> socket.socket:
        given, self._given = self._given, None
        return given if given is not None else wire.connect(address, self.token, self._timeout_s)

    def _attach_all(self, socks: Sequence[Sequence[socket.socket]]) -> None:
        self._by_server = [[self._attach(sock, server) for sock in lanes] for server, lanes in enumerate(socks)]
        self._links = [link for lanes in self._by_server for link in lanes]

    def hold(self, talk: Talk[Result], does: Callable[[Do], Any] | None = None) -> Result:
        """Hold a conversation, and stand still where it waits; `does` carries out what it wants beside the links.
        Raises what has ended the run, WorkerLost where it has ended without this worker."""
        answer, error = None, None
        while True:
            try:
                do = talk.throw(error) if error is not None else talk.send(answer)
            except StopIteration as end:
                result: Result = end.value
                return result
            answer, error = None, None
            try:
                match do:
                    case Say(message):
                        self.tell(message)
                    case Hear(kinds, others):
                        answer = self.wait_for(*kinds, others=others)
                    case Connect():
                        self._come_back()
                    case _:
                        assert does is not None
                        answer = does(do)
            except BaseException as raised:
                error = raised

    def persist(self, request: Callable[[], Result]) -> Result:
        """Make a request of the servers, in any way, as `Contributor.persist` does."""
        return self.hold(self.place.persist(lambda: blocking(request)))

    def _come_back(self) -> None:
        """Be the next incarnation, with new links and nothing of what came over the old ones. Those are closed last:
        servers take a worker whose link closes for dead."""
        old: list[socket.socket] = []
        self._loop.call(self._forget_all, old)
        self._is_returning = True
        try:
            self._connect()
        except (AddressError, AuthError):
            self._fail_alone()
            assert self.error is not None
            raise self.error from None
        finally:
            for sock in old:
                sock.close()

    def _forget_all(self, old: list[socket.socket]) -> None:
        for link in [link for link in self._links if not link.closed]:
            old.append(link.detach())
            self._traffic[0] += link.bytes_in
            self._traffic[1] += link.bytes_out
        self._links, self._by_server = [], []
        self._greeted = 0
        self.place.renew()
        for forget in self._forgetful:
            forget()

    def _fail_alone(self) -> None:
        self.aborted = True
        what = f"worker {self.rank} was silent for longer than its lease, and the run has ended without it"
        self._fail(WorkerLost(what, "raise lease_s if it is to be waited for"))

    def _have_greeted(self, count: int) -> Callable[[], bool]:
        return lambda: self._greeted >= count

    def _attach(self, sock: socket.socket, server: int) -> Link:
        link = self._loop.attach(
            sock,
            m.DECODER,
            on_message=self._on_message,
            on_closed=self._on_closed,
            allocate=self._allocate,
            on_drained=self._note_sent,
            bits_per_s=self._bits_per_s,
        )
        link.peer = server
        return link

    def route(
        self, kind: type[m.Message], take: Take, forget: Callable[[], object], allocate: Allocate | None = None
    ) -> None:
        """From now on `take` gets the servers' messages of this kind, in the loop's thread; `allocate` gives room for
        their payloads. `forget` is called when this worker comes back, and nothing that came before is of use."""
        self._takers[kind] = take, allocate
        self._forgetful.append(forget)

    def call(self, function: Callable[..., object], *args: Any) -> None:
        """Call a function in the loop's thread, after what was called before."""
        self._loop.call(function, *args)

    def tell(self, message: m.Message) -> None:
        """Send a message to the sequencer. Where the run has ended without this worker, nobody is to hear it."""
        if self._links:
            self._loop.call(self._links[0].send, message)

    def tell_server(self, server: int, message: m.Message, payload: Sequence[memoryview] = ()) -> None:
        """Send a message to one server."""
        self._loop.call(self._by_server[server][0].send, message, payload)

    def tell_shards(self, frames: Sequence[ToShard]) -> None:
        """Send frames about pieces; those of the lowest index go first where many wait. Payloads must stay unchanged
        until the shards have answered."""
        self._loop.call(self._send_frames, frames)

    def _send_frames(self, frames: Sequence[ToShard]) -> None:
        for shard, piece, message, payload in frames:
            lanes = self._by_server[shard]
            lanes[piece % len(lanes)].send(message, payload, piece if payload else None)
        self._note_sent()

    def wait_for(self, *kinds: type[m.Message], others: bool = False, timeout_s: float | None = None) -> Any:
        """The next message of one of these kinds from the sequencer. Where that may have to wait for `others`, the
        user can interrupt it: raises KeyboardInterrupt."""
        duties = [kind for kind in self.duties if kind not in kinds]

        def find() -> m.Message | None:
            if others and self.interrupts.is_pending:
                self.place.broke_off = True
                self.interrupts.take()
            found: m.Message | None = self.place.heard((*duties, *kinds))
            return found

        while type(found := self.wait(find, timeout_s, "the other workers")) in duties:
            self.duties[type(found)](found)
        return found

    def tell_interrupted(self) -> None:
        """Let the run know that it is to end."""
        if self.is_connected:
            self.tell(m.Interrupted())

    def suspend(self) -> None:
        """Have the run saved, and ended."""
        if self.is_connected:
            self.tell(m.Suspend())

    def heard(self, *kinds: type[m.Message]) -> Any:
        """The next message of one of these kinds from the sequencer, if it is here."""
        return self.place.heard(kinds)

    @property
    def has_news(self) -> bool:
        """Whether there is something for which `on_break` was called, and the main thread has not heard of it."""
        return self.place.is_lost or self.place.has_new_group or self.error is not None

    def is_near(self, server: int) -> bool:
        """Whether a server is on this host, where both can map the same memory."""
        return bool(wire.host()) and self._hosts.get(server) == wire.host()

    def is_far(self, server: int) -> bool:
        """Whether a server is known to be on another host."""
        return bool(self._hosts.get(server)) and not self.is_near(server)

    def traffic(self) -> tuple[int, int]:
        """Bytes received and sent on all links to servers; on a host of its own, all that passes its interface."""
        if self.interface is not None:
            return self.interface.traffic()
        bytes_in, bytes_out = self._traffic
        return bytes_in + sum(x.bytes_in for x in self._links), bytes_out + sum(x.bytes_out for x in self._links)

    def cpu_s(self) -> float:
        """CPU seconds of this process, without those in which it only looked for what comes."""
        return time.process_time() - self._loop.spun_s

    @property
    def is_connected(self) -> bool:
        """Whether all servers have been greeted, and nothing has ended the run."""
        return self.error is None and self._thread.is_alive() and 0 < len(self._links) <= self._greeted

    @property
    def can_write(self) -> bool:
        """Whether server 0 can still be told something, also after the run has ended."""
        return self._thread.is_alive() and 0 < len(self._links) <= self._greeted and not self._links[0].closed

    def close(self) -> None:
        """Send what is still queued and end the loop."""
        if self._thread.is_alive():
            self._loop.stop()
            self._thread.join(timeout=5)

    def wait(self, ready: Callable[[], Any], timeout_s: float | None = None, what: str = "") -> Any:
        """Run the loop until `ready` gives something that is true. Raises what ended the run, and Lapsed."""
        deadline_s = None if timeout_s is None else time.monotonic() + timeout_s

        def look() -> Any:
            if found := ready():
                return (found,)
            if self.error is not None:
                raise self.error
            if self.place.must_return:
                raise Lapsed
            if deadline_s is not None and time.monotonic() > deadline_s:
                waited = f"worker {self.rank} waited {timeout_s:g} s for {what}"
                raise TimedOut(waited, f"see the servers' logs in {self.logs.folder}")
            return None

        return self._loop.drive(look)[0]

    # Loop thread ------------------------------------------------------------------------------------------------------

    def _on_message(self, link: Link, message: m.Message, payload: memoryview | None) -> None:
        if isinstance(message, m.Beat):
            return
        if (taker := self._takers.get(type(message))) is not None:
            taker[0](link.peer, message, payload if payload is not None else memoryview(b""))
            return
        match message:
            case m.Hello(_, index, _, _, pid, host):
                self._greeted += 1
                self._hosts[index] = host
                if index == 0:
                    self._home = wire.Pulse(pid, host)
                    self.place.is_far = self.is_far(0)
            case m.Abort(error, what, fix):
                self.aborted = True
                self._fail(by_name(error)(what, fix))
            case _:
                self._is_returning = False
                self.place.hear(message)
                if isinstance(message, m.Group | m.Lapsed):
                    self.on_break()

    def _on_closed(self, link: Link, error: Exception | None) -> None:
        if self.place.is_lost or self._is_returning:
            self._fail_alone()
            return
        reason = str(error) if error is not None else "it closed the link"
        self._fail_for(link.peer, f"lost: {reason}")

    def _allocate(self, message: m.Message, nbytes: int) -> memoryview:
        _, allocate = self._takers.get(type(message), (None, None))
        if allocate is not None:
            return allocate(message, nbytes)
        if isinstance(message, m.Values):  # on their way to the process whose place this one has taken
            return memoryview(bytearray(nbytes))
        raise unexpected(message, nbytes)

    def _note_sent(self, _link: Link | None = None) -> None:
        """Keep the time at which nothing was left to send."""
        if all(link.pending_bytes == 0 for link in self._links):
            self.sent_s = time.perf_counter()

    def _watch(self) -> None:
        """Say that this worker lives, and look whether the sequencer does. After this process itself was suspended,
        the sequencer has one more period to be heard."""
        now_s = time.monotonic()
        awake, self._watched_s = now_s - self._watched_s < self.lease_s / 2, now_s
        if not self._links or self._greeted < len(self._links):
            return
        self._links[0].send(m.Beat())
        silent_s = now_s - self._home.seen_s(max(link.last_received for link in self._by_server[0]))
        if awake and silent_s > self.lease_s:
            self._fail_for(0, f"silent for {silent_s:.1f} s (lease {self.lease_s:g} s)")

    def _fail_for(self, server: int, how: str) -> None:
        log = self.logs.of(("server", server))
        self._fail(ServerLost(f"server {server} was {how}", f"see {log}; start the run again"))

    def _fail(self, error: PacelineError) -> None:
        if isinstance(error, ServerLost) and self.after_loss:
            error.fix = self.after_loss
        self.error = self.error or error
        self.on_break()


def unexpected(message: m.Message, nbytes: int) -> FrameError:
    """A payload that nobody has asked for."""
    return FrameError(f"{type(message).__name__} with a payload of {nbytes} bytes was not expected")
