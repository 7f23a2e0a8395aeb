"""List this host's network interfaces, and the addresses at which other hosts may reach it."""

import contextlib
import ipaddress
import re
import socket
from pathlib import Path

from paceline.links.endpoints import is_loopback

ROUTE_PROBES = {socket.AF_INET: "192.0.2.1", socket.AF_INET6: "2001:db8::1"}
"""Reserved addresses. Connecting a UDP socket to one selects the default route without sending anything."""

CONTAINER_BRIDGE = re.compile(r"(docker|podman|virbr|lxcbr|lxdbr|cni)\d+|br-[0-9a-f]{12}")
"""Many hosts have the same address on these interfaces."""

SHORT_LIVED = 0x01 | 0x08 | 0x20
"""Linux's flags for temporary, duplicate and deprecated IPv6 addresses."""


def own_addresses() -> list[str]:
    """Return the IP addresses at which other hosts may reach this one: IPv4 first, and the default route's first.

    Container bridges, temporary IPv6 addresses and self-assigned IPv4 addresses count only if there is nothing else.
    """
    routed = _default_route_addresses()
    short_lived = _short_lived()
    down = _interfaces_down()
    likely = list[str]()
    unlikely = list[str]()
    for host, name in interface_names().items():
        ip = ipaddress.ip_address(host)
        if ip.is_loopback or name in down or (ip.is_link_local and ip.version == 6):
            continue
        is_unlikely = ip.is_link_local or ip in short_lived or (CONTAINER_BRIDGE.fullmatch(name) and host not in routed)
        (unlikely if is_unlikely else likely).append(host)
    return sorted(likely or unlikely, key=lambda host: (":" in host, host not in routed))


def own_address() -> str:
    """Return the likeliest of `own_addresses`, or the loopback address if there is none."""
    return next(iter(own_addresses()), "127.0.0.1")


def interface_of(host: str) -> str:
    """Return the name of the interface that has this IP address, or "" if it is unknown."""
    return socket.if_indextoname(1) if is_loopback(host) else interface_names().get(host, "")


def interface_names() -> dict[str, str]:
    """Return the names of this host's interfaces by their IP addresses."""
    import psutil

    try:
        found = psutil.net_if_addrs()
    except OSError:  # A sandbox may forbid the query.
        return dict.fromkeys(_default_route_addresses(), "")
    return {
        entry.address.partition("%")[0]: name.partition(":")[0]
        for name, entries in found.items()
        for entry in entries
        if entry.family in ROUTE_PROBES
    }


def _interfaces_down() -> set[str]:
    import psutil

    with contextlib.suppress(OSError):
        return {name for name, state in psutil.net_if_stats().items() if "up" not in state.flags.split(",")}
    return set()


def _default_route_addresses() -> list[str]:
    found = []
    for family, probe in ROUTE_PROBES.items():
        with contextlib.suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as sock:
            sock.connect((probe, 9))
            found.append(str(sock.getsockname()[0]))
    return found


def _short_lived() -> set[ipaddress.IPv6Address]:
    with contextlib.suppress(OSError):
        rows = map(str.split, Path("/proc/thread-self/net/if_inet6").read_text(errors="replace").splitlines())
        return {ipaddress.IPv6Address(int(row[0], 16)) for row in rows if int(row[4], 16) & SHORT_LIVED}
    return set()
