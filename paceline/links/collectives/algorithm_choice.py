"""Choose an all-reduce algorithm from the payload size and the topology, using `costs.collectives`."""

from collections.abc import Sequence
from dataclasses import dataclass

from paceline.costs import collectives as costs
from paceline.costs.units import BitsPerSecond, Bytes, Count, Seconds, Share
from paceline.links.collectives.direct import direct
from paceline.links.collectives.halving import halving
from paceline.links.collectives.hierarchical import ReduceScatter, Tree, hierarchical
from paceline.links.collectives.ring import ring
from paceline.links.collectives.schedule import Rounds, all_reduce

MIN_SAVING = 0.05
"""The fraction of a ring's time that recursive halving must save to justify its extra connections."""


@dataclass(frozen=True)
class LinkCost:
    """The total bandwidth of one node and the latency of a message. `shared` marks shared memory."""

    rate: BitsPerSecond
    latency: Seconds
    shared: bool = False


MEMORY = LinkCost(BitsPerSecond("80 Gbit/s"), Seconds("5 us"), shared=True)
NETWORK = LinkCost(BitsPerSecond("10 Gbit/s"), Seconds("50 us"))
"""The default without measurements. Only the bandwidth-latency product affects the choice."""


@dataclass(frozen=True)
class AlgorithmChoice:
    """The algorithm for each level (outermost first), the predicted time without overlap, and an explanation."""

    levels: tuple[ReduceScatter, ...]
    seconds: Seconds
    why: str

    def rounds(self, tree: Tree, rank: int, start: int, stop: int) -> Rounds:
        """Return one rank's all-reduce schedule for elements `start` to `stop`."""
        return all_reduce(hierarchical(tree, rank, start, stop, self.levels))


def pick(widths: Sequence[int], payload: Bytes, links: Sequence[LinkCost] = ()) -> AlgorithmChoice:
    """Choose how to all-reduce `payload` bytes. `widths` and `links` have one entry per level, outermost first. By
    default the innermost level uses shared memory, and the others use a network.

    >>> pick([4, 2], Bytes("100 MB")).why
    '100 MB: a ring of 4 hosts, as fewer rounds would save 0.1%; in each, 2 ranks in shared memory'
    >>> pick([8], Bytes("4 kB"), [NETWORK]).why
    '4 kB: recursive halving over 8 ranks, in 6 rounds, where a ring has 14'
    """
    links = links or [*[NETWORK] * (len(widths) - 1), MEMORY]
    levels = []
    seconds = 0.0
    words = []
    names = [*["groups"] * (len(widths) - 2), "hosts", "ranks"][-len(widths) :]
    for width, link, name in zip(widths, links, names, strict=True):
        level, taken, why = _pick_level(Count(width), payload, link, name)
        levels.append(level)
        seconds += taken
        words += [why] if width > 1 else []
    return AlgorithmChoice(
        tuple(levels), Seconds(seconds), f"{payload}: {'; in each, '.join(words) or 'one rank alone'}"
    )


def _pick_level(count: Count, payload: Bytes, link: LinkCost, what: str) -> tuple[ReduceScatter, Seconds, str]:
    if link.shared:
        taken = costs.direct_all_reduce(payload, count, link.rate, link.latency)
        return direct, taken, f"{count} {what} in shared memory"
    round_trip = costs.ring_all_reduce(payload, count, link.rate, link.latency)
    halved = costs.halving_all_reduce(payload, count, link.rate, link.latency)
    saved = Share(round(max(0.0, 1 - halved / round_trip), 3) if round_trip else 0)
    if saved > MIN_SAVING:
        rounds = 2 * (int(count) - 1).bit_length()
        why = f"recursive halving over {count} {what}, in {rounds} rounds, where a ring has {2 * (int(count) - 1)}"
        return halving, halved, why
    return ring, round_trip, f"a ring of {count} {what}" + (f", as fewer rounds would save {saved}" if saved else "")
