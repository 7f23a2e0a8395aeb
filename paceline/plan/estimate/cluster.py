"""A homogeneous cluster: its topology, and kernel times on one of its devices."""

import math
import re
from dataclasses import dataclass

from paceline.costs import hardware, profile_file
from paceline.costs.groups import Groups
from paceline.errors import JobError

MEMORY_EFFICIENCY = 0.85
"""The fraction of peak bandwidth that memory-bound kernels reach, as large copies do in nvbandwidth."""

LAUNCH_S = 6e-6
"""Kernel launch overhead."""


SUSTAINED = 0.8
"""The assumed sustained fraction of matmul throughput for GPUs without published training runs."""

MAX_DEVICES = 1_000_000
LINK_SYNONYMS = {"infiniband": "rdma", "ib": "rdma", "roce": "rdma", "gbe": "ethernet", "gbps": "gbit", "g": "gbit"}


@dataclass(frozen=True)
class Cluster:
    """Identical devices and their interconnect. Raises JobError for inconsistent values.

    Attributes:
        inner: The link between two devices of a host.
        outer: One network card. A host has `cards` of them, by default one per device.
        jitter: The relative standard deviation of a device's step time.
        sustained: Whether to derate matmul throughput to the level that whole training steps sustain.
        groups: Racks or sites, connected by `uplink` if set and otherwise by the hosts' cards.
        server_price_per_hour: The price of one dedicated parameter-server host.
    """

    device: hardware.Device
    devices: int
    inner: hardware.Link
    outer: hardware.Link
    per_host: int = 8
    cards: int | None = None
    jitter: float = 0.0
    sustained: bool = True
    groups: Groups | None = None
    uplink: hardware.Link | None = None
    server_price_per_hour: float | None = None

    def __post_init__(self) -> None:
        for key in ("devices", "per_host"):
            if not 1 <= getattr(self, key) <= MAX_DEVICES:
                raise JobError(f"{key} = {getattr(self, key)}", f"give 1 to {MAX_DEVICES:,}")
        if self.cards is not None and not 1 <= self.cards <= self.per_host:
            raise JobError(
                f"cards = {self.cards} in hosts of {self.per_host} devices", "give 1 or more, at most one per device"
            )
        if not 0 <= self.jitter <= 10:
            raise JobError(f"jitter = {self.jitter}", "give 0 to 10: a fraction of the step time")
        if self.devices > self.per_host and self.devices % self.per_host:
            raise JobError(
                f"{self.devices} devices in hosts of {self.per_host}", "give whole hosts, or another `per_host`"
            )
        if self.server_price_per_hour is not None:
            if not 0 <= self.server_price_per_hour < math.inf:
                raise JobError(f"server price = {self.server_price_per_hour}", "give 0 or more")
            if not self.device.price_per_hour:
                raise JobError("--server-price needs a device price", "also give --price, per device-hour")
        if self.groups and self.hosts > self.groups.hosts and self.hosts % self.groups.hosts:
            fix = "give groups whose size divides the hosts, or other devices"
            raise JobError(f"{self.hosts} hosts in groups of {self.groups.hosts}", fix)

    @property
    def hosts(self) -> int:
        return max(1, self.devices // self.per_host)

    @property
    def group_devices(self) -> int:
        """The device count of one host group, or of the whole cluster if it has no groups."""
        return min(self.groups.hosts * self.per_host, self.devices) if self.groups else self.devices

    @property
    def cards_a_device(self) -> float:
        """A device's share of its host's network cards."""
        return (self.cards or self.per_host) / self.per_host

    def flops_per_s(self, dtype: str) -> float:
        """Return matmul throughput during training."""
        known = self.device.sustained or (SUSTAINED if self.device.kind == "gpu" else 1.0)
        return self.device.reached_flops(dtype) * (known if self.sustained else 1.0)

    def attention_flops_per_s(self, kernel: str, dtype: str) -> float:
        """Return causal fused-attention throughput: the profile's 16-bit figure, or half the matmul throughput."""
        known = self.device.attention_flops if dtype in ("bfloat16", "float16") else {}
        return known.get(kernel, 0.5 * self.flops_per_s(dtype))

    @property
    def memory_bytes_per_s(self) -> float:
        """The achieved bandwidth of memory-bound kernels."""
        return MEMORY_EFFICIENCY * (self.device.memory_bytes_per_s or 2 * self.device.copy_bytes_per_s)

    def moved_s(self, nbytes: float) -> float:
        """Time a memory-bound kernel that reads and writes `nbytes` in total."""
        return nbytes / self.memory_bytes_per_s + LAUNCH_S

    def product_s(self, m: float, k: float, n: float, flops_per_s: float, count: float = 1.0, width: int = 2) -> float:
        """Time `count` matmuls of m x k by k x n with `width`-byte elements. Memory traffic is not overlapped."""
        moved = width * count * (m * k + k * n + m * n) / self.memory_bytes_per_s
        return 2 * count * m * k * n / flops_per_s + moved + LAUNCH_S


def find_link(name: str) -> hardware.Link:
    """Find a built-in network link by its name, or by words that identify it uniquely.

    >>> find_link("rdma 400").name
    'RDMA 400 Gbit/s'
    """
    links = profile_file.find("links").links
    exact = [link for link in links if _words(link.name) == _words(name)]
    found = exact or [link for link in links if _words(name) <= _words(link.name)]
    if len(found) != 1:
        known = ", ".join(link.name for link in links)
        raise JobError(f"network {name!r} matches {len(found)} links", f"give one of: {known}")
    return found[0]


def _words(name: str) -> set[str]:
    words = re.findall(r"\d+|[a-z]+", name.lower().replace("/s", ""))
    return {LINK_SYNONYMS.get(word, word) for word in words}


def cluster(
    device: str,
    devices: int,
    network: str = "rdma 400",
    per_host: int = 8,
    cards: int | None = None,
    jitter: float = 0.0,
    groups: Groups | None = None,
) -> Cluster:
    """Build a cluster from a hardware profile, whose first link connects the devices of a host.

    Args:
        device: The name of a built-in profile, or the path of a profile.
        devices: The total device count.
        network: A link from `paceline hardware links`.
        per_host: Devices per host.
        cards: Network cards per host; by default one per device.
        jitter: The relative standard deviation of step times.
        groups: Racks or sites; by default the profile's.

    Returns:
        The cluster to pass to `Task`.

    Raises:
        JobError: A name is unknown, or the counts are inconsistent.
    """
    profile = profile_file.find(device)
    if not profile.devices:
        raise JobError(f"hardware {device!r} has no device", "choose a device from `paceline hardware`")
    outer = find_link(network)
    inner = profile.links[0] if profile.links else outer
    groups = groups or profile.groups
    uplink = find_link(groups.link) if groups and groups.link else None
    return Cluster(profile.devices[0], devices, inner, outer, per_host, cards, jitter, groups=groups, uplink=uplink)


def exposed_s(transfer_s: float, compute_s: float) -> float:
    """Return the time that a transfer adds to overlapping compute: √(c² + x²) − c.

    Overlap is never perfect: collectives take cores and memory bandwidth, and must wait for their inputs.

    >>> exposed_s(3.0, 4.0)
    1.0
    """
    return float((transfer_s**2 + compute_s**2) ** 0.5) - compute_s
