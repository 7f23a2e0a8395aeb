"""Ranks that share a host add their tensors there, and one copy crosses the link between the hosts."""

import functools

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from paceline.ddp.backend.gradient_hook import compress_gradients
from paceline.links.collectives import by_host
from paceline.train.collectives.collectives import CollectiveError
from tests.ddp.ranks import JitteryLinks, MemoryLinks, World, gloo_groups, on_each

LAYOUTS = ["aabb", "abab", "abbbb", "aaabb", "aabbcc", "aabc"]
"""A letter for the host of each rank."""


def on_hosts(hosts, links=MemoryLinks):
    return World(len(hosts), links, list(hosts))


def bytes_leaving(world, hosts, host):
    senders = [links for links in world.links if hosts[links.rank] == host]
    return sum(nbytes for links in senders for peer, nbytes in links.sent_bytes.items() if hosts[peer] != host)


@pytest.mark.parametrize("numel", [301, 100_001])
@pytest.mark.parametrize("hosts", LAYOUTS)
def test_sums_that_travel_side_by_side_give_all_ranks_the_bits_of_a_sum_by_host(hosts, numel):
    terms = torch.randn(len(hosts), 3, numel)

    def average(group):
        tensors = terms[group.rank()].clone()
        for work in [dist.all_reduce(each, dist.ReduceOp.AVG, group, async_op=True) for each in tensors]:
            work.wait()
        return tensors

    host_terms = [functools.reduce(torch.add, terms[ranks]) for ranks in by_host(hosts)]
    expected = functools.reduce(torch.add, host_terms) / len(hosts)
    for found in on_each(average, on_hosts(hosts, JitteryLinks).groups):
        assert torch.equal(found, expected)


@pytest.mark.parametrize("operation", ["SUM", "PRODUCT", "MIN", "MAX", "BAND", "BOR", "BXOR"])
def test_each_operation_gives_what_gloo_gives(operation):
    terms = torch.randint(-9, 9, (3, 1000))

    def combine(group):
        tensor = terms[group.rank()].clone()
        dist.all_reduce(tensor, getattr(dist.ReduceOp, operation), group)
        return tensor

    torch.testing.assert_close(on_each(combine, on_hosts("aba").groups), on_each(combine, gloo_groups(3)))


def test_a_subgroup_follows_the_hosts_of_its_members():
    hosts = "aabbb"
    world = on_hosts(hosts)
    on_each(lambda group: dist.all_reduce(torch.ones(50_000), group=group), world.new_group("1", [1, 3, 4]))
    assert bytes_leaving(world, hosts, "b") == 50_000 * 4


@pytest.mark.parametrize("odd", range(4))
def test_all_ranks_raise_if_one_makes_another_call(odd):
    def call(group):
        with pytest.raises(CollectiveError, match="different collectives"):
            dist.all_reduce(torch.ones(5 if group.rank() == odd else 50_000), group=group)

    on_each(call, on_hosts("aabb").groups)


def train(hosts, codec, steps=1):
    """Return each rank's averages in each step, the exact average, and the world. Only rank 1 uses the last weight."""
    terms = torch.randn(len(hosts), 4, 64, 512, generator=torch.Generator().manual_seed(0))

    class Model(nn.Module):
        def __init__(self):
            super().__init__()
            self.weights = nn.ParameterList(torch.zeros(64, 512) for _ in range(4))

        def forward(self, rank):
            used = 4 if rank == 1 else 3
            return sum((self.weights[index] * terms[rank, index]).sum() for index in range(used))

    def script(group):
        model = DistributedDataParallel(
            Model(), process_group=group, bucket_cap_mb=0.1, find_unused_parameters=True, init_sync=False
        )
        compress_gradients(model, codec)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        found = []
        for _ in range(steps):
            model(group.rank()).backward()
            found.append(torch.stack([each.grad for each in model.parameters()]))
            optimizer.step()
            optimizer.zero_grad()
        return torch.stack(found)

    world = on_hosts(hosts)
    expected = torch.cat([terms[:, :3].mean(0), terms[1, 3:] / len(hosts)])
    return on_each(script, world.groups), expected, world


@pytest.mark.parametrize("codec", ["none", "4bit"])
@pytest.mark.parametrize("hosts", LAYOUTS)
def test_a_host_sends_as_much_as_one_rank_would(hosts, codec):
    single = sorted(set(hosts))
    *_, world = train(hosts, codec)
    *_, single_world = train(single, codec)
    for host in single:
        assert bytes_leaving(world, hosts, host) < 1.1 * bytes_leaving(single_world, single, host)


@pytest.mark.parametrize("hosts", ["aabb", "abbb", "aabbcc"])
def test_error_feedback_delivers_what_was_rounded_off_between_hosts(hosts):
    found, expected, _ = train(hosts, "4bit", steps=8)
    torch.testing.assert_close(found, [found[0]] * len(hosts), rtol=0, atol=0)
    for steps, exact in zip(found[0].unbind(1), expected, strict=True):
        assert 0 < (steps.mean(0) - exact).norm() < (steps[0] - exact).norm() / 4
