"""Invariants and convergence rates of gossip mixing matrices."""

import math
import random

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from paceline.costs.gossip import ring_gap
from paceline.costs.units import Count
from paceline.errors import JobError
from paceline.job import job
from paceline.links.collectives.gossip_graphs import (
    Graph,
    Mixing,
    contraction,
    describe_gap,
    is_connected,
    pairwise_contraction,
    parse,
)
from paceline.protocol.actions import EndRun
from tests.support.gossip_world import World

TWO_WAY = ["ring", "exponential", "complete", "random", "0-1,1-2,2-3,3-4,4-5,5-6,6-7,0-4"]


def dense(rows: Mixing) -> np.ndarray:
    matrix = np.zeros((len(rows), len(rows)))
    for i, row in enumerate(rows):
        matrix[i, list(row)] = list(row.values())
    return matrix


@pytest.mark.parametrize("text", TWO_WAY)
@pytest.mark.parametrize("count", [1, 2, 3, 5, 8])
def test_rows_and_columns_sum_to_one(text: str, count: int) -> None:
    """So the mean stays: also among those that are left of a user's own graph."""
    for step in range(5):
        matrix = dense(parse(text).mixing(step, range(count)))
        assert matrix.min() >= 0
        assert matrix.sum(axis=0) == pytest.approx(np.ones(count), abs=1e-15)
        assert matrix.sum(axis=1) == pytest.approx(np.ones(count), abs=1e-15)


@pytest.mark.parametrize("text", [*TWO_WAY, "0>1,1>2,2>3,3>0,0>2"])
def test_values_come_from_neighbours_alone(text: str) -> None:
    graph, ranks = parse(text), range(4 if ">" in text else 8)
    near = [graph.neighbours(ranks, place) for place in ranks]
    for step in range(5):
        for i, row in enumerate(graph.mixing(step, ranks)):
            assert all(j in near[i] and i in near[j] for j in row if j != i)


@pytest.mark.parametrize("text", ["ring", "complete", "0-1,1-2,2-3,3-4", "0>1,1>2,2>3,3>4,4>0,0>2"])
def test_disagreement_shrinks_by_the_second_eigenvalue(text: str) -> None:
    graph = parse(text)
    values = sorted(np.abs(np.linalg.eigvals(dense(graph.mixing(0, range(5))))))
    assert contraction(graph, 5) == pytest.approx(values[-2], rel=0.01, abs=1e-12)


def test_closed_forms() -> None:
    for count in (2, 3, 4, 7, 16):
        assert 1 - contraction(Graph("ring"), count) == pytest.approx(ring_gap(Count(count)), rel=1e-6)
    for count in (2, 4, 16):
        assert contraction(Graph("exponential"), count) == 0, "all hold the mean after log2 n rounds"
    three = math.cos(math.pi / 3) * math.cos(2 * math.pi / 3)
    assert contraction(Graph("exponential"), 3) == pytest.approx(math.sqrt(abs(three)), rel=1e-6)
    assert describe_gap(ring := contraction(Graph("ring"), 16)).startswith(f"spectral gap {1 - ring:.2g}")
    assert ring**45 < 0.1 < ring**44
    assert "after 45 steps" in describe_gap(ring)


@pytest.mark.parametrize("count", [2, 5, 8])
def test_random_pairs_shrink_disagreement_in_the_mean_square(count: int) -> None:
    values = np.arange(count) - (count - 1) / 2
    after = [dense(Graph("random").mixing(step, range(count))) @ values for step in range(2000)]
    ratio = np.mean([each @ each for each in after]) / (values @ values)
    assert contraction(Graph("random"), count) ** 2 == pytest.approx(ratio, rel=0.05, abs=1e-12)


def test_pairs_at_any_time_shrink_disagreement_in_the_mean_square() -> None:
    """Of a ring's slowest wave, whose every average with a neighbour is drawn by itself."""
    count, draw, ratios = 6, np.random.default_rng(0), []
    wave = np.cos(2 * np.pi * np.arange(count) / count)
    for _ in range(20_000):
        i = draw.integers(count)
        pair = [i, (i + draw.choice([-1, 1])) % count]
        after = wave.copy()
        after[pair] = after[pair].mean()
        ratios.append((after @ after) / (wave @ wave))
    assert pairwise_contraction(Graph("ring"), count) ** (2 / count) == pytest.approx(np.mean(ratios), rel=0.01)


def test_one_way_values_keep_their_sum() -> None:
    matrix = dense(parse("0>1,1>2,2>0,0>2").mixing(0, range(3)))
    assert matrix.sum(axis=0) == pytest.approx(np.ones(3))
    assert matrix.sum(axis=1) != pytest.approx(np.ones(3))


def test_connected() -> None:
    assert is_connected({(0, 1), (1, 0)}, [0, 1])
    assert not is_connected({(0, 1)}, [0, 1])
    assert not is_connected({(0, 1), (1, 0)}, [0, 1, 2])


@pytest.mark.parametrize(
    ("given_settings", "message"),
    [
        ({"via": "gossip:rign"}, "did you mean 'ring'"),
        ({"via": "gossip:0-1,2-3"}, "does not connect"),
        ({"via": "gossip:0>1,1>2,2>3"}, "does not connect"),
        ({"via": "gossip:0-1,1-2,2-3,3-7"}, "names worker 7"),
        ({"via": "gossip:0>1,1>2,2>3,3>0", "when": "asp"}, '"0-1"'),
        ({"via": "gossip", "when": "ssp:2"}, "waits for its neighbours"),
        ({"via": "gossip", "when": "asp:inverse"}, "waits for its neighbours"),
        ({"via": "gossip", "save_every": 5}, "final weights are saved"),
        ({"via": "gossip", "overlap": "full"}, "leave overlap out"),
        ({"via": "gossip:0-1,1-2,2-3", "workers": "4:6"}, "changing number"),
    ],
    ids=str,
)
def test_invalid_gossip_settings_raise(given_settings: dict[str, object], message: str) -> None:
    with pytest.raises(JobError, match=message):
        job(**{"workers": 4, **given_settings})  # type: ignore[arg-type]


@settings(max_examples=50, deadline=None)
@given(
    workers=st.integers(1, 5),
    examples=st.integers(1, 14),
    epochs=st.integers(1, 3),
    on_failure=st.sampled_from(["continue", "restart"]),
    graph=st.sampled_from(["ring", "exponential", "complete", "random"]),
    faults=st.sampled_from([0.0, 0.02, 0.1]),
    rng=st.randoms(use_true_random=False),
)
def test_any_schedule(
    workers: int, examples: int, epochs: int, on_failure: str, graph: str, faults: float, rng: random.Random
) -> None:
    """Nobody waits for ever, and every batch is used once."""
    world = World(workers, examples, epochs, on_failure, parse(graph), rng.randrange)
    while world.end is None:
        mortal = world.mortal()
        absent = [rank for rank in range(workers + 1) if rank not in world.workers]
        if world.lost < 4 and mortal and rng.random() < faults:
            world.kill(rng.choice(mortal))
        elif absent and world.coordinator.run.phase == "running" and rng.random() < faults:
            world.join(rng.choice(absent))
        elif moves := world.moves():
            rng.choice(moves)()
        else:
            assert absent, f"they wait for ever: {world.workers}, {world.coordinator.run.training}"
            assert on_failure == "restart", f"they wait for ever: {world.workers}, {world.coordinator.run.training}"
            world.join(rng.choice(absent))
    assert world.end == EndRun()
    assert world.saved is not None
    assert [ended["epoch"] for ended in world.epochs_ended] == list(range(epochs))
    assert all(ended["used"] + ended["skipped"] == examples for ended in world.epochs_ended)
    if not faults:
        assert len(world.rounds) == 1, "all have taken part in the same rounds"
