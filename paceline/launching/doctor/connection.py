"""Connect to a server as a worker would, and report each step. No request takes a slot or changes the run."""

import socket
import time
from collections.abc import Iterator
from typing import get_args

from paceline import __version__
from paceline.costs.units import BitsPerSecond, Seconds
from paceline.errors import AddressError, AuthError, FrameError, JobError, TimedOut
from paceline.launching.doctor.findings import Finding
from paceline.links import transport
from paceline.links.endpoints import ip_of
from paceline.links.link_probe import probe_link
from paceline.links.transport.dialer import Attempt, Dialer, Step
from paceline.links.transport.tls import WRONG_CERTIFICATE
from paceline.protocol import messages as m

CONNECT_S = 6.0
MEASURE_S = 5.0

PROBE_BYTES = (8_000, 64_000, 512_000, 4_000_000)

NEW_INVITATION = "copy the whole output of `paceline invite` on the server; if it is the same, check the address"
OTHER_ENROLMENT = "the key belongs to another enrolment than the running study"
NEW_KEY = (
    "ask the server's operator to serve with the --enrolment that made this key, or for a new key file; if the key is "
    "the right one, check the address, and whether the connection is intercepted"
)
SAME_VERSION = "install the same paceline version on all machines"


def check_connection(address: str, token: bytes, is_federation: bool = False) -> Iterator[Finding]:
    """Yield a finding for each step, up to the first that fails.

    A federation is tested only up to its token, because presenting a site's secret would disconnect that site.
    """
    dialer = Dialer(address, token, CONNECT_S, may_use_proxy=True)
    try:
        sock = dialer.connect()
    except (AddressError, AuthError) as error:
        step = dialer.decisive.step
        yield from _passed(dialer.decisive, address, failed=step)
        is_rejected = step == "token" or WRONG_CERTIFICATE in error.what
        renewal = NEW_KEY if is_federation else NEW_INVITATION
        what = f"{OTHER_ENROLMENT}: {error.what}" if is_federation and is_rejected else error.what
        yield Finding(step, "failed", what, renewal if is_rejected else error.fix)
        return
    with sock:
        yield from _passed(dialer.decisive, address)
        if not is_federation:
            yield (version := _version(sock))
            if version.status != "failed":
                yield from _speed(sock)


def _passed(attempt: Attempt, address: str, failed: Step | None = None) -> Iterator[Finding]:
    endpoint, proxy = attempt.route
    if endpoint is None or ip_of(endpoint.host):
        name = f"{endpoint.host if endpoint else address} needs no lookup"
    else:
        name = f"the proxy looks up {endpoint.host}" if proxy else f"{endpoint.host} is {attempt.ip}"
    encryption = "the certificate is the expected one" if "#" in address else "the token verifies the certificate"
    details = {
        "name": name,
        "proxy": f"through {proxy}" if proxy else "none: the connection is direct",
        "port": f"{endpoint or address} is open",
        "TLS": encryption if address.startswith("tls:") else "not used for this address",
        "token": "both sides know it",
    }
    for step in get_args(Step):
        if step == failed:
            return
        yield Finding(step, "ok", details[step])


def _version(sock: socket.socket) -> Finding:
    try:
        server = transport.ask(sock, m.Version(m.PROTOCOL, __version__), m.DECODER, (m.Version,), CONNECT_S / 2)
        m.check_protocol(m.PROTOCOL, server.protocol)
    except FrameError:
        return Finding("version", "failed", f"the server is older than paceline {__version__}", SAME_VERSION)
    except (JobError, TimedOut) as error:
        return Finding("version", "failed", error.what, error.fix)
    if server.release != __version__:
        return Finding("version", "warning", f"the server has paceline {server.release}", SAME_VERSION)
    return Finding("version", "ok", f"the server also has paceline {__version__}")


def _speed(sock: socket.socket) -> Iterator[Finding]:
    deadline_s = time.monotonic() + MEASURE_S
    round_trips_s = list[float]()
    sizes = list[int]()

    def echo(payload: bytes) -> None:
        began_s = time.monotonic()
        sizes.append(len(payload))
        transport.ask(sock, m.Probe(payload), m.DECODER, (m.Probe,), max(0.001, deadline_s - began_s))
        round_trips_s.append(time.monotonic() - began_s)

    try:
        bytes_per_s, _ = probe_link(echo, PROBE_BYTES)
    except (FrameError, TimedOut) as error:
        reason = error.what if isinstance(error, FrameError) else f"the test ended after {MEASURE_S:g} s"
        detail = f"an echo of {sizes[-1]:,} bytes did not return: {reason}"
        fix = "check the load of the link and the server; if only large messages stall, lower the MTU of the VPN"
        last = Finding("bandwidth" if round_trips_s else "round trip", "failed", detail, fix)
    else:
        rate = BitsPerSecond(8 * bytes_per_s)
        last = Finding("bandwidth", "ok", f"about {rate}", values={"bits_per_s": float(rate)})
    if round_trips_s:
        yield Finding("round trip", "ok", str(Seconds(min(round_trips_s))), values={"seconds": min(round_trips_s)})
    yield last
