"""The pure schedules and the partition of blocks."""

from collections import Counter, deque
from itertools import combinations, groupby, product

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from paceline.config.parallel import parse
from paceline.errors import JobError
from paceline.split.pipeline.schedule import Action, Task, build_schedule
from paceline.split.pipeline.stage_assignment import best_cuts, longest_time

ORDERS = ("forward", "backward", "gpipe", "1f1b")


def successor(task):
    return task._replace(stage=task.stage + (1 if task.direction == "forward" else -1))


def execute(programs, stages):
    """Return the tasks' end times. A send blocks until its peer's next action is a receive, and carries no tag.

    No action offers a choice, so one interleaving that finishes proves that all do.
    """
    queues = {rank: deque(program) for rank, program in programs.items()}
    clocks, ends, arrivals = Counter(), {}, {}
    while remaining := sum(map(len, queues.values())):
        for rank, queue in queues.items():
            kind, task, peer = queue[0] if queue else (None, None, None)
            if kind == "compute":
                is_forward = task.direction == "forward"
                assert task not in ends
                assert task in arrivals or task.stage == (0 if is_forward else stages - 1)
                clocks[rank] = ends[task] = max(clocks[rank], arrivals.get(task, 0)) + (1 if is_forward else 2)
                queue.popleft()
            elif kind == "send" and (queues[peer][0].kind, queues[peer][0].peer) == ("receive", rank):
                assert queues[peer].popleft().task == successor(task)
                arrivals[successor(task)] = ends[task]
                queue.popleft()
        assert sum(map(len, queues.values())) < remaining, "deadlock"
    return ends


def check(order, ranks, count, costs):
    ends = execute(build_schedule(order, ranks, count, costs), len(ranks))
    directions = [order] if order in ORDERS[:2] else ORDERS[:2]
    assert set(ends) == set(product(directions, range(len(ranks)), range(count)))
    held = Counter()
    for task in ends if len(directions) == 2 else ():
        held[task.stage] += 1 if task.direction == "forward" else -1
        assert 0 <= held[task.stage] <= (len(ranks) - task.stage if order == "1f1b" else count)
    return max(ends.values())


def test_crossed_sends_count_as_a_deadlock():
    task = Task("forward", 0, 0)
    with pytest.raises(AssertionError, match="deadlock"):
        execute({rank: [Action("send", task, 1 - rank), Action("receive", task, 1 - rank)] for rank in (0, 1)}, 2)


@pytest.mark.parametrize("order", ORDERS)
def test_plain_interleaved_and_tied_pipelines_finish(order):
    for size, rounds, head, count in product(range(2, 6), (1, 2, 3), ((), (0,)), range(1, 10)):
        ranks = tuple(range(size)) * rounds + head
        check(order, ranks, count, (1,) * len(ranks))


@settings(deadline=None)
@given(st.sampled_from(ORDERS), st.lists(st.integers(0, 4), min_size=1, max_size=10), st.integers(1, 12), st.data())
def test_any_placement_and_costs_finish(order, owners, count, data):
    ranks = tuple(rank for rank, _ in groupby(owners))
    check(order, ranks, count, tuple(data.draw(st.floats(0, 100)) for _ in ranks))


@pytest.mark.parametrize("order", ["gpipe", "1f1b"])
def test_the_bubble_is_minimal(order):
    for size, count in product(range(2, 6), range(1, 10)):
        assert check(order, tuple(range(size)), count, (1,) * size) == 3 * (count + size - 1)


def test_interleaving_halves_the_bubble():
    assert check("gpipe", (0, 1, 2, 3) * 2, 8, (1,) * 8) / 2 == 3 * (8 + 3 / 2)


@settings(deadline=None)
@given(st.lists(st.integers(0, 20), min_size=3, max_size=8), *[st.lists(st.integers(1, 5), min_size=3, max_size=3)] * 2)
def test_the_cuts_are_optimal(costs, fixed, slowdowns):
    times = {cuts: longest_time(costs, cuts, fixed, slowdowns) for cuts in combinations(range(1, len(costs)), 2)}
    assert times[best_cuts(costs, 3, fixed, slowdowns)] == min(times.values())


def test_explicit_cuts_are_validated():
    assert parse("pipeline=3,cuts=2,5").cuts == (2, 5)
    of_two = [f"pipeline=2,{rest}" for rest in ("cuts=0", "cuts=1,2", "schedule=interleaved,cuts=2")]
    for text in ("cuts=2", "pipeline=3,cuts=4,2", *of_two):
        with pytest.raises(JobError, match=r"parallel\.cuts"):
            parse(text)
