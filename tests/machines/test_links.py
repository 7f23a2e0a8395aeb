"""The links between all machines are measured, and decide the order of a pipeline's stages."""

import random
from itertools import pairwise, permutations

import pytest

from paceline.machines.choice import links
from paceline.machines.choice.links import Link, order_stages
from tests.support.ranks import run_ranks

NEAR, FAR = Link(0.0002, 5e9), Link(0.02, 1e8)


def between(sites):
    return [[NEAR if one == other else FAR for other in sites] for one in sites]


@pytest.mark.parametrize("is_ring", [False, True])
@pytest.mark.parametrize("sites", ["ab", "abab", "abcabcab", "abcd" * 4])
def test_the_machines_of_a_site_become_neighbours(sites, is_ring):
    order = order_stages(range(len(sites)), between(sites), 1e6, is_ring)
    assert sorted(order) == list(range(len(sites)))
    crossings = sum(sites[a] != sites[b] for a, b in pairwise(order + order[:is_ring]))
    assert crossings == len(set(sites)) - 1 + is_ring


@pytest.mark.parametrize(("link", "noise"), [(FAR, 1.9), (Link(0.0001, 2e10), 5)])
def test_noise_keeps_the_order_of_the_ranks(link, noise):
    draw = random.Random(0).uniform
    noisy = [
        [Link(link.latency_s * draw(1, noise), link.bits_per_s / draw(1, noise)) for _ in range(8)] for _ in range(8)
    ]
    assert order_stages((0, 1, 3, 4, 6, 7), noisy, 1e8) == (0, 1, 3, 4, 6, 7)


def test_no_order_is_faster():
    for seed in range(10):
        choose = random.Random(seed).choice
        table = [[Link(choose([1, 3, 9, 27])) for _ in range(6)] for _ in range(6)]
        times = {way: sum(table[min(hop)][max(hop)][0] for hop in pairwise(way)) for way in permutations(range(6))}
        assert order_stages(range(6), table, 0) == min(times, key=times.get)


def test_one_small_grant_limits_the_probes():
    def rank(mesh):
        sizes, mesh.memory_bytes = [], 500_000_000 if mesh.rank else None
        links.probe_link = lambda _, given, near_s: sizes.extend(given) or (1.0, 1.0)
        links.measure_links(mesh)
        return sizes

    assert max(run_ranks({"pipeline": 2}, rank, links=True)[0]) == 4 << 20


def test_all_ranks_learn_every_link_from_small_probes():
    def rank(mesh):
        links.PROBE_BYTES, links.FOLLOWER_PROBE_BYTES = (100_000,), (10_000,)
        return links.measure_links(mesh), mesh.links.sent_bytes

    tables, sent = zip(*run_ranks({"pipeline": 4}, rank, links=True), strict=True)
    for a, b in permutations(range(4), 2):
        assert tables[a][a][b] == tables[b][b][a] == tables[0][a][b] != Link()
    assert max(sent[1:]) < 250_000
