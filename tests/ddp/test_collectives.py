"""The backend's calls among threads. `test_ddp_runs.py` has whole programs."""

import threading
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist
from hypothesis import given, settings
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from paceline.errors import ServerLost
from paceline.train.collectives.collectives import CollectiveError
from tests.ddp.against_gloo import CALLS, cases, compare
from tests.ddp.ranks import World, gloo_groups, on_each


@pytest.mark.parametrize("name", CALLS)
@settings(max_examples=25, deadline=None)
@given(case=cases())
def test_a_call_gives_what_gloo_gives(name, case):
    compare(name, case)


MINUTE = timedelta(minutes=1)
SIGNATURES = {
    "broadcast": lambda g, x, xs: g.broadcast(x, 1),
    "broadcast, named": lambda g, x, xs: g.broadcast(root=1, timeout=MINUTE, tensor=x),
    "broadcast of a list": lambda g, x, xs: g.broadcast([x]),
    "allreduce": lambda g, x, xs: g.allreduce(x, dist.ReduceOp.PRODUCT, MINUTE),
    "allreduce of a list": lambda g, x, xs: g.allreduce(tensors=(x,), op=dist.ReduceOp(dist.ReduceOp.MAX)),
    "reduce": lambda g, x, xs: g.reduce(x, 1, dist.ReduceOp.MIN),
    "allgather": lambda g, x, xs: g.allgather(input_tensor=x, output_tensors=xs, timeout=MINUTE),
    "allgather of lists": lambda g, x, xs: g.allgather([xs], [x]),
    "gather": lambda g, x, xs: g.gather(xs if g.rank() else [], x, 1),
    "gather of lists": lambda g, x, xs: g.gather([] if g.rank() else [xs], [x]),
    "scatter": lambda g, x, xs: g.scatter(x, xs if g.rank() else [], root=1),
    "reduce_scatter": lambda g, x, xs: g.reduce_scatter(input=xs, output=x, op=dist.ReduceOp.MAX),
    "alltoall_base": lambda g, x, xs: g.alltoall_base(
        x, input_split_sizes=[1, 1], output_split_sizes=[1, 1], input=xs[0], timeout=MINUTE
    ),
    "two dtypes": lambda g, x, xs: g.allgather_into_tensor_coalesced([x, xs[0].view(torch.int32)], [
        xs[1][:1], xs[1][1:].view(torch.int32)
    ]),
    "barrier": lambda g, x, xs: g.barrier(timeout=MINUTE),
}  # fmt: skip


@pytest.mark.parametrize("name", SIGNATURES)
def test_each_signature_of_the_groups_methods_gives_what_gloo_gives(name):
    def call(group):
        one, *each = torch.arange(6.0).view(3, 2) + 10 * group.rank()
        SIGNATURES[name](group, one, each).wait()
        return [] if name == "reduce" and not group.rank() else [one, *each]  # Gloo leaves partial results there.

    torch.testing.assert_close(on_each(call, World(2).groups), on_each(call, gloo_groups(2)), rtol=0, atol=0)


@pytest.mark.parametrize("numel", [5, 100_000])
def test_all_ranks_get_the_bits_of_the_sum_in_rank_order(numel):
    terms = torch.randn(3, numel)

    def average(group):
        tensor = terms[group.rank()].clone()
        dist.all_reduce(tensor, dist.ReduceOp.AVG, group)
        return tensor

    for found in on_each(average, World(3).groups):
        assert torch.equal(found, (terms[0] + terms[1] + terms[2]) / 3)


def test_a_sparse_sum_is_gloos():
    def add(group):
        rows = torch.zeros(6, 2)
        rows[: 2 * group.rank()] = group.rank()  # Rank 0 has no row.
        tensor = rows.to_sparse(1)
        dist.all_reduce(tensor, group=group)
        return tensor.to_dense()

    torch.testing.assert_close(on_each(add, World(3).groups), on_each(add, gloo_groups(3)))


def test_ranks_may_gather_different_sizes_as_under_nccl():
    def gather(group):
        outputs = [torch.empty(1), torch.empty(3)]
        dist.all_gather(outputs, torch.full([1 + 2 * group.rank()], 1.0 + group.rank()), group)
        return torch.cat(outputs).tolist()

    assert on_each(gather, World(2).groups) == [[1, 2, 2, 2]] * 2


def test_a_gather_may_fill_one_tensor():
    def gather(group):
        output = torch.zeros(3, 2)
        dist.gather_single(torch.full([2], 1.0 + group.rank()), output, group=group, group_dst=1)
        return output.tolist()

    assert on_each(gather, World(3).groups) == [[[0, 0]] * 3, [[1, 1], [2, 2], [3, 3]], [[0, 0]] * 3]


def test_a_call_returns_before_the_others_make_it_and_has_read_its_input():
    first, second = World(2).groups
    tensor, outputs = torch.ones(2), [torch.zeros(2), torch.zeros(2)]
    work = dist.all_gather(outputs, tensor, first, async_op=True)
    tensor.fill_(7)
    assert not work.is_completed()
    dist.all_gather(theirs := [torch.zeros(2), torch.zeros(2)], torch.full([2], 2.0), second)
    assert torch.stack(work.get_future().wait()).tolist() == torch.stack(theirs).tolist() == [[1, 1], [2, 2]]


def test_a_call_reads_what_an_earlier_asynchronous_one_writes():
    world = World(2)
    world.links[1].held = []
    threading.Timer(0.05, world.links[1].release).start()

    def twice(group):
        tensor = torch.ones(4)
        works = [dist.all_reduce(each, group=group, async_op=True) for each in (tensor, tensor[2:])]
        for work in works:
            work.wait()
        return tensor.tolist()

    assert on_each(twice, world.groups) == [[2, 2, 4, 4]] * 2


def test_collectives_in_callbacks_match_whenever_the_callbacks_run():
    """Rank 0 runs its callback after its second call, and rank 1 before it. Both calls have the same size."""
    world = World(2)
    world.links[0].held = []
    world.links[1].held = []

    def start(group):
        def callback(future):
            return dist.all_reduce(future.value()[0] * 10, group=group, async_op=True).get_future().wait()[0]

        work = dist.all_reduce(torch.ones(1), group=group, async_op=True)
        return work, work.get_future().then(callback)

    _, late = start(world.groups[0])
    second = [dist.all_reduce(torch.full([1], 3.0), group=world.groups[0], async_op=True)]
    work, early = start(world.groups[1])
    # Had rank 1's call ended before `then`, its callback would run in this thread, and wait for the held link for ever.
    world.links[0].release()
    work.outcome.is_written.wait()
    while len(world.links[1].held) < 2:  # Its callback has made its call.
        pass
    second.append(dist.all_reduce(torch.full([1], 3.0), group=world.groups[1], async_op=True))
    world.links[1].release()
    assert [late.wait().item(), early.wait().item()] == [40, 40]
    assert [each.get_future().wait()[0].item() for each in second] == [6, 6]


def test_subgroups_work_at_the_same_time_with_their_own_ranks():
    world = World(4)
    groups = [*world.new_group("1", [0, 2]), *world.new_group("1", [3, 1])]

    def first_member(group):
        tensor = torch.tensor([group._runner.rank])
        dist.broadcast(tensor, group=group, group_src=0)
        return tensor.item()

    assert on_each(first_member, groups) == [0, 0, 3, 3]


def test_a_receive_from_any_rank_names_the_sender():
    groups = World(3).groups
    work = groups[0].recv_anysource([tensor := torch.zeros(1)], 0)
    groups[2].send([torch.ones(1)], 0, 0)
    work.wait()
    assert (work._source_rank(), tensor.item()) == (2, 1)


def test_outputs_keep_their_version_and_may_be_inference_tensors():
    def add(group):
        weight = torch.ones(2, requires_grad=True)
        loss = (weight * weight).sum()
        dist.all_reduce(weight, group=group)
        loss.backward()  # It would raise after a change that autograd can see.
        with torch.inference_mode():
            dist.all_reduce(metric := torch.ones(1), group=group)
        return metric.item()

    assert on_each(add, World(2).groups) == [2, 2]


@pytest.mark.parametrize(
    ("other", "named"),
    [
        (lambda group: group.barrier(), "barrier"),
        (lambda group: group.allreduce([torch.ones(3)]), r"all_reduce \(sum\) of 3 float32 values"),
        (lambda group: group.allreduce([torch.ones(2).int()]), r"all_reduce \(sum\) of 2 int32 values"),
        (lambda group: group.allreduce([torch.ones(2)], dist.ReduceOp.MAX), r"all_reduce \(max\) of 2"),
    ],
)
def test_ranks_in_different_collectives_both_get_an_error_that_names_both(other, named):
    first, second = World(2).groups
    works = [first.allreduce([torch.ones(2)]), other(second)]
    own = r"rank 0 calls all_reduce \(sum\) of 2 float32 values in test_collectives.py:\d+"
    for work in works:
        with pytest.raises(RuntimeError, match=rf"{own}.*, and rank 1 calls {named}"):
            work.wait()


def test_a_receive_may_have_room_to_spare_and_otherwise_names_the_send():
    first, second = World(2).groups
    first.send([torch.ones(1)], 1, 0)
    assert second.recv([torch.zeros(2)], 0, 0).get_future().wait()[0].tolist() == [1, 0]
    first.send([torch.ones(3)], 1, 0)
    with pytest.raises(CollectiveError, match=r"rank 0 calls send of 3 .* rank 1 calls recv of 2 "):
        second.recv([torch.ones(2)], 0, 0).wait()


def test_a_failure_reaches_the_backward_pass_of_ddp_with_its_text():
    world = World(2)
    models = on_each(lambda group: DistributedDataParallel(nn.Linear(2, 2), process_group=group), world.groups)
    world.runners[0].on_rank_ended(1)
    with pytest.raises(RuntimeError, match="the program of rank 1 has ended, while rank 0 calls all_reduce"):
        models[0](torch.ones(2)).sum().backward()


def test_messages_from_before_a_ranks_end_still_count():
    world = World(2)
    world.groups[1].send([torch.ones(1)], 0, 0)
    world.runners[0].on_rank_ended(1)
    assert world.groups[0].recv([torch.zeros(1)], 1, 0).get_future().wait() == [1]
    with pytest.raises(CollectiveError, match="rank 1 has ended"):
        world.groups[0].recv([torch.zeros(1)], 1, 0).wait()


def test_a_timeout_names_the_missing_rank_and_spares_a_receive_that_nobody_waits_for():
    world = World(3)
    options = dist.BarrierOptions()
    options.timeout = timedelta(seconds=5)
    works = [group.barrier(options) for group in world.groups[:2]]
    receive = world.groups[0].recv([torch.zeros(1)], 1, 0)
    world.runners[0].pass_time(4)
    assert not works[0].is_completed()
    world.runners[0].pass_time(1000)
    with pytest.raises(CollectiveError, match="Timed out: rank 0 has waited 5 s for rank 2 at barrier"):
        works[0].wait()
    assert not receive.is_completed()


def test_a_lost_run_fails_waiting_and_later_calls():
    world = World(2)
    waiting = world.groups[0].barrier()
    world.runners[0].fail(ServerLost("it is gone"))
    for work in waiting, world.groups[0].barrier():
        with pytest.raises(CollectiveError, match="it is gone"):
            work.wait()


@pytest.mark.parametrize(
    ("call", "named"),
    [
        (lambda group: dist.all_reduce(torch.ones(1), dist._make_nccl_premul_sum(2.0), group), "PREMUL_SUM"),
        (lambda group: dist.broadcast(torch.ones(1).to_sparse(), group=group, group_src=0), "sparse tensors"),
        (lambda group: group.allreduce([torch.ones(1), torch.ones(1)]), "allreduce with tensors of several devices"),
        (lambda group: group.broadcast(torch.ones(1), 2), "rank 2 is not in the group"),
        (lambda group: dist.all_gather([torch.ones(1)], torch.ones(1), group), "a list of 1 in a group of 2"),
        (lambda group: dist.all_gather_single(torch.ones(3), torch.ones(1), group), r"\(3,\) and \(1,\)"),
    ],
)
def test_what_cannot_work_raises_with_its_name_and_leaves_the_group_usable(call, named):
    groups = World(2).groups
    with pytest.raises(CollectiveError, match=named):
        call(groups[0])
    assert on_each(lambda group: group.barrier().wait(), groups) == [True, True]
