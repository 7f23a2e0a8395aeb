"""Read and write lists of HOST:PORT, such as `10.0.0.5:7000,[fd00::5]:7000`, which all name one listener."""

import contextlib
import ipaddress
import re
from collections.abc import Iterable
from typing import NamedTuple

from paceline.errors import JobError

WILDCARD_HOSTS = ("0.0.0.0", "::", "[::]")

_ENDPOINT = re.compile(r"(?P<host>(?:[\w-]{1,63}\.)*[\w-]{1,63}\.?|\[[\w:.%-]+\])(?::(?P<port>[0-9]{1,5}))?")


class Endpoint(NamedTuple):
    """A host name or an IP address without brackets, and a port."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


def format_endpoints(endpoints: Iterable[Endpoint]) -> str:
    """Join endpoints with commas, without repetitions."""
    return ",".join(dict.fromkeys(map(str, endpoints)))


def read_endpoints(setting: str, text: str, default_port: int | None = None) -> list[Endpoint]:
    """Parse the value of a `setting` that tells clients where to connect. Raises JobError.

    A server passes its own port as `default_port`, and may not tell others a wildcard address.

    >>> format_endpoints(read_endpoints("advertise", "gpu.example:9000, fd00::5", 7000))
    'gpu.example:9000,[fd00::5]:7000'
    """
    endpoints = []
    for item in map(str.strip, str(text).split(",")):
        found = _ENDPOINT.fullmatch(f"[{item}]" if ":" in item and ip_of(item) else item)
        port = int(found["port"]) if found and found["port"] else default_port
        if not found or port is None or port > 65535 or (found["port"] and not port):
            form = "HOST:PORT" if default_port is None else "HOST or HOST:PORT"
            fix = f"write it as {form}, such as 10.0.0.5:7000, with commas between several"
            raise JobError(f"{setting} = {text!r}", fix)
        if found["host"] in WILDCARD_HOSTS and default_port is not None:
            raise JobError(f"{setting} = {text!r} names no host", "give an address or name that others can reach")
        endpoints.append(Endpoint(found["host"].strip("[]"), port))
    return endpoints


def ip_of(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    """Return the IP address that `host` spells, or None for a name."""
    with contextlib.suppress(ValueError):
        ip = ipaddress.ip_address(host)
        return getattr(ip, "ipv4_mapped", None) or ip
    return None


def is_loopback(host: str) -> bool:
    return ip.is_loopback if (ip := ip_of(host)) is not None else host == "localhost"
