"""Connect to another process of the run: directly if possible, and otherwise through server 0.

Server 0 joins two connections that ask for the same key (see `launching/relays/connection_relay.py`). The result is an
authenticated socket like any other, so nothing above it depends on the route.
"""

import contextlib
import socket
import threading
from collections.abc import Callable
from concurrent import futures
from dataclasses import dataclass
from queue import Empty, SimpleQueue

from paceline.client.reconnection import ATTEMPT_S, UNREACHABLE, Backoff
from paceline.errors import AddressError, PacelineError
from paceline.links import transport
from paceline.protocol import messages as m

DIRECT_S = 3.0
"""The head start of a direct connection. A firewall that drops packets gives no other sign."""

RELAY_TIMEOUT_S = 60.0
"""How long server 0 may fail to answer."""


@dataclass(frozen=True)
class Target:
    """A listener at `address` on the host with this id, and the token that it expects.

    Only a server is dialled through a proxy. An empty address leaves only the relay.
    """

    address: str
    host: str
    token: bytes
    is_server: bool = False


def meet(server: str, token: bytes, request: m.RelayRequest, is_wanted: Callable[[], bool]) -> socket.socket | None:
    """Wait at server 0 for the other end of `request`. Return None once the connection is no longer wanted.

    Raises AddressError, AuthError, FrameError or TimedOut.
    """
    with contextlib.ExitStack() as stack:
        sock = stack.enter_context(transport.connect_to_server(server, token, ATTEMPT_S))
        while not transport.ask(sock, request, m.DECODER, (m.RelayReply,), RELAY_TIMEOUT_S).is_connected:
            if not is_wanted():
                return None
        stack.pop_all()
        return sock


class Router:
    """Opens the connections of worker `rank`, and remembers the hosts that do not answer. It is thread-safe.

    Args:
        server: Returns the address of server 0.
        token: The run's token.
    """

    def __init__(self, rank: int, server: Callable[[], str], token: bytes) -> None:
        self.rank = rank
        self._server = server
        self._token = token
        self._silent: dict[tuple[str, str], futures.Future[bool]] = {}
        """The latest attempt for each host and IP address that has not answered in time."""

    def open(
        self,
        target: Target,
        request: m.RelayRequest,
        is_wanted: Callable[[], bool],
        on_socket: Callable[[socket.socket], object],
        on_error: Callable[[PacelineError], object],
    ) -> None:
        """Connect in the background, until that succeeds or is no longer wanted.

        The callbacks run in other threads. `on_socket` is called twice if a slow direct connection succeeds as well.
        `on_error` means that server 0 cannot be reached either.
        """

        def connect() -> None:
            direct = self._try_directly(target, on_socket)

            def is_needed() -> bool:
                return is_wanted() and not (direct.done() and direct.result())

            backoff = None
            while is_needed():
                try:
                    sock = meet(self._server(), self._token, request, is_needed)
                except UNREACHABLE as error:
                    backoff = backoff or Backoff(RELAY_TIMEOUT_S)
                    if not backoff.sleep():
                        on_error(error)
                        return
                else:
                    if sock is not None:
                        on_socket(sock)
                    return

        threading.Thread(target=connect, name="paceline-route", daemon=True).start()

    def connect(self, target: Target, request: m.RelayRequest, timeout_s: float) -> socket.socket:
        """Return the first connection that `open` finds. Raises AddressError after `timeout_s`."""
        found: SimpleQueue[socket.socket | PacelineError] = SimpleQueue()
        first = threading.Lock()

        def offer(sock: socket.socket) -> None:
            found.put(sock) if first.acquire(blocking=False) else sock.close()

        self.open(target, request, lambda: not first.locked(), offer, found.put)
        try:
            outcome = found.get(timeout=timeout_s)
        except Empty:
            first.acquire(blocking=False)
            what = f"cannot reach {target.address} within {timeout_s:g} s, directly or through server 0"
            raise AddressError(what, "see that server's log") from None
        if isinstance(outcome, PacelineError):
            raise outcome
        return outcome

    def _try_directly(self, target: Target, on_socket: Callable[[socket.socket], object]) -> futures.Future[bool]:
        """Start a direct attempt, and return whether it succeeds. Wait for it unless the host is known to be silent."""
        place = target.host, transport.host_of(target.address)
        attempt: futures.Future[bool] = futures.Future()
        earlier = self._silent.get(place)
        is_dialling = earlier is not None and not earlier.done()
        if is_dialling or not target.address or transport.is_foreign_loopback(place[1], target.host):
            attempt.set_result(False)
            return attempt

        def dial() -> None:
            connect = transport.connect_to_server if target.is_server else transport.connect
            try:
                sock = connect(target.address, target.token, ATTEMPT_S)
            except UNREACHABLE:
                attempt.set_result(False)
            else:
                attempt.set_result(True)
                self._silent.pop(place, None)
                on_socket(sock)

        threading.Thread(target=dial, name="paceline-dial", daemon=True).start()
        if earlier is not None or not futures.wait([attempt], DIRECT_S).done:
            self._silent[place] = attempt
        return attempt
