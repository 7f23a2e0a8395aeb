"""When the backend's calls end, relative to each other and to their callbacks, timeouts and group."""

import threading
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist

from paceline.train.collectives.collectives import CollectiveError
from tests.ddp.random_programs import MEMBERS, Program
from tests.ddp.ranks import TIMEOUT, JitteryLinks, World, gloo_groups, on_each
from tests.support.models import wait_for

LARGE = 100_000
"""Three ranks sum this many values in two phases."""


def run_programs(new_groups, seeds):
    by_rank = [{} for _ in range(4)]
    for members in MEMBERS:
        for rank, group in zip(members, new_groups(members), strict=True):
            by_rank[rank][members] = group
    return on_each(lambda own: [Program(seed, own).run() for seed in seeds], by_rank)


def test_random_programs_read_what_they_read_on_gloo():
    world = World(4, JitteryLinks)
    found = run_programs(lambda members: world.new_group("1", members), range(30))
    assert found == run_programs(lambda members: gloo_groups(len(members), members), range(30))


@pytest.mark.parametrize("later", ["barrier", "small sum", "shutdown"])
def test_a_later_call_ends_after_an_earlier_one_that_nobody_waits_for(later):
    calls = {
        "barrier": lambda group: group.barrier().wait(),
        "small sum": lambda group: group.allreduce(torch.ones(1)).wait(),
        "shutdown": lambda group: group.shutdown(),
    }

    def read(group):
        group.allreduce(tensor := torch.ones(LARGE))
        calls[later](group)
        return tensor.min().item()

    for _ in range(5):
        assert on_each(read, World(3, JitteryLinks).groups) == [3, 3, 3]


def test_a_barrier_and_a_wait_end_after_the_callbacks():
    first, second = World(2).groups
    may_return = threading.Event()
    work = first.allreduce(torch.ones(1))
    work.get_future().then(lambda _: work.wait() and may_return.wait(60))
    barriers = [first.barrier()]
    second.allreduce(torch.ones(1)).wait()
    barriers.append(second.barrier())
    for each in work, *barriers:
        with pytest.raises(CollectiveError, match="timed out"):
            each.wait(timedelta(milliseconds=20))
    may_return.set()
    assert all(each.wait() for each in (*barriers, work))


def test_an_error_that_nobody_has_waited_for_reaches_the_groups_later_calls():
    world = World(2)
    others = world.new_group("1", [0, 1])

    def fail(group):
        group.allreduce(torch.ones(1 + group.rank()))
        for _ in range(2):
            with pytest.raises(dist.DistBackendError, match="different collectives"):
                group.barrier().wait()

    on_each(fail, world.groups)
    assert on_each(lambda group: group.barrier().wait(), others) == [True, True]


def test_a_new_group_with_an_old_name_gets_none_of_its_messages():
    world = World(2)
    world.groups[0].allreduce(torch.full([1], 100.0))
    world.groups[0].abort()

    def add(group):
        group.allreduce(tensor := torch.ones(1)).wait()
        return tensor.item()

    assert on_each(add, world.new_group("0", [0, 1])) == [2, 2]


def test_a_slow_rank_has_the_whole_timeout_for_each_queued_call():
    world = World(2)
    works = [world.groups[0].allreduce(torch.ones(1)) for _ in range(3)]
    for work in works:
        world.runners[0].pass_time(0.9 * TIMEOUT.total_seconds())
        world.groups[1].allreduce(torch.ones(1))
        assert work.wait()


def test_a_call_does_not_time_out_while_its_data_is_arriving():
    world = World(2)
    work = world.groups[0].allreduce(torch.ones(1))
    for _ in range(3):
        world.runners[0].pass_time(0.9 * TIMEOUT.total_seconds(), sending=[1])
    world.groups[1].allreduce(torch.ones(1))
    assert work.wait()


@pytest.mark.parametrize(("wait_all_ranks", "named"), [(False, "Rank 1 failed"), (True, "Ranks 1, 2 failed")])
def test_a_monitored_barrier_names_the_missing_ranks_even_behind_a_call_that_hangs(wait_all_ranks, named):
    world = World(3)
    world.groups[0].allreduce(torch.ones(1))

    def pass_time():
        wait_for(lambda: world.runners[0].report().calls == 2)
        wait_for(lambda: world.runners[0].pass_time(0.5) or world.runners[0].first_error)

    threading.Thread(target=pass_time).start()
    with pytest.raises(RuntimeError, match=named):
        world.groups[0].monitored_barrier(timedelta(seconds=1), wait_all_ranks)
