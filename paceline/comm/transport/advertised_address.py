"""Find the address that other hosts can use to reach this one."""

from __future__ import annotations

import contextlib
import socket
import struct
import sys
from collections.abc import Sequence

from paceline.posix import fcntl

WILDCARD_HOSTS = ("0.0.0.0", "::", "[::]")

ROUTE_PROBE = ("192.0.2.1", 9)
"""A reserved address. Connecting a UDP socket to it selects the default route without sending anything."""

SIOCGIFADDR = 0x8915 if sys.platform == "linux" else 0xC0206921
"""The request for an interface's address. macOS has another number, and the address at the same offset."""


def own_address() -> str:
    """Return the IP address of the default route's interface, or else of the first non-loopback interface."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock, contextlib.suppress(OSError):
        sock.connect(ROUTE_PROBE)
        return str(sock.getsockname()[0])
    return next((found for found in _interfaces() if not found.startswith("127.")), "127.0.0.1")


def interface_of(host: str) -> str:
    """Return the name of the interface that has this IP address, or "" if it is unknown."""
    return socket.if_indextoname(1) if host.startswith("127.") or host == "::1" else _interfaces().get(host, "")


def _interfaces() -> dict[str, str]:
    """Return the names of this host's interfaces by their IPv4 address."""
    names = {}
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        for _, name in socket.if_nameindex():
            with contextlib.suppress(OSError):
                answer = fcntl.ioctl(sock, SIOCGIFADDR, struct.pack("256s", name.encode()[:15]))
                names[socket.inet_ntoa(answer[20:24])] = name
    return names


def host_of(address: str) -> str:
    """Return the host of an address, or "" for a Unix socket.

    >>> host_of("tcp:[::1]:7000"), host_of("unix:/tmp/server-0")
    ('[::1]', '')
    """
    kind, _, rest = address.partition(":")
    return "" if kind == "unix" else rest.partition("#")[0].rpartition(":")[0]


def with_host(address: str, host: str) -> str:
    """Replace the host in an address.

    >>> with_host("tcp:0.0.0.0:7000", "10.0.0.5"), with_host("tls:0.0.0.0:7000#JYd8fbW0", "10.0.0.5")
    ('tcp:10.0.0.5:7000', 'tls:10.0.0.5:7000#JYd8fbW0')
    """
    kind, _, rest = address.partition(":")
    return f"{kind}:{host}{rest.removeprefix(host_of(address))}"


def as_reached(addresses: Sequence[str], first: str) -> list[str]:
    """Rewrite the servers' addresses for a client that reached server 0 at `first`, for example through a relay.

    >>> as_reached(["tcp:10.0.0.5:7000", "tcp:10.0.0.5:7001"], "tcp:relay:9000")
    ['tcp:relay:9000', 'tcp:relay:7001']
    """
    told, reached = host_of(addresses[0]), host_of(first)
    others = [with_host(address, reached) if host_of(address) == told else address for address in addresses[1:]]
    return [first, *others]
