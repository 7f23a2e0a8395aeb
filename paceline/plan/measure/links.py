"""Measure link latency and bandwidth against an `echo_server`."""

import contextlib
import os
import secrets
import socket
import sys
import tempfile
import time
from collections.abc import Iterator
from typing import Literal

from paceline.costs.hardware import Link
from paceline.errors import AddressError, TimedOut
from paceline.launching.processes.interpreter import path_variables
from paceline.links.transport import bind, connect
from paceline.plan.measure.echo_server import END, HEAD, IDLE_TIMEOUT_S, MAX_BYTES, PING, SINK, TOKEN_BYTES, recv_exact
from paceline.plan.measure.link_curve import PAYLOADS_BYTES, curve
from paceline.plan.measure.timing import Sample, repeat, significant, spread, summarise
from paceline.supervisor.child import Subprocess

START_S = 15.0
CONNECT_S = 5.0
STOP_S = 2.0
BATCH_S = 0.005
LATENCY_SHARE = 0.2
"""The fraction of a link's time budget spent on measuring latency."""


class EchoClient:
    """The client side of a link measurement. Calls raise TimedOut on silence and AddressError on disconnect."""

    def __init__(self, sock: socket.socket, name: str) -> None:
        self._sock = sock
        self._name = name
        self._payload = memoryview(bytes(MAX_BYTES))
        self._byte = memoryview(bytearray(1))
        sock.settimeout(IDLE_TIMEOUT_S)

    def ping(self, count: int) -> list[float]:
        """Seconds of each of `count` round trips of one byte."""
        times_s = []
        with self._link_errors():
            self._sock.sendall(HEAD.pack(PING, count, 1))
            for _ in range(count):
                began_s = time.perf_counter()
                self._sock.sendall(self._byte)
                recv_exact(self._sock, self._byte)
                times_s.append(time.perf_counter() - began_s)
        return times_s

    def send(self, size: int, count: int) -> float:
        """Time `count` consecutive payloads of `size` bytes, including the acknowledgement."""
        payload = self._payload[:size]
        with self._link_errors():
            began_s = time.perf_counter()
            self._sock.sendall(HEAD.pack(SINK, count, size))
            for _ in range(count):
                self._sock.sendall(payload)
            recv_exact(self._sock, self._byte)
            return time.perf_counter() - began_s

    def end(self) -> None:
        with self._link_errors():
            self._sock.sendall(HEAD.pack(END, 0, 0))

    @contextlib.contextmanager
    def _link_errors(self) -> Iterator[None]:
        try:
            yield
        except TimeoutError:
            what = f"{self._name} did not answer within {IDLE_TIMEOUT_S:g} s"
            raise TimedOut(what, "check the other host and the network") from None
        except (EOFError, OSError) as error:
            raise AddressError(f"{self._name} disconnected: {error}", "check the peer's output") from None


def local(kind: Literal["unix", "tcp"], budget_s: float) -> tuple[Link, Sample]:
    """Measure a link to a local subprocess. Raises AddressError or TimedOut if that process fails."""
    with tempfile.TemporaryDirectory(prefix="paceline-") as folder:
        address = f"unix:{folder}/echo" if kind == "unix" else "tcp:127.0.0.1:0"
        with _local_echo_server(address) as sock:
            return measure(sock, "unix" if kind == "unix" else "loopback", kind, budget_s)


def measure(sock: socket.socket, name: str, kind: Literal["unix", "tcp"], budget_s: float) -> tuple[Link, Sample]:
    """Return a connection's link profile and latency sample. Payloads too slow for the budget are skipped."""
    client = EchoClient(sock, f"link {name!r}")
    latency = _latency(client, budget_s * LATENCY_SHARE)
    samples: dict[int, Sample] = {}
    each_s = budget_s * (1 - LATENCY_SHARE) / len(PAYLOADS_BYTES)
    for size in PAYLOADS_BYTES:
        if samples:
            last_bytes, last = max(samples.items())
            if last.median * size / last_bytes > max(2 * each_s, BATCH_S):
                break
        samples[size] = _payload(client, size, 2 * latency.median, each_s)
    client.end()
    rates, spreads = curve(samples)
    return Link(name, kind, latency.median, rates, {"latency_s": spread(latency), **spreads}), latency


def _latency(client: EchoClient, budget_s: float) -> Sample:
    """Seconds one way: half of the round trips."""
    until_s = time.perf_counter() + budget_s
    times_s = client.ping(5)
    while time.perf_counter() < until_s:
        left = (until_s - time.perf_counter()) / summarise(times_s).median
        times_s += client.ping(max(1, min(int(left / 4), 1000)))
    found = summarise(times_s[1:]).scaled(0.5)
    return Sample(significant(found.median), *spread(found))


def _payload(client: EchoClient, size: int, round_trip_s: float, budget_s: float) -> Sample:
    """Measure the transfer time per payload, excluding latency."""
    count = 1
    longest_s = max(BATCH_S, min(4 * round_trip_s, budget_s / 4))
    while client.send(size, count) < longest_s and 2 * count * size <= 4 * MAX_BYTES:
        count *= 2

    def each_s() -> float:
        taken_s = client.send(size, count)
        return max(taken_s - round_trip_s, taken_s / 10) / count

    return repeat(each_s, budget_s)


@contextlib.contextmanager
def _local_echo_server(address: str) -> Iterator[socket.socket]:
    """Start an echo server, yield a connection to it, and stop it on exit."""
    token = secrets.token_bytes(TOKEN_BYTES)
    listener, address = bind(address)
    lifeline, theirs = socket.socketpair()
    with listener, theirs:
        lifeline.sendall(token)
        words = [sys.executable, "-m", "paceline.plan.measure.echo_server", str(listener.fileno())]
        child = Subprocess(words, os.environ | path_variables(), files=[listener.fileno()], stdin=theirs.fileno())
    try:
        with connect(address, token, START_S) as sock:  # The handshake waits until the server has started.
            yield sock
    finally:
        lifeline.close()  # This tells the server to exit.
        child.wait(STOP_S)
        child.kill()
