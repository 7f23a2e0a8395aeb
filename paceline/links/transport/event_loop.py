"""A process's event loop, which serves links, incoming connections, timers and calls from other threads."""

import contextlib
import heapq
import itertools
import math
import os
import selectors
import socket
import threading
import time
from collections import deque
from collections.abc import Callable
from typing import Any

import msgspec

from paceline.errors import AuthError
from paceline.links.transport import distant, tls
from paceline.links.transport.address import tune
from paceline.links.transport.auth import AUTH_TIMEOUT_S
from paceline.links.transport.frames import MAX_META_BYTES, Allocate
from paceline.links.transport.link import Link
from paceline.links.transport.pending_connection import PendingConnection

DRAIN_S = 2.0
HANDOVER_S = 0.005
"""How long the loop's thread waits after `drive` returns, so that short steps need no thread switch."""

SPIN_S = 100e-6
"""How long the loop polls before it sleeps. Waking up takes as long as many replies do."""

ACCEPT_PAUSE_S = 0.1
"""How long to stop accepting connections after running out of file descriptors or memory."""

Handler = Callable[[int], None]
Call = Callable[..., object]


def raise_unowned(error: Exception, link: Link | None) -> None:
    """Re-raise an error unless it came from a link's handler."""
    if link is None:
        raise error


class EventLoop:
    """A selector loop that one thread runs. Other threads may use `call_soon`, `call`, `drive` and `stop`.

    `idle_s` is the time spent waiting, of which `spun_s` was polling. `refused` has the latest authentication failures.

    `on_error(error, link)` receives each exception from a link's handler, before the link closes, and from any other
    callback (`link` is None). If it raises, `run` raises. The default re-raises only when `link` is None.
    """

    def __init__(
        self, on_error: Callable[[Exception, Link | None], object] = raise_unowned, spins: bool = True
    ) -> None:
        self._spins = spins
        """Whether it polls before it sleeps, which shortens the wait for a reply and costs CPU time."""
        self.on_error = on_error
        self.idle_s = self.spun_s = 0.0
        self.refused: deque[AuthError] = deque(maxlen=100)
        self._selector = selectors.DefaultSelector()
        self._handlers: dict[int, Handler] = {}
        self._calls: deque[tuple[Call, tuple[Any, ...]]] = deque()
        self._timers: list[tuple[float, int, Call, float | None]] = []
        self._order = itertools.count()
        self._links: list[Link] = []
        self._keeps_links_warm = False
        self._lingering: list[threading.Thread] = []
        self._stopping = False
        self._lock = threading.RLock()
        self._driven = False
        self._driven_s = 0.0
        self._has_driver = False
        self._ended = threading.Event()
        self._wakeup = threading.Event()
        self._thread: int | None = None
        self._wake_in, self._wake_out = socket.socketpair()
        self._wake_in.setblocking(False)
        self._wake_out.setblocking(False)
        self.register(self._wake_in, selectors.EVENT_READ, self._drain_wakeups)

    # Sockets --------------------------------------------------------------------------------------------------------

    def register(self, sock: socket.socket, events: int, handler: Handler) -> None:
        self._selector.register(sock, events, handler)
        self._handlers[sock.fileno()] = handler

    def modify(self, sock: socket.socket, events: int, handler: Handler) -> None:
        self._selector.modify(sock, events, handler)
        self._handlers[sock.fileno()] = handler

    def unregister(self, sock: socket.socket) -> None:
        self._selector.unregister(sock)
        del self._handlers[sock.fileno()]

    def attach(
        self,
        sock: socket.socket,
        decoder: msgspec.msgpack.Decoder[Any],
        on_message: Callable[[Link, Any, memoryview | None], None],
        on_closed: Callable[[Link, Exception | None], None],
        allocate: Allocate | None = None,
        on_drained: Callable[[Link], None] | None = None,
        bits_per_s: float = 0.0,
        max_meta_bytes: int = MAX_META_BYTES,
    ) -> Link:
        """Wrap an authenticated socket in a link."""
        self._links = [link for link in self._links if not link.closed]
        link = Link(self, sock, decoder, on_message, on_closed, allocate, on_drained, bits_per_s, max_meta_bytes)
        self._links.append(link)
        return link

    def listen(self, listener: socket.socket, token: bytes, on_peer: Callable[[socket.socket], object]) -> None:
        """Accept connections, and pass each socket that authenticates within `AUTH_TIMEOUT_S` to `on_peer`."""
        listener.setblocking(False)
        identity = tls.identity_of(listener)
        context = tls.server_context(identity) if identity is not None else None
        certificate = tls.digest(identity.certificate) if identity is not None else b""

        def accept(_mask: int) -> None:
            try:
                sock, _ = listener.accept()
            except BlockingIOError, ConnectionError:
                return  # the peer has already disconnected
            except OSError:
                self.unregister(listener)
                self.call_after(ACCEPT_PAUSE_S, watch)
                return
            try:
                tune(sock)
                if context is not None:
                    sock = context.wrap_socket(sock, server_side=True, do_handshake_on_connect=False)
            except OSError:  # the peer has already disconnected
                sock.close()
                return
            PendingConnection(self, sock, token, on_peer, AUTH_TIMEOUT_S, certificate)

        def watch() -> None:
            self.register(listener, selectors.EVENT_READ, accept)

        watch()

    def keep_links_warm(self) -> None:
        """Start to call each link's `keep_warm`. A loop without distant links never needs that thread."""
        if not self._keeps_links_warm:
            self._keeps_links_warm = True
            self.call_steadily(distant.KEEP_WARM_PERIOD_S, self._send_keep_warm_frames)

    def _send_keep_warm_frames(self) -> None:
        for link in self._links:
            link.keep_warm()

    def close_lingering(self, sock: socket.socket) -> None:
        """Close a distant link's unregistered socket in the background. `run` waits for that before it returns."""
        self._lingering = [thread for thread in self._lingering if thread.is_alive()]
        if (started := distant.close_lingering(sock)) is not None:
            self._lingering.append(started)

    # Time and threads -----------------------------------------------------------------------------------------------

    def call_soon(self, call: Call, *args: Any) -> None:
        """Queue a call for the loop's thread. Calls run in order."""
        self._calls.append((call, args))
        if threading.get_ident() != self._thread:
            self._wake()

    def _wake(self) -> None:
        """Wake the loop's thread, both from `select` and from its wait for a driver."""
        self._wakeup.set()
        with contextlib.suppress(BlockingIOError, OSError):
            self._wake_out.send(b"\0")

    def call_every(self, period_s: float, call: Call) -> None:
        self._set_timer(period_s, call, period_s)

    def call_after(self, delay_s: float, call: Call) -> None:
        self._set_timer(delay_s, call, None)

    def call(self, call: Call, *args: Any) -> None:
        """Run a call now, in the caller's thread. The loop's thread sends any data that remains queued."""
        with self._lock:
            call(*args)
            if not self._driven and any(link.pending_bytes for link in self._links):
                self._wake()

    def call_without_waiting(self, call: Call, *args: Any) -> None:
        """Like `call`, but leave it to the loop's thread if that is busy."""
        if not self._lock.acquire(blocking=False):
            self.call_soon(call, *args)
            return
        try:
            self.call(call, *args)
        finally:
            self._lock.release()

    def call_steadily(self, period_s: float, call: Call) -> None:
        """Run a call periodically in a separate thread, so that it also runs during `run_blocking`."""

        def keep_calling() -> None:
            while not self._ended.wait(period_s):
                self.call(call)

        threading.Thread(target=keep_calling, name="paceline-steady", daemon=True).start()

    def run_blocking[Result](self, work: Callable[..., Result], *args: Any) -> Result:
        """Release the loop's lock while a handler does slow work. The work must not use any link."""
        self._lock.release()
        try:
            return work(*args)
        finally:
            self._lock.acquire()

    def drive(self, until: Callable[[], Any]) -> Any:
        """Run the loop in the calling thread until `until()` returns a true value, and return that value."""
        self._driven = self._has_driver = True
        try:
            while True:
                with self._lock:
                    if found := until():
                        return found
                self._run_once(self._timeout_s(), driving=True)
        finally:
            self._driven_s = time.monotonic()
            self._driven = False
            if any(link.pending_bytes for link in self._links):
                self._wake()

    def run(self, on_out_of_memory: Callable[[], object] | None = None) -> None:
        """Serve until `stop`. Then flush for at most `DRAIN_S`, and close all links without calling `on_closed`.

        With `on_out_of_memory`, the loop survives a MemoryError, so that it can still send the news.
        """
        self._thread = threading.get_ident()
        try:
            while not self._stopping:
                if self._driven or time.monotonic() - self._driven_s < HANDOVER_S:
                    if self._wakeup.wait(HANDOVER_S):  # another thread is driving the loop, or just was
                        self._wakeup.clear()
                        self._driven_s = 0.0
                    continue
                try:
                    self._run_once(self._timeout_s())
                except MemoryError:
                    if on_out_of_memory is None:
                        raise
                    on_out_of_memory()
            deadline_s = time.monotonic() + DRAIN_S
            while any(link.pending_bytes for link in self._links) and time.monotonic() < deadline_s:
                self._run_once(0.05)
        finally:
            self._ended.set()
            with self._lock:
                for link in self._links:
                    if link.must_linger:
                        self.close_lingering(link.detach())
                    else:
                        link.abandon()
            for key in list(self._selector.get_map().values()):
                if isinstance(key.fileobj, socket.socket):
                    key.fileobj.close()
            self._selector.close()
            self._wake_out.close()
            for thread in self._lingering:  # The process may exit next, which would close these sockets too early.
                thread.join()

    def stop(self) -> None:
        """End `run` soon."""
        self.call_soon(self._stop)

    def _stop(self) -> None:
        self._stopping = True

    def _run_once(self, timeout_s: float | None, driving: bool = False) -> None:
        began_s = time.perf_counter()
        alone = driving or not self._has_driver  # two polling threads would compete for the GIL
        ready = self._spin_select(timeout_s) if alone and self._spins else self._selector.select(timeout_s)
        self.idle_s += time.perf_counter() - began_s
        with self._lock:
            if driving or not self._driven:
                self._handle(ready)

    def _spin_select(self, timeout_s: float | None) -> list[tuple[selectors.SelectorKey, int]]:
        """Wait for ready sockets. For the first `SPIN_S`, poll and yield the core instead of sleeping."""
        now_s = began_s = time.perf_counter()
        end_s = math.inf if timeout_s is None else now_s + timeout_s
        spin_s = min(end_s, now_s + SPIN_S)
        while not (ready := self._selector.select(0)) and (now_s := time.perf_counter()) < spin_s:
            os.sched_yield()
        self.spun_s += now_s - began_s
        return ready if ready or now_s >= end_s else self._selector.select(None if end_s == math.inf else end_s - now_s)

    def _handle(self, ready: list[tuple[selectors.SelectorKey, int]]) -> None:
        for key, mask in ready:
            handler = self._handlers.get(key.fd)
            if handler is not None and handler is key.data:  # an earlier handler may have closed the socket
                handler(mask)
        for _ in range(len(self._calls)):
            call, args = self._calls.popleft()
            self._invoke(call, *args)
        now_s = time.monotonic()  # Read once, so that sockets are polled before a timer fires again.
        while self._timers and self._timers[0][0] <= now_s:
            _, _, call, period_s = heapq.heappop(self._timers)
            if period_s is not None:
                self._set_timer(period_s, call, period_s)
            self._invoke(call)

    def _invoke(self, call: Call, *args: Any) -> None:
        try:
            call(*args)
        except Exception as error:
            self.on_error(error, None)

    def _set_timer(self, delay_s: float, call: Call, period_s: float | None) -> None:
        heapq.heappush(self._timers, (time.monotonic() + delay_s, next(self._order), call, period_s))

    def _timeout_s(self) -> float | None:
        if self._calls:
            return 0.0
        return max(0.0, self._timers[0][0] - time.monotonic()) if self._timers else None

    def _drain_wakeups(self, _mask: int) -> None:
        with contextlib.suppress(BlockingIOError):
            self._wake_in.recv(4096)
