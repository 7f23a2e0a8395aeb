"""Connect to an address and authenticate, over the first of its endpoints that works.

Attempts start a moment apart and overlap, so a dead endpoint costs no timeout. Each attempt checks the certificate
before it proves the token, which excludes a stranger that has one of the addresses. A proxy comes last, because one
that is set for downloads often cannot reach a server on the local network.
"""

import contextlib
import logging
import queue
import socket
import threading
import time
from collections import deque
from dataclasses import dataclass, replace
from typing import Literal, NamedTuple

from paceline.errors import AddressError, AuthError
from paceline.links.endpoints import Endpoint, ip_of, is_loopback
from paceline.links.transport import tls
from paceline.links.transport.address import (
    FIXES,
    describe,
    endpoints_of,
    error_name,
    family_of,
    parse,
    resolve,
    socket_address,
    tune,
)
from paceline.links.transport.auth import AUTH_TIMEOUT_S, authenticate
from paceline.links.transport.proxy import Proxy, ProxyFailed, proxy_for

logger = logging.getLogger(__name__)

STAGGER_S = 0.25
"""The time between the starts of two attempts."""

HEAD_START_S = 1.5
"""Replaces `STAGGER_S` while a host is answering, and before turning to a proxy."""

DOCTOR = "`paceline doctor` tests each step of the connection"

UNREACHABLE_FIX = "open the port in the server's firewall, or give an address that this machine can reach"
CONNECT_FIXES = {
    "ECONNREFUSED": "check that the server is running, and listens on this address and port",
    "ENOENT": "is the server running?",
    "EAGAIN": "is the server overloaded, or suspended?",
    "gaierror": FIXES["gaierror"],
}

Step = Literal["name", "proxy", "port", "TLS", "token"]


class Route(NamedTuple):
    """One way to a listener. A Unix socket has no endpoint."""

    endpoint: Endpoint | None
    proxy: Proxy | None = None


_last_routes: dict[str, Route] = {}
"""The route that last worked, for each address that has several."""


@dataclass
class Attempt:
    """The progress along one route, to one `ip` of its host. `step` is the one that is running or has failed."""

    route: Route
    ip: str = ""
    step: Step = "name"
    error: AddressError | AuthError | None = None

    @property
    def relevance(self) -> int:
        """Ranks failures: one that got further says more, and so does a host that refused over one that was silent."""
        if self.step in ("TLS", "token"):
            return 4 if self.step == "TLS" else 5
        if self.error is not None and "ECONNREFUSED" in self.error.what:
            return 3
        return 2 if self.route.proxy else 1 if self.step == "port" else 0


def connect(address: str, token: bytes, timeout_s: float, retry_s: float = 0.0) -> socket.socket:
    """Connect without a proxy, and authenticate, within `timeout_s`. Raises AddressError or AuthError.

    A refused connection is retried for `retry_s`. A handshake that expired during a suspend is also retried.
    """
    return Dialer(address, token, timeout_s, retry_s).connect()


def connect_to_server(address: str, token: bytes, timeout_s: float) -> socket.socket:
    """Like `connect`, but fall back to the environment's proxy if the address has TLS."""
    try:
        return Dialer(address, token, timeout_s, may_use_proxy=True).connect()
    except (AddressError, AuthError) as error:
        raise type(error)(error.what, f"{error.fix} ({DOCTOR})") from None


class Dialer:
    """Makes one connection. Afterwards, `attempts` tells what was tried, and `decisive` is the attempt that succeeded
    or that best explains the failure."""

    def __init__(
        self, address: str, token: bytes, timeout_s: float, retry_s: float = 0.0, may_use_proxy: bool = False
    ) -> None:
        self._address = address
        self._token = token
        self._may_use_proxy = may_use_proxy
        self._is_encrypted = address.startswith("tls:")
        self._fingerprint = address.partition("#")[2]
        self._path = parse(address)[1]
        now_s = time.monotonic()
        self._deadline_s = now_s + timeout_s
        self._retry_until_s = now_s + retry_s
        self._last_start_s = now_s + timeout_s / 2
        endpoints = endpoints_of(address)
        self._routes = [Route(endpoint) for endpoint in endpoints] or [Route(None)]
        if may_use_proxy and self._is_encrypted:
            self._routes += [Route(endpoint, proxy) for endpoint in endpoints if (proxy := proxy_for(endpoint))]
        self._known = _last_routes.get(address)
        self._routes.sort(key=lambda route: route != self._known)
        self._waiting = deque(map(Attempt, self._routes))
        self._events: queue.SimpleQueue[tuple[Attempt, socket.socket | Exception | None]] = queue.SimpleQueue()
        """An attempt's socket or error, or None for a new attempt."""
        self._lock = threading.Lock()
        self._is_over = False
        self.attempts: list[Attempt] = []
        self.decisive = self._waiting[0]

    def connect(self) -> socket.socket:
        """Return an authenticated socket. Raises AddressError or AuthError."""
        endpoint = self._routes[0].endpoint
        if len(self._routes) == 1 and (endpoint is None or ip_of(endpoint.host)):
            self.attempts.append(attempt := self._waiting.pop())
            try:
                return self._dial(attempt)
            except (AddressError, AuthError) as error:
                attempt.error = error
                raise
        try:
            sock = self._race()
        finally:
            self._close_losers()
        if sock is None:
            raise self._failure()
        route = _last_routes[self._address] = self.decisive.route
        if route.proxy is not None and route != self._known:
            logger.info("connected to %s through %s", route.endpoint, route.proxy)
        return sock

    # The calling thread -----------------------------------------------------------------------------------------------

    def _race(self) -> socket.socket | None:
        started_s = 0.0
        while (running := [attempt for attempt in self.attempts if attempt.error is None]) or self._waiting:
            due_s = self._deadline_s + STAGGER_S  # Attempts report their own timeouts, except in the resolver.
            if self._waiting:
                due_s = min(started_s + self._delay_s(running), self._last_start_s)
                if time.monotonic() >= due_s:
                    self.attempts.append(attempt := self._waiting.popleft())
                    threading.Thread(target=self._run, args=(attempt,), name="paceline-connect", daemon=True).start()
                    started_s = time.monotonic()
                    continue
            try:
                attempt, outcome = self._events.get(timeout=min(STAGGER_S, max(0.0, due_s - time.monotonic())))
            except queue.Empty:
                if not self._waiting and time.monotonic() >= due_s:
                    return None
                continue
            if outcome is None:
                self._waiting.appendleft(attempt)
            elif isinstance(outcome, socket.socket):
                self.decisive = attempt
                return outcome
            elif isinstance(outcome, AddressError | AuthError):
                attempt.error = outcome
                if attempt.step == "token" and self._fingerprint:  # This is the right host, and it has said no.
                    return None
            else:
                raise outcome
        return None

    def _delay_s(self, running: list[Attempt]) -> float:
        if not running:
            return 0.0
        is_answering = any(attempt.step in ("TLS", "token") for attempt in running)
        turns_to_proxy = self._waiting[0].route.proxy is not None and self.attempts[-1].route.proxy is None
        return HEAD_START_S if is_answering or turns_to_proxy else STAGGER_S

    def _close_losers(self) -> None:
        with self._lock:
            self._is_over = True
        while not self._events.empty():
            if isinstance(outcome := self._events.get()[1], socket.socket):
                outcome.close()

    def _failure(self) -> AddressError | AuthError:
        """Combine the attempts' errors. Once a route has worked, the others say nothing about a lost server."""
        self.attempts = [replace(attempt) for attempt in self.attempts]  # Their threads may still run.
        refused = [attempt for attempt in self.attempts if attempt.error is not None and attempt.step == "token"]
        if refused and self._fingerprint:
            self.attempts = refused
        for attempt in self.attempts:
            attempt.error = attempt.error or self._unreachable(attempt, TimeoutError("timed out"))
        relevant = [attempt for attempt in self.attempts if attempt.route == self._known] or self.attempts
        relevant = sorted(relevant, key=lambda attempt: -attempt.relevance)
        self.decisive = relevant[0]
        errors = [attempt.error for attempt in relevant if attempt.error is not None]
        kind = AuthError if isinstance(errors[0], AuthError) else AddressError
        return kind("; ".join(dict.fromkeys(error.what for error in errors)), errors[0].fix)

    # The thread of one attempt ----------------------------------------------------------------------------------------

    def _run(self, attempt: Attempt) -> None:
        outcome: socket.socket | Exception
        try:
            outcome = self._dial(attempt)
        except Exception as error:
            outcome = error
        with self._lock:
            if not self._is_over:
                self._events.put((attempt, outcome))
            elif isinstance(outcome, socket.socket):
                outcome.close()

    def _dial(self, attempt: Attempt) -> socket.socket:
        while True:
            began_s = time.monotonic()
            sock = self._open(attempt)
            try:
                return self._shake_hands(attempt, sock)
            except AuthError:
                was_asleep = began_s + AUTH_TIMEOUT_S < time.monotonic() < self._deadline_s
                if not was_asleep or self._is_over:
                    raise

    def _open(self, attempt: Attempt) -> socket.socket:
        endpoint, proxy = attempt.route
        if proxy is not None and endpoint is not None:
            attempt.step = "proxy"
            try:
                return proxy.connect(endpoint, self._left_s)
            except AddressError as error:
                attempt.step = "proxy" if isinstance(error, ProxyFailed) else "port"
                raise
        while True:
            try:
                return self._open_directly(attempt)
            except (ConnectionRefusedError, FileNotFoundError, BlockingIOError) as error:
                is_full = isinstance(error, BlockingIOError)  # the listener's backlog
                if self._is_over or time.monotonic() >= (self._deadline_s if is_full else self._retry_until_s):
                    raise self._unreachable(attempt, error) from None
                time.sleep(0.05)
            except OSError as error:
                raise self._unreachable(attempt, error) from None

    def _open_directly(self, attempt: Attempt) -> socket.socket:
        endpoint = attempt.route.endpoint
        if endpoint is not None and not attempt.ip:
            attempt.ip, *others = resolve(endpoint.host)
            for ip in reversed(others):
                self._events.put((Attempt(attempt.route, ip), None))
        attempt.step = "port"
        with contextlib.ExitStack() as on_error:
            sock = on_error.enter_context(socket.socket(family_of(attempt.ip) if endpoint else socket.AF_UNIX))
            sock.settimeout(self._left_s)
            sock.connect(socket_address(attempt.ip, endpoint.port) if endpoint else self._path)
            on_error.pop_all()
        return sock

    def _shake_hands(self, attempt: Attempt, sock: socket.socket) -> socket.socket:
        endpoint = attempt.route.endpoint
        name = self._name(attempt)
        certificate = b""
        with contextlib.ExitStack() as on_error:
            on_error.enter_context(sock)
            if self._is_over:
                raise AddressError(f"{name} is no longer needed")
            with contextlib.suppress(OSError):  # The handshake reports a connection that was reset.
                tune(sock)
            if self._is_encrypted and endpoint is not None:
                attempt.step = "TLS"
                sock.settimeout(self._left_s)
                server_name = "paceline" if ip_of(endpoint.host) else endpoint.host  # TLS allows no IP address there.
                sock, certificate = tls.encrypt(sock, name, self._fingerprint, server_name)
                on_error.enter_context(sock)
            attempt.step = "token"
            authenticate(sock, self._token, name, self._deadline_s, certificate)
            on_error.pop_all()
        return sock

    @property
    def _left_s(self) -> float:
        return max(0.001, self._deadline_s - time.monotonic())

    def _name(self, attempt: Attempt) -> str:
        endpoint, proxy = attempt.route
        name = self._address if endpoint is None else f"{self._address[:3]}:{endpoint}"
        return name if proxy is None else f"{name} through {proxy}"

    def _unreachable(self, attempt: Attempt, error: OSError) -> AddressError:
        fix = CONNECT_FIXES.get("gaierror" if attempt.step == "name" else error_name(error), UNREACHABLE_FIX)
        endpoints = endpoints_of(self._address)
        if self._may_use_proxy and endpoints and all(is_loopback(host) for host, _ in endpoints):
            fix += "; from another machine, a loopback address needs a tunnel, or else serve with --listen 0.0.0.0:7000"
        elif self._may_use_proxy and not self._is_encrypted and any(map(proxy_for, endpoints)):
            fix += '; the proxy was not tried, because the run has tls = "off"'
        return AddressError(f"cannot reach {self._name(attempt)}: {describe(error)}", fix)
