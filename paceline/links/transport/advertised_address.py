"""Turn a listener's address into the one that others are told, and adapt that to the host that connects."""

from collections.abc import Sequence

from paceline.links.endpoints import WILDCARD_HOSTS, Endpoint, is_loopback
from paceline.links.transport import interfaces
from paceline.links.transport.address import endpoints_of, with_endpoints

LOOPBACK = "127.0.0.1"

MAX_ENDPOINTS = 12
"""Keeps an invitation short enough to paste."""


def advertised(bound: Endpoint) -> list[Endpoint]:
    """Return the endpoints at which other hosts may reach a listener."""
    if bound.host not in WILDCARD_HOSTS:
        return [bound]
    hosts = [host for host in interfaces.own_addresses() if ":" in bound.host or ":" not in host]
    return [Endpoint(host, bound.port) for host in hosts[:MAX_ENDPOINTS] or [LOOPBACK]]


def loopback_warning(listen_host: str, bound: Endpoint, told: Sequence[Endpoint]) -> str:
    """Explain why only this host can connect, although `listen_host` was meant for others. Otherwise return ""."""
    if is_loopback(listen_host):
        return ""
    if is_loopback(bound.host):
        what = f"only this host can join, because {listen_host} is the loopback address {bound.host} here"
        return f"{what}; pass --listen 0.0.0.0:{bound.port} --advertise {listen_host}"
    if all(is_loopback(host) for host, _ in told):
        what = f"only this host can join without a tunnel, because {told[0].host} is a loopback address"
        return f"{what}; connect to a network, or pass --advertise with an address that others can reach"
    return ""


def prefer_loopback(address: str) -> str:
    """Put loopback first if an address names this host, so that the link survives a change of the host's address.

    That needs a fingerprint, because another program may have the port on loopback.
    """
    endpoints = endpoints_of(address)
    if "#" not in address or all(is_loopback(host) for host, _ in endpoints):
        return address
    own = [host for host in interfaces.interface_names() if not is_loopback(host)]  # A tunnel keeps its place.
    return with_endpoints(address, [*(Endpoint(LOOPBACK, port) for host, port in endpoints if host in own), *endpoints])


def host_of(address: str) -> str:
    """Return the first host of an address, or "" for a Unix socket.

    >>> host_of("tcp:[::1]:7000,10.0.0.5:7000"), host_of("unix:/tmp/server-0")
    ('[::1]', '')
    """
    kind, _, rest = address.partition(":")
    return "" if kind == "unix" else rest.partition("#")[0].partition(",")[0].rpartition(":")[0]


def with_host(address: str, host: str) -> str:
    """Replace the hosts in an address by one.

    >>> with_host("tcp:0.0.0.0:7000", "10.0.0.5"), with_host("tls:0.0.0.0:7000#JYd8fbW0", "fd00::5")
    ('tcp:10.0.0.5:7000', 'tls:[fd00::5]:7000#JYd8fbW0')
    """
    return _with_hosts(address, [host.strip("[]")])


def as_reached(addresses: Sequence[str], first: str) -> list[str]:
    """Rewrite the servers' addresses for a client that reached server 0 at `first`, for example through a relay.

    >>> as_reached(["tcp:10.0.0.5:7000", "tcp:10.0.0.5:7001"], "tcp:relay:9000,[fd00::5]:7000")
    ['tcp:relay:9000,[fd00::5]:7000', 'tcp:relay:7001,[fd00::5]:7001']
    """
    told = host_of(addresses[0])
    reached = [host for host, _ in endpoints_of(first)]
    others = [_with_hosts(address, reached) if host_of(address) == told else address for address in addresses[1:]]
    return [first, *others]


def _with_hosts(address: str, hosts: Sequence[str]) -> str:
    endpoints = endpoints_of(address)
    return with_endpoints(address, [Endpoint(host, endpoints[0].port) for host in hosts]) if endpoints else address
