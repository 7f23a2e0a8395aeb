"""Parse, bind and connect to addresses: `unix:/path`, `tcp:host:port` and `tls:host:port#fingerprint`.

The certificate fingerprint is optional. Without it, authentication still rejects an intermediary that lacks the token.
"""

from __future__ import annotations

import errno
import ipaddress
import socket
import struct
import sys
import time

from paceline.comm.transport import tls
from paceline.comm.transport.auth import AUTH_TIMEOUT_S, authenticate
from paceline.errors import AddressError, AuthError

MAX_UNIX_PATH_BYTES = 107 if sys.platform == "linux" else 103
UNIX_BUFFER_BYTES = 1 << 20

FIXES = {
    "EADDRINUSE": "another process listens there: choose another port, or port 0 for a free one",
    "EACCES": "ports below 1024 and other users' folders need permission: choose another",
    "EADDRNOTAVAIL": "this host has no such address: see `ip addr`, or use 127.0.0.1",
    "ENOENT": "the folder of the socket does not exist",
    "gaierror": "no host of that name is known: use an IP address, such as 127.0.0.1",
}


def parse(address: str) -> tuple[socket.AddressFamily, str | tuple[str, int]]:
    """Return the address family and the socket address. Raises AddressError.

    >>> parse("tcp:127.0.0.1:0")[1], parse("tls:[::1]:7000#JYd8fbW0")[1]
    (('127.0.0.1', 0), ('::1', 7000))
    """
    kind, _, rest = address.partition(":")
    if kind == "unix" and rest:
        if len(rest.encode()) > MAX_UNIX_PATH_BYTES:
            what = f"the socket path has {len(rest.encode())} bytes, at most {MAX_UNIX_PATH_BYTES} are possible: {rest}"
            raise AddressError(what, "use a shorter folder (TMPDIR), or tcp")
        if "\0" in rest:
            raise AddressError(f"the socket path holds a null byte: {rest!r}", "choose another path")
        return socket.AF_UNIX, rest
    if kind == "tls":
        rest = rest.partition("#")[0]
    host, _, port = rest.rpartition(":")
    if kind in ("tcp", "tls") and host and port.isdecimal() and int(port) < 65536:
        host = host.strip("[]")
        return (socket.AF_INET6 if ":" in host else socket.AF_INET), (host, int(port))
    raise AddressError(f"address {address!r}", 'write it as "unix:/path", "tcp:host:port" or "tls:host:port"')


def network_address(host: str, port: int, encryption: str) -> str:
    """Format an address. `encryption` is "on", "off", or "auto" (TLS except on loopback).

    >>> network_address("10.0.0.1", 7000, "auto"), network_address("127.0.0.1", 0, "auto")
    ('tls:10.0.0.1:7000', 'tcp:127.0.0.1:0')
    """
    encrypted = encryption == "on" or (encryption == "auto" and not is_loopback(host))
    return f"{'tls' if encrypted else 'tcp'}:{f'[{host}]' if ':' in host else host}:{port}"


def is_loopback(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def bind(address: str, identity: tls.Identity | None = None) -> tuple[socket.socket, str]:
    """Return a listening socket and its address, with the actual port and TLS fingerprint. Raises AddressError.

    A TLS listener gets a new certificate unless an `identity` is given.
    """
    family, sockaddr = parse(address)
    sock = tls.Listener(family) if address.startswith("tls:") else socket.socket(family)
    try:
        if family != socket.AF_UNIX:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.bind(sockaddr)
        sock.listen(512)
    except OSError as error:
        sock.close()
        raise _explain(f"cannot listen on {address}", error) from None
    if family == socket.AF_UNIX:
        return sock, address
    host, port = sock.getsockname()[:2]
    actual = network_address(host, port, "off")
    if isinstance(sock, tls.Listener):
        sock.identity = identity or tls.make_identity()
        actual = f"{network_address(host, port, 'on')}#{tls.fingerprint(sock.identity.certificate)}"
    return sock, actual


def connect(address: str, token: bytes, timeout_s: float, retry_s: float = 0.0) -> socket.socket:
    """Connect and authenticate within `timeout_s`. Raises AddressError or AuthError.

    A refused connection is retried for `retry_s`. A handshake that expired during a suspend is also retried.
    """
    family, sockaddr = parse(address)
    deadline_s, retry_until_s = time.monotonic() + timeout_s, time.monotonic() + retry_s
    while True:
        sock, began_s = socket.socket(family), time.monotonic()
        sock.settimeout(max(0.001, deadline_s - began_s))
        try:
            sock.connect(sockaddr)
        except (ConnectionRefusedError, FileNotFoundError, BlockingIOError) as error:
            sock.close()
            full = isinstance(error, BlockingIOError)  # the listener's backlog is full
            if time.monotonic() >= (deadline_s if full else retry_until_s):
                raise _explain(f"cannot reach {address}", error) from None
            time.sleep(0.05)
        except OSError as error:
            sock.close()
            raise _explain(f"cannot reach {address}", error) from None
        else:
            try:
                tune(sock)
                certificate = b""
                if address.startswith("tls:"):
                    sock.settimeout(max(0.001, deadline_s - time.monotonic()))
                    sock, certificate = tls.encrypt(sock, address, expected=address.partition("#")[2])
                authenticate(sock, token, address, deadline_s, certificate)
            except BaseException as error:
                sock.close()
                was_asleep = began_s + AUTH_TIMEOUT_S < time.monotonic() < deadline_s
                if not (was_asleep and isinstance(error, AuthError)):
                    raise
            else:
                return sock


def tune(sock: socket.socket) -> None:
    """Disable Nagle's algorithm for TCP. Size Unix socket buffers to keep both ends busy while staying in cache."""
    if sock.family == socket.AF_UNIX:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, UNIX_BUFFER_BYTES)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, UNIX_BUFFER_BYTES)
    else:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)


def own_host(sock: socket.socket) -> str:
    """Return the local IP address of a connection, or the loopback address for a Unix socket."""
    return "127.0.0.1" if sock.family == socket.AF_UNIX else str(sock.getsockname()[0])


def peer_name(sock: socket.socket) -> str:
    """Describe the peer for an error message."""
    try:
        if sock.family == socket.AF_UNIX:
            if sys.platform != "linux":
                return "a process of this host"
            credentials = sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, struct.calcsize("3i"))
            return f"process {struct.unpack('3i', credentials)[0]} of this host"
        host, port = sock.getpeername()[:2]
    except OSError:
        return "a disconnected peer"
    return f"the peer at {host} port {port}"


def _explain(what: str, error: OSError) -> AddressError:
    name = errno.errorcode.get(error.errno or 0, type(error).__name__)
    return AddressError(f"{what}: {name}, {error.strerror or error}", FIXES.get(name, "is the server running?"))
