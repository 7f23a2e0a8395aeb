"""Authenticated links between a worker's leader and its followers, for start-up, heartbeats and failures.

Collectives cannot carry this news, because a rank that needs it is usually blocked in another collective.
"""

import os
import signal
import socket
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass

from msgspec import Struct, msgpack

from paceline.errors import Interrupted, PacelineError, ServerLost, Suspended, TimedOut, by_name
from paceline.links import transport
from paceline.links.transport import Link
from paceline.links.transport.forks import close_in_forks
from paceline.protocol import messages as m
from paceline.split.failure import FirstFailure, RankLost

POLL_S = 0.005
LEAVE_S = 5.0
"""The leader waits this long for its followers to leave, because it hosts their store."""

LOST_FIX = "see that rank's output, and check whether it ran out of memory"


class RankHello(Struct, tag="RankHello"):
    """The first message in each direction."""

    rank: int
    pid: int
    host: str


class FormMesh(Struct, tag="FormMesh"):
    """Tells followers that all ranks have arrived, and where the leader's store listens."""

    host: str
    port: int


class Preempted(Struct, tag="Preempted"):
    """Tells the leader that a follower has received SIGTERM."""


class Leaving(Struct, tag="Leaving"):
    """Announces an orderly close."""


DECODER = msgpack.Decoder(RankHello | FormMesh | Preempted | Leaving | m.Failed | m.Heartbeat)


@dataclass
class _Peer:
    rank: int
    host: str
    liveness: transport.LivenessProbe
    has_left: bool = False


class RankLinks:
    """One rank's links, served by a thread. A failure that any rank reports reaches `failure` on all of them."""

    def __init__(self, worker: int, rank: int, size: int, lease_s: float) -> None:
        self.worker = worker
        self.rank = rank
        self.size = size
        self.failure = FirstFailure()
        self.own_host = "127.0.0.1"
        """This rank's address, as its peers reach it."""
        self._lease_s = lease_s
        self._links: dict[int, Link] = {}
        self._form_mesh: FormMesh | None = None
        self._heartbeat_s = time.monotonic()
        self._loop = transport.EventLoop()
        self._loop.call_every(lease_s / 4, self._heartbeat)
        self._thread = threading.Thread(target=self._loop.run, name="paceline-ranks", daemon=True)
        self._thread.start()
        self.failure.subscribe(self._spread)

    @property
    def is_complete(self) -> bool:
        """Whether a follower has been told that all ranks have arrived."""
        return self._form_mesh is not None

    def gather(self, listener: socket.socket, token: bytes, timeout_s: float, check: Callable[[], object]) -> bool:
        """Wait for all followers, calling `check` meanwhile. Return whether they are all on this host."""

        def have_arrived() -> bool:
            check()
            return len(self._links) == self.size - 1

        self._loop.call_soon(self._loop.listen, listener, token, self._attach)
        self._wait(have_arrived, timeout_s)
        return all(link.peer.host == transport.host() != "" for link in self._links.values())

    def follow(self, sock: socket.socket, timeout_s: float) -> FormMesh:
        """Greet the leader at the other end of `sock`, and wait until all ranks have arrived."""
        self._loop.call_soon(self._attach, sock)
        self._wait(lambda: self.is_complete, timeout_s)
        assert self._form_mesh is not None
        return self._form_mesh

    def send(self, message: Struct) -> None:
        """Send a message from any thread: from the leader to all followers, or from a follower to the leader."""
        self._loop.call_soon(self._send, message)

    def close(self) -> None:
        """Leave without failing the other ranks."""
        deadline_s = time.monotonic() + LEAVE_S
        while self.rank == 0 and self._present() and self.failure.error is None and time.monotonic() < deadline_s:
            time.sleep(POLL_S)
        self.send(Leaving())
        self._loop.stop()
        self._thread.join(LEAVE_S)

    def _wait(self, is_done: Callable[[], bool], timeout_s: float) -> None:
        deadline_s = time.monotonic() + timeout_s
        while not is_done():
            if (error := self.failure.wait(POLL_S)) is not None:
                raise error
            if time.monotonic() > deadline_s:
                what = f"the {self.size} ranks of worker {self.worker} did not all start within {timeout_s:g} s"
                raise TimedOut(what, "check their output, or raise start_s")

    def _present(self) -> list[Link]:
        return [link for link in list(self._links.values()) if not (link.closed or link.peer.has_left)]

    def _spread(self, error: PacelineError) -> None:
        is_from_leader = self.rank > 0 and isinstance(error, Suspended | Interrupted | ServerLost)
        if not is_from_leader:
            public = next(kind for kind in type(error).__mro__ if kind in (RankLost, by_name(kind.__name__)))
            what = error.what.encode(errors="backslashreplace").decode()
            self.send(m.Failed(public.__name__, what, error.fix, self.failure.verdict))

    # Loop thread ------------------------------------------------------------------------------------------------------

    def _send(self, message: Struct) -> None:
        for link in self._present():
            link.send(message)

    def _attach(self, sock: socket.socket) -> None:
        close_in_forks(sock)
        self.own_host = transport.own_host(sock)
        link = self._loop.attach(sock, DECODER, self._on_message, self._on_closed)
        link.send(RankHello(self.rank, os.getpid(), transport.host()))

    def _on_message(self, link: Link, message: Struct, _payload: memoryview | None) -> None:
        match message:
            case RankHello(rank) if rank in self._links or not 0 <= rank < self.size:
                link.close()  # A restarted follower has reached its previous leader.
            case RankHello(rank, pid, host):
                link.peer = _Peer(rank, host, transport.LivenessProbe(pid, host))
                self._links[rank] = link
            case FormMesh():
                self._form_mesh = message
            case m.Failed(name, what, fix, verdict):
                self.failure.report((RankLost if name == RankLost.__name__ else by_name(name))(what, fix), verdict)
            case Preempted():
                os.kill(os.getpid(), signal.SIGTERM)
            case Leaving():
                link.peer.has_left = True

    def _on_closed(self, link: Link, _error: Exception | None) -> None:
        if link.peer is not None and not link.peer.has_left:
            self._lose(link.peer.rank, "its link closed")
        elif link.peer is None and self.rank > 0:
            self._lose(0, "its link closed")

    def _heartbeat(self) -> None:
        """Send heartbeats and check the peers'. After a suspend of this process, they get one more period."""
        now_s = time.monotonic()
        was_awake = now_s - self._heartbeat_s < self._lease_s / 2
        self._heartbeat_s = now_s
        for link in self._present():
            link.send(m.Heartbeat())
            silent_s = now_s - link.peer.liveness.seen_s(link.last_received)
            if was_awake and silent_s > self._lease_s:
                self._lose(link.peer.rank, f"it was silent for {silent_s:.1f} s")

    def _lose(self, rank: int, reason: str) -> None:
        self.failure.report(RankLost(f"rank {rank} of worker {self.worker} was lost: {reason}", LOST_FIX))
