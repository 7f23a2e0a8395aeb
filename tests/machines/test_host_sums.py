"""Machines that share a host add their gradients there, and one copy of them crosses the link between the hosts."""

import contextlib
import functools

import pytest
import torch
from torch import nn
from torch.utils import _pytree as pytree

from paceline.errors import ScriptError
from paceline.links.collectives import by_host
from paceline.split.sharing.link_sum import LinkSum
from paceline.split.sharing.messages import LinkChannel
from paceline.sums.compression import Compression
from tests.machines.test_compressed_sum import compressed_sum
from tests.machines.test_compressed_sum import train as train_machines
from tests.machines.test_many_machines import Network, backward, new_leaves

LAYOUTS = ["aabb", "abab", "abbbb", "aaabb", "aabbcc", "aabc"]
"""A letter for the host of each rank."""


def on_hosts(hosts):
    return Network(len(hosts), list(hosts))


def bytes_leaving(network, hosts, host):
    links = network.link_bytes.items()
    return sum(nbytes for (source, target), nbytes in links if hosts[source] == host != hosts[target])


def add(terms):
    terms = [each for each in terms if each is not None]
    return functools.reduce(torch.add, terms) if terms else None


def sum_by_host(hosts, passes=1):
    """Return the gradients that adding within each host, and then in the order of the hosts, gives."""

    def terms_of(rank):
        leaves = new_leaves()
        for _ in range(passes):
            backward(leaves, rank)
        return [leaf.grad for leaf in leaves.values()]

    host_terms = [map(add, zip(*map(terms_of, ranks), strict=True)) for ranks in by_host(hosts)]
    return list(map(add, zip(*host_terms, strict=True)))


def train(hosts, codec="none", **options):
    found, network = train_machines(len(hosts), codec, hosts=list(hosts), **options)
    for gradient in pytree.tree_leaves(found):
        assert gradient is None or gradient.untyped_storage().nbytes() == gradient.nbytes
    return found, network


@pytest.mark.parametrize("guesses", [(False, False), (False, True), (True, False), (True, True)])
@pytest.mark.parametrize("hosts", LAYOUTS)
def test_all_ranks_get_the_bits_of_a_sum_by_host_whatever_is_sent_early(hosts, guesses):
    found, _ = train(hosts, guesses=guesses, steps=2)
    torch.testing.assert_close(found, [[sum_by_host(hosts, passes=2)] * 2] * len(hosts), rtol=0, atol=0)


@pytest.mark.parametrize("codec", ["none", "int4"])
@pytest.mark.parametrize("hosts", LAYOUTS)
def test_a_host_sends_as_much_as_one_machine_would(hosts, codec):
    single = sorted(set(hosts))
    _, network = train(hosts, codec)
    _, single_network = train(single, codec)
    for host in single:
        assert bytes_leaving(network, hosts, host) < 1.1 * bytes_leaving(single_network, single, host)


@pytest.mark.parametrize("hosts", ["aaaa", "abcd", ["", "", "a", "b"]])
def test_one_host_and_one_rank_for_each_host_keep_the_sum_among_all(hosts):
    found, network = train(hosts, guesses=[False])
    expected, plain = train([""] * 4, guesses=[False])
    torch.testing.assert_close(found, expected, rtol=0, atol=0)
    assert network.link_bytes.keys() == plain.link_bytes.keys()


@pytest.mark.parametrize("hosts", ["aabb", "abbb", "aabbcc"])
def test_error_feedback_delivers_what_was_rounded_off_between_hosts(hosts):
    steps = 8
    found, _ = train(hosts, "int4", guesses=(True, True), steps=steps)
    torch.testing.assert_close(found, [found[0]] * len(hosts), rtol=0, atol=0)
    expected = sum_by_host(hosts, passes=2)[0]
    first_error = (found[0][0][0] - expected).norm()
    mean_error = (sum(step[0] for step in found[0]) / steps - expected).norm()
    assert 0 < mean_error < first_error / 4


def test_a_hosts_terms_leave_during_the_backward_pass():
    hosts = "aab"
    network = on_hosts(hosts)

    def script(mesh):
        leaves = {index: nn.Parameter(torch.zeros(20_000)) for index in range(64)}
        total = LinkSum(LinkChannel(mesh), "gradients")
        if mesh.is_leader:  # The other terms of its host are here when its pass begins.
            mesh.barrier("the others' passes")
        with total.collecting(leaves, is_last=True):
            sum(leaf.sum() for leaf in leaves.values()).backward()
        early_bytes = network.link_bytes[0, 2]
        if not mesh.is_leader:
            mesh.barrier("the others' passes")
        total.finish(1)
        return early_bytes / sum(leaf.nbytes for leaf in leaves.values())

    assert network.run(script)[0] > 0.9


@pytest.mark.parametrize("hosts", ["aabb", "aabbc"])
def test_a_sum_ignores_what_a_discarded_one_has_sent(hosts):
    def script(mesh):
        leaves = {index: nn.Parameter(torch.zeros(100_000)) for index in range(4)}
        total = LinkSum(LinkChannel(mesh), "gradients")
        with total.collecting(leaves, is_last=True):
            (7 * sum(leaves.values())).sum().backward()
        total.discard()
        for _ in range(3):
            with total.collecting(leaves, is_last=True):
                (leaves[0] + leaves[1] + (leaves[2] if mesh.rank == 0 else 0)).sum().backward()
            total.finish(1)
        return [None if leaf.grad is None else leaf.grad.unique().item() for leaf in leaves.values()]

    size = len(hosts)
    assert on_hosts(hosts).run(script) == [[3 * size, 3 * size, 3, None]] * size


@pytest.mark.parametrize("hosts", ["aabb", "aabc"])
@pytest.mark.parametrize("users", [[1], [0, 1, 3]])
def test_sparse_gradients_stay_sparse_and_exact_under_a_codec(hosts, users):
    values = torch.randn(512, generator=torch.Generator().manual_seed(0))

    def script(mesh):
        table = nn.Embedding(64, 512, sparse=True)
        total = compressed_sum(mesh, "int2")
        with total.collecting({0: table.weight}, is_last=True):
            if mesh.rank in users:
                (table(torch.tensor([mesh.rank])) * values).sum().backward()
        total.finish()
        assert table.weight.grad.is_sparse
        return table.weight.grad.to_dense()

    expected = torch.zeros(64, 512)
    expected[users] = values
    torch.testing.assert_close(on_hosts(hosts).run(script), [expected] * 4, rtol=0, atol=0)


@pytest.mark.parametrize("kept", [[0], [0, 1], [0, 2], [0, 2, 3]])
def test_the_sum_follows_the_hosts_of_the_machines_that_remain(kept):
    class Left(Exception):
        pass

    def script(mesh):
        leaves = {index: nn.Parameter(torch.zeros(50_000)) for index in range(4)}
        total = LinkSum(LinkChannel(mesh), "gradients")

        def step():
            with total.collecting(leaves, is_last=True):
                sum(leaves.values()).sum().backward()
            total.finish(1)

        def on_leaving(machines):
            if mesh.rank in machines:
                raise Left

        mesh.on_leaving = on_leaving
        with contextlib.suppress(Left):
            step()
            mesh.keep(kept)
            total.discard()
            step()
        return {leaf.grad.unique().item() for leaf in leaves.values()}

    assert on_hosts("aabb").run(script) == [{4 + len(kept) * (rank in kept)} for rank in range(4)]


def test_residuals_that_were_saved_by_a_sum_among_all_ranks_are_dropped():
    def script(mesh, state):
        leaves = {0: nn.Parameter(torch.zeros(8, 256))}
        total = compressed_sum(mesh, "int8")
        total.compression.load_state_dict(state | {"place": [mesh.rank, 4]})
        with total.collecting(leaves, is_last=True):
            leaves[0].sum().backward()
        total.finish(1)
        return leaves[0].grad

    residuals = [torch.ones(2048, dtype=torch.bfloat16)]
    found = on_hosts("aabb").run(lambda mesh: script(mesh, {"keys": [[0, 0]], "residuals": residuals}))
    expected = on_hosts("aabb").run(lambda mesh: script(mesh, Compression().state_dict()))
    torch.testing.assert_close(found, expected, rtol=0, atol=0)


def test_hosts_that_read_gradients_after_different_passes_raise():
    def script(mesh):
        leaves = {index: nn.Parameter(torch.zeros(9)) for index in range(4)}
        total = LinkSum(LinkChannel(mesh), "gradients")
        with total.collecting(leaves):
            sum(leaves.values()).sum().backward()
        with pytest.raises(ScriptError, match="reads gradients after"):
            total.finish(1 + mesh.rank // 2)

    on_hosts("aabb").run(script)
