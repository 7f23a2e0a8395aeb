"""Collective schedules give correct results in any execution order, at the predicted cost."""

import random
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from paceline.costs import collectives as costs
from paceline.costs.units import BitsPerSecond, Bytes, Count, Seconds
from paceline.links.collectives import (
    LinkCost,
    Rounds,
    Tree,
    all_reduce,
    by_host,
    direct,
    halving,
    hierarchical,
    pick,
    ring,
    widths,
)
from paceline.links.collectives.algorithm_choice import MEMORY, NETWORK
from paceline.links.collectives.chunk_dependencies import transfers_by_peer
from paceline.links.collectives.hierarchical import ReduceScatter

WAYS: list[ReduceScatter] = [ring, halving, direct]


@dataclass(frozen=True, eq=False)
class Sum:
    """A sum that was made once, somewhere: equal to itself alone."""

    parts: tuple[int, ...]


@dataclass(frozen=True)
class Step:
    """One element's turn at one end: in which round, after how many changes of this element here, and which of them."""

    element: int
    round: int
    changes: int
    adds: bool = False


def carry_out(schedules: Sequence[Rounds], elements: int, seed: int, in_rounds: bool) -> list[list[Sum]]:
    """What each rank holds in the end. Elements go over each link one after another, the links in random order; nothing
    is copied on its way. `in_rounds`: a rank begins a round only when it is through with the last."""
    ranks = range(len(schedules))
    held = [[Sum((rank,)) for _ in range(elements)] for rank in ranks]
    sends: dict[tuple[int, int], deque[Step]] = defaultdict(deque)
    takes: dict[tuple[int, int], deque[Step]] = defaultdict(deque)
    left = [[0] * len(rounds) for rounds in schedules]
    for rank, rounds in enumerate(schedules):
        changes = [0] * elements
        for number, now in enumerate(rounds):
            for move in now.sends:
                sends[rank, move.peer].extend(Step(e, number, changes[e]) for e in range(move.start, move.stop))
            for move in (*now.adds, *now.copies):
                for e in range(move.start, move.stop):
                    takes[move.peer, rank].append(Step(e, number, changes[e], move in now.adds))
                    changes[e] += 1
            left[rank][number] = sum(m.stop - m.start for m in (*now.sends, *now.adds, *now.copies))
    assert {link: [s.element for s in steps] for link, steps in sends.items()} == {
        link: [s.element for s in steps] for link, steps in takes.items()
    }, "each element that is sent is expected, in the same order"

    changed = [[0] * elements for _ in ranks]

    def ready(rank: int, step: Step) -> bool:
        return changed[rank][step.element] >= step.changes and not (in_rounds and any(left[rank][: step.round]))

    chance = random.Random(seed)
    while any(sends.values()):
        links = [(a, b) for (a, b), steps in sends.items() if steps and ready(a, steps[0]) and ready(b, takes[a, b][0])]
        assert links, "nobody can go on"
        a, b = chance.choice(links)
        for _ in range(chance.randint(1, 4)):
            if not (sends[a, b] and ready(a, sends[a, b][0]) and ready(b, takes[a, b][0])):
                break
            given, taken = sends[a, b].popleft(), takes[a, b].popleft()
            e = given.element
            assert changed[a][e] == given.changes, "an element was changed before its receiver had taken it"
            held[b][e] = Sum(held[b][e].parts + held[a][e].parts) if taken.adds else held[a][e]
            changed[b][e] += 1
            left[a][given.round] -= 1
            left[b][taken.round] -= 1
    return held


def carry_on(schedules: Sequence[Rounds], elements: int, seed: int) -> list[list[Sum]]:
    """What each rank holds in the end, where segments of any length go on as soon as they can, with a few on their way
    over each link."""
    held = [[Sum((rank,)) for _ in range(elements)] for rank in range(len(schedules))]
    both = [transfers_by_peer(rounds) for rounds in schedules]
    links = [(a, b, deque(both[a][0][b]), deque(both[b][1][a])) for a in range(len(schedules)) for b in both[a][0]]
    way: dict[tuple[int, int], deque[Sum]] = defaultdict(deque)
    chance = random.Random(seed)
    while links:
        moved = False
        for link in chance.sample(links, len(links)):
            a, b, sends, takes = link
            if sends and (leave := sends[0].ready - sends[0].done) and len(way[a, b]) < 5:
                begin = sends[0].done
                sends[0].done += chance.randint(1, leave)
                way[a, b].extend(held[a][begin : sends[0].done])
                moved = True
            if takes and (arrive := min(len(way[a, b]), takes[0].ready - takes[0].done)):
                for e in range(takes[0].done, takes[0].done + chance.randint(1, arrive)):
                    value = way[a, b].popleft()
                    held[b][e] = Sum(held[b][e].parts + value.parts) if takes[0].kind == "add" else value
                    takes[0].done += 1
                moved = True
            for ended in sends, takes:
                if ended and ended[0].is_complete:
                    ended.popleft()
            if not (sends or takes):
                links.remove(link)
        assert moved or not links, "nobody can go on"
    return held


def trees(ranks: Sequence[int], chance: random.Random) -> Tree:
    """The ranks in groups of any sizes, one to three levels deep."""
    groups: list[Tree] = list(ranks)
    for _ in range(chance.randint(0, 2)):
        cuts = sorted({0, len(groups), *(chance.randrange(len(groups)) for _ in range(chance.randint(0, 4)))})
        groups = [groups[a:b] if chance.random() < 0.9 or b - a > 1 else groups[a] for a, b in pairwise(cuts)]
    return groups


def ways(ranks: int, elements: int, chance: random.Random) -> Iterator[Callable[[int], Rounds]]:
    """Every way to reduce, as a function of the rank, over ranks in any order."""
    order = chance.sample(range(ranks), ranks)
    for way in WAYS:
        yield partial(way, order, start=0, stop=elements)
    yield partial(hierarchical, trees(order, chance), start=0, stop=elements, levels=chance.choices(WAYS, k=3))


@given(st.integers(1, 9), st.integers(0, 40), st.integers(0, 2**32), st.booleans())
def test_each_element_is_summed_once_at_one_place(ranks: int, elements: int, seed: int, in_rounds: bool) -> None:
    for way in ways(ranks, elements, random.Random(seed)):
        held = carry_out([all_reduce(way(rank=rank)) for rank in range(ranks)], elements, seed, in_rounds)
        streamed = carry_on([all_reduce(way(rank=rank)) for rank in range(ranks)], elements, seed)
        for sums, others in zip(zip(*held, strict=True), zip(*streamed, strict=True), strict=True):
            assert sorted(sums[0].parts) == list(range(ranks))
            assert all(one is sums[0] for one in sums)
            assert all(one is others[0] for one in others)
            assert sums[0].parts == others[0].parts, "in the same order, however it is carried out"


@given(st.integers(1, 12), st.integers(0, 5), st.sampled_from(WAYS))
def test_schedules_are_bandwidth_optimal(ranks: int, each: int, way: ReduceScatter) -> None:
    elements = ranks * each
    for rank in range(ranks):
        rounds = all_reduce(way(range(ranks), rank, 0, elements))
        assert sum(m.stop - m.start for now in rounds for m in now.sends) == costs.sent(Bytes(elements), Count(ranks))


INNER, OUTER = LinkCost(BitsPerSecond(80), Seconds(0.25)), LinkCost(BitsPerSecond(8), Seconds(2))


def in_step_s(schedules: Sequence[Rounds], per_host: int) -> float:
    """Seconds of one-byte elements when all begin each round together. A host's ranks share its link to the others."""
    seconds = 0.0
    for together in zip(*schedules, strict=True):
        leaving: Counter[tuple[LinkCost, int]] = Counter()
        for rank, now in enumerate(together):
            for move in now.sends:
                inside = move.peer // per_host == rank // per_host
                leaving[(INNER, rank) if inside else (OUTER, rank // per_host)] += move.stop - move.start
        seconds += max(
            (link.latency + nbytes / link.rate.bytes_per_s for (link, _), nbytes in leaving.items()), default=0.0
        )
    return seconds


@pytest.mark.parametrize("hosts", [1, 2, 3, 5])
@pytest.mark.parametrize("per_host", [1, 2, 3, 4])
def test_schedules_take_what_the_closed_forms_say(hosts: int, per_host: int) -> None:
    ranks, nbytes = hosts * per_host, hosts * per_host * 12
    n, size = Count(ranks), Bytes(nbytes)
    formulas = {ring: costs.ring_all_reduce, halving: costs.halving_all_reduce, direct: costs.direct_all_reduce}
    for way, formula in formulas.items():
        schedules = [all_reduce(way(range(ranks), rank, 0, nbytes)) for rank in range(ranks)]
        assert in_step_s(schedules, ranks) == pytest.approx(formula(size, n, INNER.rate, INNER.latency))
        assert in_step_s(schedules, 1) == pytest.approx(formula(size, n, OUTER.rate, OUTER.latency))
    tree = by_host(f"host {rank // per_host}" for rank in range(ranks))
    schedules = [all_reduce(hierarchical(tree, rank, 0, nbytes)) for rank in range(ranks)]
    links = INNER.rate, OUTER.rate, INNER.latency, OUTER.latency
    both = costs.hierarchical_all_reduce(size, Count(per_host), Count(hosts), *links)
    assert in_step_s(schedules, per_host) == pytest.approx(both)
    if hosts > 1:
        apart = [host * per_host + place for place in range(per_host) for host in range(hosts)]
        for order, crossings in (range(ranks), 1), (apart, per_host):
            schedules = [all_reduce(ring(order, rank, 0, nbytes)) for rank in range(ranks)]
            flat = costs.ring_over_groups(size, n, OUTER.rate, Count(crossings), OUTER.latency)
            assert in_step_s(schedules, per_host) == pytest.approx(flat)


@given(st.integers(1, 64), st.integers(1, 8), st.integers(0, 10**9))
def test_the_chosen_algorithm_is_no_slower_than_a_ring(hosts: int, per_host: int, nbytes: int) -> None:
    """But for what goes on within hosts."""
    tree = by_host(f"host {rank // per_host}" for rank in range(hosts * per_host))
    choice = pick(widths(tree), Bytes(nbytes), [NETWORK, MEMORY])
    within = pick([per_host], Bytes(nbytes), [MEMORY]).seconds
    flat = costs.ring_over_groups(Bytes(nbytes), Count(hosts * per_host), NETWORK.rate, latency=NETWORK.latency)
    assert choice.seconds <= within + flat * (1 + 1e-9) if hosts > 1 else choice.seconds == within


@given(st.integers(1, 9), st.integers(0, 40), st.integers(0, 2**32))
def test_the_chosen_algorithm_sums_correctly(ranks: int, elements: int, seed: int) -> None:
    chance = random.Random(seed)
    tree = by_host(chance.choices("abcd", k=ranks))
    choice = pick(widths(tree), Bytes(chance.choice((1, 1e9)) * elements), [NETWORK, MEMORY])
    held = carry_out([choice.rounds(tree, rank, 0, elements) for rank in range(ranks)], elements, seed, False)
    assert all(sorted(one.parts) == list(range(ranks)) for one in held[0])
