"""The formulas for time that several kinds of ways share: passes, transfers and the sum of the gradients."""

from collections.abc import Sequence

from paceline.costs import transfer
from paceline.costs.units import BitsPerSecond, Bytes, Count, Seconds
from paceline.machines.choice.ways import Layer, Profile, Way
from paceline.machines.divided.cost import DivisionCost
from paceline.sums.auto_codec import CODING_S_PER_BYTE

TASK_S = 0.001
"""paceline's own work in one pass, or in one pass of a micro-batch through a stage."""

SHORT_PASS_S = 0.2
"""Python bounds a shorter pass, so it says little about the device, and micro-batches would each take as long."""

EXCHANGE_S = 0.0005
"""paceline's own work whenever the machines meet inside a divided pass."""

SEND_S_PER_BYTE = 1.5e-9
"""The processor's time to copy, encrypt and add a byte that crosses the link in each direction."""


def send_s(profile: Profile, way: Way, nbytes: float, latencies: int) -> float:
    """Return the time of a transfer over the worst link among the way's machines."""
    ends = [profile.machines[rank] for rank in way.members if rank]
    if not ends:
        return 0.0
    link = min(each.bits_per_s for each in ends)
    latency_s = max(each.latency_s for each in ends)
    return float(transfer.time_s(Bytes(nbytes), BitsPerSecond(link), Seconds(latency_s), Count(latencies)))


def backward_share(layer: Layer, recomputes: bool) -> float:
    return layer.backward + (layer.forward if recomputes and layer.place >= 0 else 0.0)


def exchanges_s(profile: Profile, way: Way, cost: DivisionCost) -> float:
    """Return how long the machines wait for each other inside one divided pass, if the link is otherwise free."""
    count = cost.joins + cost.norm_exchanges
    received = cost.joined_bytes * largest_foreign_share(way.shares)
    return send_s(profile, way, received, count) + count * EXCHANGE_S + received * SEND_S_PER_BYTE


def largest_foreign_share(shares: Sequence[float]) -> float:
    return 1 - min(shares) / sum(shares) if shares else 1.0


def relative_work(profile: Profile, way: Way) -> float:
    """Return the time of a pass, relative to the measured one."""
    return profile.total("forward") + sum(
        backward_share(each, way.recomputes) for each in (*profile.layers, profile.outer)
    )


def sent_gradients(way: Way) -> float:
    """Return how many gradients a machine sends in a sum, as terms and as sums of slices."""
    return 2 * (1 - 1 / len(way.ranks))


def sending_s(profile: Profile, way: Way) -> float:
    """Return a processor's time to compress, send and add the gradients of one sum."""
    nbytes = sent_gradients(way) * profile.total("trained_bytes")
    coding_s = nbytes * CODING_S_PER_BYTE if profile.sum_share < 1 else 0.0
    return coding_s + nbytes * profile.sum_share * SEND_S_PER_BYTE


def gradients_sent_s(profile: Profile, way: Way, end_s: float, pass_s: float, exchanges: int = 0) -> float:
    """Return when a machine has sent its gradients. It sends them during its last pass, which would end at `end_s`.

    Each of the `exchanges` in that backward pass waits behind the gradients that are on the link already.
    """
    backward = sum(backward_share(layer, way.recomputes) for layer in profile.layers)
    ready_s = sent_s = end_s - pass_s * backward
    byte_s = sent_gradients(way) * profile.sum_share * send_s(profile, way, 1, 0)
    due = 0.5
    for layer in reversed(profile.layers):
        ready_s += pass_s * backward_share(layer, way.recomputes)
        due += exchanges * backward_share(layer, way.recomputes) / (backward or 1)
        if due >= 1:
            ready_s = max(ready_s, sent_s)
            due = due % 1
        sent_s = max(sent_s, ready_s) + layer.trained_bytes * byte_s
    sums_s = send_s(profile, way, 0, int(len(way.ranks) > 2))  # The last sums follow the last terms.
    return sent_s + profile.outer.trained_bytes * byte_s + sums_s
