"""Time of collectives and sends in a cluster. A `flat` collective uses only one network card per host."""

import math
from dataclasses import dataclass

from paceline.plan.estimate.cluster import Cluster

NETWORK_EFFICIENCY = 0.9
"""The fraction of inter-host bandwidth that large collectives reach when all hosts send at once."""

BUCKET_BYTES = 400e6


@dataclass(frozen=True)
class Ranks:
    """The ranks of a collective: `count` in total, `near` per host and `group` per host group. The other devices of a
    host run equivalent collectives concurrently."""

    count: int
    near: int
    group: int

    @property
    def in_one_host(self) -> bool:
        return self.count <= self.near

    @property
    def in_one_group(self) -> bool:
        return self.count <= self.group


def strided(cluster: Cluster, count: int, spacing: int = 1) -> Ranks:
    """Return `count` ranks that are `spacing` devices apart, with devices numbered host by host.

    >>> from paceline.plan.estimate.cluster import cluster
    >>> strided(cluster("h100", 64), 8, 4)
    Ranks(count=8, near=2, group=16)
    """
    return Ranks(count, max(1, cluster.per_host // spacing), max(1, cluster.group_devices // spacing))


def cards_s(cluster: Cluster, nbytes: float, cards: float) -> float:
    """Time a message striped over `cards` network cards, which may be a fraction of one."""
    return cluster.outer.busy_s(nbytes / cards) / NETWORK_EFFICIENCY


def uplink_s(cluster: Cluster, nbytes: float, share: float) -> float:
    """Time a message that leaves a host group using `share` of its uplink."""
    if cluster.uplink is not None:
        return cluster.uplink.busy_s(nbytes / share)
    groups = cluster.groups
    assert groups is not None
    return cards_s(cluster, nbytes, cluster.group_devices * cluster.cards_a_device / groups.oversubscription * share)


def uplink_latency_s(cluster: Cluster) -> float:
    return (cluster.uplink or cluster.outer).latency_s


def gather_s(cluster: Cluster, nbytes: float, ranks: Ranks, flat: bool = False) -> float:
    """Time an all-gather or reduce-scatter. Across host groups, use the faster of a flat and a hierarchical ring."""
    if ranks.count <= 1:
        return 0.0
    if ranks.in_one_host:
        return (ranks.count - 1) * cluster.inner.transfer_s(nbytes / ranks.count)
    whole_s = _ring_across_s(cluster, nbytes, ranks, flat)
    if ranks.in_one_group:
        return whole_s
    within_s = gather_s(cluster, nbytes, Ranks(ranks.group, ranks.near, ranks.group), flat)
    return min(whole_s, within_s + _between_groups_s(cluster, nbytes, ranks))


def _ring_across_s(cluster: Cluster, nbytes: float, ranks: Ranks, flat: bool) -> float:
    """Time an inter-host ring: n − 1 steps of S/n, with one ring per card unless `flat`. A step is bound by the busiest
    link or by the mean hop time (Patarasuk and Yuan 2009; the cycle mean of Baccelli et al. 1992)."""
    steps = ranks.count - 1
    message = nbytes / ranks.count
    cards = cluster.cards_a_device * ranks.near
    outer_s = cards_s(cluster, message, min(1.0, cards) if flat else cards)
    hops = min(steps, steps // ranks.near + 1)
    round_s = hops * (cluster.outer.latency_s + outer_s) + (steps - hops) * cluster.inner.transfer_s(message)
    busy_s = max(outer_s, cluster.inner.busy_s(message) if ranks.near > 1 else 0.0)
    if not ranks.in_one_group:  # the group's other collectives of this kind cross at the same time
        leaving_s = uplink_s(cluster, message, ranks.group / cluster.group_devices)
        busy_s = max(busy_s, leaving_s)
        far = steps // ranks.group
        round_s += far * max(0.0, uplink_latency_s(cluster) + leaving_s - cluster.outer.latency_s - outer_s)
    return max(steps * busy_s, round_s)


def _between_groups_s(cluster: Cluster, nbytes: float, ranks: Ranks) -> float:
    """Time the concurrent per-shard rings between host groups (after Jia et al. 2018, arXiv 1807.11205, 3.3)."""
    groups = math.ceil(ranks.count / ranks.group)
    message = nbytes / ranks.group / groups
    busy_s = max(
        uplink_s(cluster, message, 1 / cluster.group_devices), cards_s(cluster, message, cluster.cards_a_device)
    )
    return (groups - 1) * (busy_s + uplink_latency_s(cluster))


def reduce_s(cluster: Cluster, nbytes: float, ranks: Ranks, flat: bool = False) -> float:
    """Time an all-reduce, using in-switch reduction within a host if it is available and faster."""
    rings_s = 2 * gather_s(cluster, nbytes, ranks, flat)
    switch = cluster.inner.switch
    return min(rings_s, switch.reduce_s(nbytes)) if ranks.in_one_host and switch and rings_s else rings_s


def all_to_all_s(cluster: Cluster, nbytes: float, ranks: Ranks) -> float:
    """Time an all-to-all of `nbytes` per rank. All link levels work concurrently (Thakur et al. 2005)."""
    n = ranks.count
    if n <= 1:
        return 0.0
    message = nbytes / n
    inside = min(ranks.near, n)
    together = min(ranks.group, n)
    busy_s = (inside - 1) * cluster.inner.busy_s(message)
    latency_s = (inside - 1) * cluster.inner.latency_s + (n - inside) * cluster.outer.latency_s
    if n > inside:
        busy_s = max(busy_s, (n - inside) * cards_s(cluster, message, cluster.cards_a_device))
    if n > together:
        busy_s = max(busy_s, (n - together) * uplink_s(cluster, message, 1 / cluster.group_devices))
        latency_s += (n - together) * (uplink_latency_s(cluster) - cluster.outer.latency_s)
    return busy_s + latency_s


def compressed_sum_s(cluster: Cluster, nbytes: float, ranks: Ranks) -> tuple[float, float]:
    """Time a sum of gradients that are compressed to `nbytes`, which a ring would have to round again at each hop.

    Two ranks swap their gradients. Of more, each adds up one slice, and then sends that sum to all others.

    Returns:
        The part that can overlap the last backward pass, and the part that follows it.
    """
    if ranks.count == 2:
        return all_to_all_s(cluster, 2 * nbytes, ranks), 0.0
    slices_s = all_to_all_s(cluster, nbytes, ranks)
    return slices_s, slices_s


def ring_pass_s(cluster: Cluster, nbytes: float, ranks: Ranks) -> float:
    """Time one rotation of `nbytes` in total around a single ring, as in ring attention."""
    if ranks.count <= 1:
        return 0.0
    message = nbytes / ranks.count
    step_s = cluster.inner.transfer_s(message)
    if not ranks.in_one_host:
        step_s = max(step_s, send_s(cluster, message))
    if not ranks.in_one_group:
        step_s = max(step_s, send_s(cluster, message, ranks.group))
    return (ranks.count - 1) * step_s


def send_s(cluster: Cluster, nbytes: float, across: int = 0) -> float:
    """Time an inter-host send. With `across`, it leaves the host group, where one in `across` devices is sending."""
    seconds = cluster.outer.latency_s + cards_s(cluster, nbytes, cluster.cards_a_device)
    if not across:
        return seconds
    return max(seconds, uplink_latency_s(cluster) + uplink_s(cluster, nbytes, min(1.0, across / cluster.group_devices)))
