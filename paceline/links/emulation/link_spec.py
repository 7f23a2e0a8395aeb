"""Parse and validate the `network` setting: the bandwidth and latency of each emulated host."""

import re
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from paceline.costs.units import BitsPerSecond, Seconds, UnitError
from paceline.errors import JobError

SLOWEST_BITS_PER_S = 10_000.0
TC = re.compile(r"([\d.]+)\s*([kmgt]?)bit", re.IGNORECASE)
"""A bandwidth in the notation of `tc`."""

WITH_LATENCY = re.compile(r"(.*?)\s*\b([\d.]+\s*[mu]?s)")

MAX_LATENCY_S = 10.0

FIX = (
    'give a bandwidth and an optional latency, as in "100mbit 20ms"; override them for workers or servers, as in '
    '"100mbit, 2: 10mbit 80ms, servers: 1gbit"'
)


class LinkSpec(NamedTuple):
    """One host's bandwidth in each direction (0 is unlimited) and its one-way latency."""

    bits_per_s: float = 0.0
    delay_s: float = 0.0


UNLIMITED = LinkSpec()


@dataclass(frozen=True)
class NetworkSpec:
    """The links of an emulated network with one host per process. `all` is the default, and `others` overrides it by
    worker index or for "servers". Between two hosts, the larger latency applies.

    >>> paths = NetworkSpec.parse("100mbit 20ms, 2: 10 Mbit/s")
    >>> paths.of("worker", 0), paths.of("worker", 2).bits_per_s, paths.of("server", 2).delay_s
    (LinkSpec(bits_per_s=100000000.0, delay_s=0.02), 10000000.0, 0.02)
    """

    all: LinkSpec = UNLIMITED
    others: dict[str, LinkSpec] = field(default_factory=dict)

    @classmethod
    def parse(cls, text: str) -> NetworkSpec:
        """Parse a value of the `network` setting. Raises JobError."""
        paths: dict[str, LinkSpec] = {}
        for part in filter(None, map(str.strip, text.split(","))):
            who, colon, path = part.rpartition(":")
            who = who.strip()
            if (colon and not (who.isdecimal() or who == "servers")) or who in paths:
                raise JobError(f"network = {text!r}", FIX)
            paths[who] = _parse_link(text, path.strip())
        if paths and "" not in paths:
            raise JobError(f"network = {text!r}: no default bandwidth", FIX)
        return cls(paths.pop("", UNLIMITED), paths)

    def of(self, role: str, index: int) -> LinkSpec:
        """Return the link of a process's host."""
        return self.others.get("servers" if role == "server" else str(index), self.all)

    @property
    def has_delays(self) -> bool:
        return any(path.delay_s for path in (self.all, *self.others.values()))

    def check(self, job: Any) -> None:
        """Raise JobError if the emulated network has links that the job lacks."""
        role, count = ("machine", job.machines) if job.machines > 1 else ("worker", job.workers)
        for who in self.others:
            if who.isdecimal() and int(who) >= count:
                raise JobError(f"network names {role} {who}", f"{role}s are 0 to {count - 1}")
        if job.machines > 1 and self.all.bits_per_s and (job.max_workers > 1 or "servers" in self.others):
            what = f"network with machines = {job.machines} emulates only the links within one worker"
            raise JobError(what, "set workers = 1, and name no link for the servers")


def _parse_link(text: str, path: str) -> LinkSpec:
    rate = path
    delay_s = 0.0
    if found := WITH_LATENCY.fullmatch(path):
        rate = found[1]
        delay_s = float(Seconds(found[2]))
    if delay_s > MAX_LATENCY_S:
        raise JobError(
            f"network = {text!r}: a latency of {delay_s:g} s is too long", f"give at most {MAX_LATENCY_S:g} s"
        )
    return LinkSpec(_parse_bandwidth(text, rate), delay_s)


def _parse_bandwidth(text: str, rate: str) -> float:
    if not rate:
        raise JobError(f"network = {text!r} lacks a bandwidth", FIX)
    if found := TC.fullmatch(rate):
        rate = f"{found[1]} {found[2].upper()}bit/s"
    try:
        bits_per_s = float(BitsPerSecond(rate))
    except UnitError as error:
        raise JobError(f"network = {text!r}: {error.what}", FIX) from None
    if bits_per_s < SLOWEST_BITS_PER_S:
        raise JobError(f"network = {text!r}: heartbeats alone need more bandwidth", "give 10kbit or more")
    return bits_per_s
