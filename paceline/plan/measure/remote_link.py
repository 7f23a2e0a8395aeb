"""Measure the link to another host, authenticated by a one-time token."""

import functools
import ipaddress
import logging
import secrets
import socket
import time
from collections.abc import Callable
from pathlib import Path

from paceline.costs.hardware import Link
from paceline.errors import AddressError, AuthError, JobError
from paceline.links.transport import bind, connect, network_address
from paceline.links.transport.address import parse
from paceline.plan.measure.echo_server import answer, await_peer
from paceline.plan.measure.links import CONNECT_S, measure
from paceline.utils.atomic_files import read_private

log = logging.getLogger(__name__)

LONGEST_S = 31 * 86400.0


_print_now = functools.partial(print, flush=True)


def serve(address: str, limit_s: float, say: Callable[[str], None] = _print_now) -> None:
    """Serve one peer at HOST:PORT (default: a free loopback port) for at most `limit_s`.

    Raises JobError, AddressError, FrameError or TimedOut.
    """
    if not 0 < limit_s < LONGEST_S:
        raise JobError(f"--for {limit_s:g}", f"give seconds, more than 0 and less than {LONGEST_S:g}")
    until_s = time.monotonic() + limit_s
    listener, actual = bind(_address(address or "127.0.0.1:0"))
    token = secrets.token_hex(32)
    shown = actual.partition(":")[2].partition("#")[0]
    say(f"listening on {shown} for {limit_s:g} s, for one peer; on its host, run")
    say(f"  (umask 077; echo {token} > bench.token)")
    say(f"  paceline bench --peer {_reachable(shown)} --token bench.token")
    sock = await_peer(listener, token.encode(), limit_s, lambda error: log.warning("refused: %s", error.what))
    answer(sock, max(0.001, until_s - time.monotonic()))
    say("the peer is done")


def link(address: str, token_file: str, budget_s: float) -> Link:
    """Measure the link to the server at HOST:PORT.

    Raises JobError for a bad token file, AddressError if unreachable, AuthError for a wrong token, or TimedOut.
    """
    token = _token(token_file)
    try:
        sock = connect(_address(address), token, CONNECT_S)
    except AuthError as error:
        fix = "use the token that this `paceline bench --serve` printed; each is good for one peer"
        raise AuthError(error.what, fix) from None
    except AddressError as error:
        fix = "is `paceline bench --serve HOST:PORT` running there, and does a firewall let it through?"
        raise AddressError(error.what, fix if error.what.startswith("cannot reach") else error.fix) from None
    with sock:
        return measure(sock, address, "tcp", budget_s)[0]


def _address(address: str) -> str:
    """Build the transport address. As in training, non-local links use TLS."""
    try:
        parse(f"tcp:{address}")
    except AddressError:
        raise AddressError(f"address {address!r}", "write it as HOST:PORT, as in 10.0.0.1:7000") from None
    host, _, port = address.rpartition(":")
    return network_address(host.strip("[]"), int(port), "auto")


def _reachable(shown: str) -> str:
    """Replace a wildcard address with this host's name."""
    host, _, port = shown.rpartition(":")
    try:
        wildcard = ipaddress.ip_address(host.strip("[]")).is_unspecified
    except ValueError:
        wildcard = False
    return f"{socket.gethostname()}:{port}" if wildcard else shown


def _token(path: str) -> bytes:
    if not path:
        raise JobError("--peer without --token", "give the file with the token that `paceline bench --serve` printed")
    return read_private(Path(path), "the token").encode()
