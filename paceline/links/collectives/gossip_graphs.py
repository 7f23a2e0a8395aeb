"""Gossip topologies, their mixing matrices and their convergence rates.

In each round, worker i takes a weighted average of its own and its neighbours' parameters, given by row i of the mixing
matrix. If the columns sum to 1, the total over all workers is preserved. If the rows do too, the workers converge to
their mean (Lian et al. 2017, arXiv 1705.09056).
"""

import math
import re
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from hashlib import blake2b

from paceline.errors import JobError, nearest

Mixing = Sequence[Mapping[int, float]]
"""The rows of a mixing matrix, without the zeros."""

EDGE = re.compile(r"\s*(\d+)\s*([->])\s*(\d+)\s*")
POWER_ITERATIONS = 400


def ring(step: int, count: int) -> Mixing:
    """Each worker averages with its predecessor and its successor.

    >>> ring(0, 4)[0]
    {0: 0.3333333333333333, 1: 0.3333333333333333, 3: 0.3333333333333333}
    """
    return [_uniform({i, (i - 1) % count, (i + 1) % count}) for i in range(count)]


def complete(step: int, count: int) -> Mixing:
    """Each worker averages with all others, which gives the exact mean in one round."""
    return [_uniform(range(count))] * count


def exponential(step: int, count: int) -> Mixing:
    """Each worker receives from the one 1, 2, 4, … positions before it, in turn. If n is a power of two, this gives the
    exact mean in log₂ n rounds (Assran et al. 2019, arXiv 1811.10792; Ying et al. 2021, arXiv 2110.13363)."""
    behind = 1 << step % _period(count)
    return [_uniform({i, (i - behind) % count}) for i in range(count)]


def random(step: int, count: int) -> Mixing:
    """Workers pair up at random, seeded by the step. With an odd count, one is left out (Boyd et al. 2006, Randomized
    gossip algorithms)."""
    order = sorted(range(count), key=lambda i: blake2b(f"{step} {i}".encode(), digest_size=8).digest())
    rows: list[Mapping[int, float]] = [{i: 1.0} for i in range(count)]
    for one, other in zip(order[::2], order[1::2], strict=False):
        rows[one] = rows[other] = _uniform({one, other})
    return rows


NAMED: dict[str, Callable[[int, int], Mixing]] = {f.__name__: f for f in (ring, exponential, complete, random)}


@dataclass(frozen=True)
class Graph:
    """A topology from `NAMED`, or custom `edges` given as (sender, receiver)."""

    name: str = ""
    edges: frozenset[tuple[int, int]] = frozenset()

    @property
    def is_one_way(self) -> bool:
        """Whether any edge lacks its reverse."""
        return any((end, start) not in self.edges for start, end in self.edges)

    def mixing(self, step: int, ranks: Sequence[int]) -> Mixing:
        """Return a round's mixing matrix, indexed by position in `ranks`. A disconnected graph falls back to a ring."""
        if self.name:
            return NAMED[self.name](step, len(ranks))
        if not is_connected(self.edges, ranks):
            return ring(step, len(ranks))
        places = {rank: place for place, rank in enumerate(ranks)}
        edges = [(places[start], places[end]) for start, end in self.edges if start in places and end in places]
        return _push_sum(edges, len(ranks)) if self.is_one_way else _metropolis(edges, len(ranks))

    def neighbours(self, ranks: Sequence[int], place: int) -> set[int]:
        """Return the positions that a worker sends to or receives from in any round."""
        if self.name == "random":
            return set(range(len(ranks))) - {place}
        found = set()
        for step in range(_period(len(ranks))):
            rows = self.mixing(step, ranks)
            found |= {*rows[place], *(i for i, row in enumerate(rows) if place in row)}
        return found - {place}


def parse(text: str) -> Graph:
    """Parse a graph name or an edge list (`0-1` is undirected, `0>1` is directed). Raises JobError.

    >>> parse("ring")
    Graph(name='ring', edges=frozenset())
    >>> sorted(parse("0-1,1>2").edges)
    [(0, 1), (1, 0), (1, 2)]
    """
    if text in NAMED:
        return Graph(text)
    edges = set()
    for part in text.split(","):
        if (found := EDGE.fullmatch(part)) is None:
            fix = f'{nearest(text, list(NAMED))}; or give edges, as in "0-1,1-2,2-0"'
            raise JobError(f"unknown gossip graph {text!r}", fix)
        start = int(found[1])
        end = int(found[3])
        edges |= {(start, end), (end, start)} if found[2] == "-" else {(start, end)}
    return Graph(edges=frozenset((start, end) for start, end in edges if start != end))


def is_connected(edges: Collection[tuple[int, int]], ranks: Collection[int]) -> bool:
    """Return whether the subgraph of `ranks` is strongly connected.

    >>> is_connected({(0, 1), (1, 2), (2, 0)}, range(3)), is_connected({(0, 1), (1, 2), (2, 0)}, range(2))
    (True, False)
    """
    return all(_reachable({(pair[forth], pair[1 - forth]) for pair in edges}, ranks) == set(ranks) for forth in (0, 1))


def degree(graph: Graph, count: int) -> int:
    """Return the largest number of neighbours that a worker sends to in one round.

    >>> degree(Graph("ring"), 4), degree(Graph("exponential"), 4), degree(Graph("complete"), 4)
    (2, 1, 3)
    """
    rows = graph.mixing(0, range(count))
    return max(sum(i in row for row in rows) for i in range(count)) - 1


def contraction(graph: Graph, count: int) -> float:
    """Return the asymptotic factor by which disagreement shrinks per round: 1 minus the spectral gap. This is the
    geometric mean over rounds for a time-varying graph, and the root mean square for random pairs.

    >>> round(contraction(Graph("ring"), 4), 6), contraction(Graph("complete"), 4), contraction(Graph("exponential"), 8)
    (0.333333, 0.0, 0.0)
    """
    if graph.name == "random" and count > 1:
        return math.sqrt(0.5 if count % 2 else (count - 2) / (2 * count - 2))
    return _second_eigenvalue(lambda step: graph.mixing(step, range(count)), count)


def pairwise_contraction(graph: Graph, count: int) -> float:
    """Return the root-mean-square contraction of asynchronous gossip, where a round is n pairwise averages. It follows
    from λ₂ of the expected mixing matrix (Boyd et al. 2006, Randomized gossip algorithms).

    >>> pairwise_contraction(Graph("complete"), 2)
    0.0
    """
    rows = [{i: 1.0} for i in range(count)]
    for i in range(count):
        near = graph.neighbours(range(count), i)
        for j in near:
            share = 1 / (2 * count * len(near))
            for one, other in ((i, j), (j, i)):
                rows[one][one] -= share
                rows[one][other] = rows[one].get(other, 0.0) + share
    return _second_eigenvalue(lambda _: rows, count) ** (count / 2)


def _second_eigenvalue(mixing: Callable[[int], Mixing], count: int) -> float:
    """Estimate the magnitude of λ₂ by power iteration on a zero-mean vector."""
    if count < 2:
        return 0.0
    values = _centred([math.cos(2 * math.pi * (i + 0.3) / count) + math.cos(i * i) / 1000 for i in range(count)])
    logs = []
    for step in range(POWER_ITERATIONS):
        rows = mixing(step)
        before = math.hypot(*values)
        values = _centred([sum(weight * values[j] for j, weight in row.items()) for row in rows])
        if (ratio := math.hypot(*values) / before) < 1e-12:
            return 0.0
        logs.append(math.log(ratio))
        values = [value / ratio for value in values]
    late = logs[POWER_ITERATIONS // 2 // _period(count) * _period(count) :]
    late = late[: len(late) // _period(count) * _period(count)]
    return math.exp(math.fsum(late) / len(late))


def describe_gap(factor: float) -> str:
    """Explain the spectral gap of a contraction factor to the user."""
    if not factor:
        return "spectral gap 1: the workers reach the exact average within a few steps"
    rounds = max(1, math.ceil(math.log(0.1) / math.log(factor)))
    return f"spectral gap {1 - factor:.2g}: after {rounds} steps, the workers' disagreement falls to a tenth"


def _period(count: int) -> int:
    """Return the number of rounds after which an exponential graph repeats."""
    return max(1, (count - 1).bit_length())


def _uniform(members: Collection[int]) -> dict[int, float]:
    return dict.fromkeys(sorted(members), 1 / len(members))


def _metropolis(edges: Iterable[tuple[int, int]], count: int) -> Mixing:
    """Weight each edge by 1/(1 + the larger degree), which preserves the mean on any undirected graph (Xiao, Boyd and
    Lall 2005, A scheme for robust distributed sensor fusion based on average consensus)."""
    near = _in_neighbours(edges)
    rows = [{j: 1 / (1 + max(len(near[i]), len(near[j]))) for j in sorted(near[i])} for i in range(count)]
    return [{i: 1 - math.fsum(row.values()), **row} for i, row in enumerate(rows)]


def _push_sum(edges: Collection[tuple[int, int]], count: int) -> Mixing:
    """Each worker divides its mass equally between itself and its receivers."""
    given = [1 + sum(start == i for start, _ in edges) for i in range(count)]
    near = _in_neighbours(edges)
    return [{j: 1 / given[j] for j in sorted(near[i] | {i})} for i in range(count)]


def _in_neighbours(edges: Iterable[tuple[int, int]]) -> defaultdict[int, set[int]]:
    taken = defaultdict[int, set[int]](set)
    for start, end in edges:
        taken[end].add(start)
    return taken


def _reachable(edges: Collection[tuple[int, int]], ranks: Collection[int]) -> set[int]:
    """Return the ranks that are reachable from the lowest one."""
    found = set[int]()
    new = {min(ranks)}
    while new:
        found |= new
        new = {end for start, end in edges if start in new and end in ranks} - found
    return found


def _centred(values: Sequence[float]) -> list[float]:
    mean = math.fsum(values) / len(values)
    return [value - mean for value in values]
