"""The device pools of a heterogeneous cluster, one per device type."""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace

from paceline.costs.profile_file import shipped
from paceline.costs.units import Count
from paceline.errors import JobError
from paceline.plan.estimate.cluster import Cluster
from paceline.plan.estimate.step_time import StepEstimator
from paceline.plan.estimate.task import Task
from paceline.utils.user_input import canonical

MAX_MIXED_DEVICES = 32_768
MAX_DEVICE_TYPES = 4
"""Bounded because the search tries every subset and pipeline order."""


def parse(on: str) -> dict[str, int]:
    """Parse TYPE:COUNT pairs. Raises JobError for a bad count, a repeated type or too many types.

    >>> parse("a100:8,l4:16")
    {'a100': 8, 'l4': 16}
    """
    found: dict[str, int] = {}
    for part in on.split(","):
        name, _, count = part.strip().rpartition(":")
        name = canonical(name.strip(), shipped())
        if not name or not count.strip().isdecimal():
            raise JobError(f"devices {part.strip()!r} in {on!r}", "give KIND:COUNT for each kind, as in a100:8,l4:16")
        if name in found:
            raise JobError(f"{name} appears twice in {on!r}", "list each device type once")
        found[name] = int(Count(count))
    if len(found) > MAX_DEVICE_TYPES:
        raise JobError(f"{len(found)} kinds of devices", f"give at most {MAX_DEVICE_TYPES}")
    if len(found) > 1 and (total := sum(found.values())) > MAX_MIXED_DEVICES:
        raise JobError(f"{total} devices of several types", f"give at most {MAX_MIXED_DEVICES:,}, or only one type")
    return found


@dataclass(frozen=True)
class DevicePool:
    """The devices of one type. The estimator models a cluster of the combined size made only of this type, because
    traffic from other pools crosses this pool's links too."""

    devices: int
    estimator: StepEstimator

    @property
    def name(self) -> str:
        return self.estimator.cluster.device.name

    @property
    def memory_bytes(self) -> float:
        return float(self.estimator.cluster.device.memory_bytes)


def make_pools(task: Task, clusters: Sequence[Cluster]) -> list[DevicePool]:
    total = sum(cluster.devices for cluster in clusters)
    return [
        DevicePool(cluster.devices, StepEstimator(replace(task, cluster=_of_size(cluster, total))))
        for cluster in clusters
    ]


def _of_size(cluster: Cluster, devices: int) -> Cluster:
    """Grow a cluster to at least `devices`, in whole hosts and groups. A host has only one device type."""
    unit = per_host = min(cluster.per_host, cluster.devices)
    if cluster.groups and devices > cluster.groups.hosts * unit:
        unit *= cluster.groups.hosts
    cards = cluster.cards and min(cluster.cards, per_host)
    return replace(cluster, devices=math.ceil(devices / unit) * unit, per_host=per_host, cards=cards)
