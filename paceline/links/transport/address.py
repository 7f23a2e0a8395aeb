"""Parse and bind addresses: `unix:/path`, `tcp:host:port` and `tls:host:port#fingerprint`.

The certificate fingerprint is optional. Without it, authentication still rejects an intermediary that lacks the token.
An address to connect to may list several endpoints of one listener: `tls:10.0.0.5:7000,[fd00::5]:7000#fingerprint`.
"""

import errno
import socket
import struct
import sys
from collections.abc import Iterable

from paceline.errors import AddressError
from paceline.links.endpoints import Endpoint, format_endpoints, ip_of, is_loopback
from paceline.links.transport import interfaces, tls
from paceline.utils.log import notice

MAX_UNIX_PATH_BYTES = 107 if sys.platform == "linux" else 103
UNIX_BUFFER_BYTES = 1 << 20

FIXES = {
    "EADDRINUSE": "another process listens there: choose another port, or port 0 for a free one",
    "EACCES": "ports below 1024 and other users' folders need permission: choose another",
    "EADDRNOTAVAIL": "this host has no such address: see `ip addr`, or use 127.0.0.1",
    "EAFNOSUPPORT": "IPv6 is switched off on this host: use an IPv4 address",
    "ENOENT": "the folder of the socket does not exist",
    "gaierror": "no host of that name is known: check its spelling, or use an IP address",
}


def parse(address: str) -> tuple[socket.AddressFamily, str | tuple[str, int]]:
    """Return the address family and the socket address of the first endpoint. Raises AddressError.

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
    host, port = endpoints_of(address)[0]
    return family_of(host), (host, port)


def endpoints_of(address: str) -> list[Endpoint]:
    """Return the endpoints of an address, of which a Unix socket has none. Raises AddressError."""
    kind, _, rest = address.partition(":")
    if kind == "unix" and rest:
        return []
    items = [item.rpartition(":") for item in (rest.partition("#")[0] if kind == "tls" else rest).split(",")]
    if kind in ("tcp", "tls") and all(host and port.isdecimal() and int(port) < 65536 for host, _, port in items):
        return [Endpoint(host.strip("[]"), int(port)) for host, _, port in items]
    raise AddressError(f"address {address!r}", 'write it as "unix:/path", "tcp:host:port" or "tls:host:port"')


def with_endpoints(address: str, endpoints: Iterable[Endpoint]) -> str:
    """Replace the endpoints of an address.

    >>> with_endpoints("tls:0.0.0.0:7000#JYd8fbW0", [Endpoint("10.0.0.5", 7000), Endpoint("fd00::5", 7000)])
    'tls:10.0.0.5:7000,[fd00::5]:7000#JYd8fbW0'
    """
    kind, _, rest = address.partition(":")
    return f"{kind}:{format_endpoints(endpoints)}{''.join(rest.partition('#')[1:])}"


def network_address(host: str, port: int, encryption: str) -> str:
    """Format an address. `encryption` is "on", "off", or "auto" (TLS except on loopback).

    >>> network_address("10.0.0.1", 7000, "auto"), network_address("127.0.0.1", 0, "auto")
    ('tls:10.0.0.1:7000', 'tcp:127.0.0.1:0')
    """
    encrypted = encryption == "on" or (encryption == "auto" and not is_loopback(host))
    return f"{'tls' if encrypted else 'tcp'}:{Endpoint(host, port)}"


def family_of(host: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in host else socket.AF_INET


def resolve(host: str) -> list[str]:
    """Return the IP addresses of a host, IPv4 first. Raises OSError."""
    if ip_of(host) is not None:
        return [host]
    try:
        found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except ValueError:
        raise socket.gaierror(socket.EAI_NONAME, "Invalid host name") from None
    scoped = (f"{where[0]}%{where[-1]}" if len(where) == 4 and where[-1] else str(where[0]) for *_, where in found)
    return sorted(dict.fromkeys(scoped), key=family_of)


def socket_address(ip: str, port: int) -> tuple[str, int] | tuple[str, int, int, int]:
    """Return the argument of `bind` or `connect`, with the interface of an address such as `fe80::1%eth0`."""
    if "%" not in ip:
        return ip, port
    scope = ip.partition("%")[2]
    return ip.partition("%")[0], port, 0, int(scope) if scope.isdecimal() else socket.if_nametoindex(scope)


def bind(address: str, identity: tls.Identity | None = None) -> tuple[socket.socket, str]:
    """Return a listening socket and its address, with the actual port and TLS fingerprint. Raises AddressError.

    A TLS listener gets a new certificate unless an `identity` is given. A listener on `[::]` also accepts IPv4.
    """
    family, sockaddr = parse(address)
    sock = None
    try:
        if isinstance(sockaddr, str):
            (sock := socket.socket(family)).bind(sockaddr)
        else:
            ip = _listening_ip(sockaddr[0])
            sock = (tls.Listener if address.startswith("tls:") else socket.socket)(family_of(ip))
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            if ip == "::":
                sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
            sock.bind(socket_address(ip, sockaddr[1]))
        sock.listen(512)
    except OSError as error:
        if sock is not None:
            sock.close()
        fix = FIXES.get(error_name(error), "choose another address")
        raise AddressError(f"cannot listen on {address}: {describe(error)}", fix) from None
    if family == socket.AF_UNIX:
        return sock, address
    host, port = sock.getsockname()[:2]
    actual = network_address(host, port, "off")
    if isinstance(sock, tls.Listener):
        sock.identity = identity or tls.make_identity()
        actual = f"{network_address(host, port, 'on')}#{tls.fingerprint(sock.identity.certificate)}"
    return sock, actual


def _listening_ip(host: str) -> str:
    if host == "0.0.0.0" and {family_of(ip) for ip in interfaces.own_addresses()} == {socket.AF_INET6}:
        notice("this host has only IPv6 addresses, so the server listens on [::] instead of 0.0.0.0")
        return "::"
    return resolve(host)[0]


def tune(sock: socket.socket) -> None:
    """Disable Nagle's algorithm for TCP. Size Unix socket buffers to keep both ends busy while staying in cache."""
    if sock.family == socket.AF_UNIX:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, UNIX_BUFFER_BYTES)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, UNIX_BUFFER_BYTES)
    else:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)


def own_host(sock: socket.socket) -> str:
    """Return the local IP address of a connection, or the loopback address for a Unix socket."""
    return "127.0.0.1" if sock.family == socket.AF_UNIX else str(ip_of(sock.getsockname()[0]))


def peer_name(sock: socket.socket) -> str:
    """Describe the peer for an error message."""
    try:
        if sock.family == socket.AF_UNIX:
            if not hasattr(socket, "SO_PEERCRED"):
                return "a process of this host"
            credentials = sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, struct.calcsize("3i"))
            return f"process {struct.unpack('3i', credentials)[0]} of this host"
        host, port = sock.getpeername()[:2]
    except OSError:
        return "a disconnected peer"
    return f"the peer at {ip_of(host)} port {port}"


def error_name(error: OSError) -> str:
    """Return the name of an error's code, such as "ECONNREFUSED"."""
    if isinstance(error, socket.gaierror):
        return "gaierror"
    return errno.errorcode.get(error.errno or 0, "ETIMEDOUT" if isinstance(error, TimeoutError) else "OSError")


def describe(error: OSError) -> str:
    return f"{error_name(error)}, {error.strerror or error}"
