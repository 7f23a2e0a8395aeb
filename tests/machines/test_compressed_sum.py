"""Machines compress their gradient sum, stay identical, and lose nothing that compression has rounded off."""

import math

import pytest
import torch
from torch import nn

from paceline.codecs import sums
from paceline.split.sharing.link_sum import LinkSum
from paceline.split.sharing.messages import LinkChannel
from tests.machines.test_many_machines import Network, backward, new_leaves

ERRORS = {"half:bf16": 0.01, "int16": 0.004, "int8": 0.015, "int4": 0.2, "int2": 0.55, "sign": 0.85}
"""The relative error of one sum of normal values, which more than two machines round twice."""


def compressed_sum(mesh, codec):
    total = LinkSum(LinkChannel(mesh), "gradients")
    total.compression.use(codec)
    return total


def take_gradients(total, leaves, is_applied=True):
    """End a step as an optimizer and `zero_grad` do."""
    if is_applied:
        total.compression.residuals.commit()
    gradients = [leaf.grad for leaf in leaves.values()]
    for leaf in leaves.values():
        leaf.grad = None
    return gradients


def train(size, codec, steps=1, guesses=(True,), hosts=()):
    """Return each rank's gradients in each step, and the network."""

    def script(mesh):
        leaves = new_leaves()
        total = compressed_sum(mesh, codec)
        found = []
        for _ in range(steps):
            for is_last in guesses:
                with total.collecting(leaves, is_last):
                    backward(leaves, mesh.rank)
            total.finish(len(guesses))
            found.append(take_gradients(total, leaves))
        return found

    network = Network(size, hosts)
    return network.run(script), network


def exact_sum(size):
    leaves = new_leaves()
    for rank in range(size):
        backward(leaves, rank)
    return [leaf.grad for leaf in leaves.values()]


def relative_error(found, expected):
    return ((found - expected).norm() / expected.norm()).item()


@pytest.mark.parametrize("codec", ERRORS)
@pytest.mark.parametrize("size", [2, 3])
def test_all_machines_get_the_same_bits_and_send_under_two_compressed_gradients(size, codec):
    (first, *others), network = train(size, codec)
    torch.testing.assert_close(others, [first] * (size - 1), rtol=0, atol=0)
    expected = exact_sum(size)
    for found, exact, leaf in zip(first[0], expected, new_leaves().values(), strict=True):
        assert (found is None) == (exact is None)
        if exact is not None and exact.numel():
            assert (found.dtype, found.stride()) == (leaf.dtype, leaf.stride())
            assert relative_error(found, exact) < ERRORS[codec] or exact.numel() < 100
    assert relative_error(first[0][0], expected[0]) > 0
    if codec != "half:bf16":  # Short vectors stay exact.
        assert torch.equal(first[0][2], expected[2])
    assert max(network.sent_bytes.values()) < (1.05 if size == 2 else 1.6) * sums.sent_bytes(
        codec, new_leaves().values()
    )


@pytest.mark.parametrize("size", [2, 3])
def test_later_sums_deliver_what_was_rounded_off(size):
    (first, *_), _ = train(size, "int2", steps=12)
    gradients = torch.stack([each[0] for each in first])
    expected = exact_sum(size)[0]
    assert relative_error(gradients.mean(0), expected) < relative_error(gradients[0], expected) / 4


@pytest.mark.parametrize("size", [2, 3])
def test_a_wrong_guess_of_the_last_pass_changes_no_bit(size):
    guesses = (False, False), (False, True), (True, False), (True, True)
    first, *others = (train(size, "int4", steps=2, guesses=each)[0] for each in guesses)
    torch.testing.assert_close(others, [first] * 3, rtol=0, atol=0)


@pytest.mark.parametrize("size", [2, 3])
@pytest.mark.parametrize(
    ("factor", "is_applied"), [(math.nan, False), (math.inf, False), (1e9, False), (math.nan, True)]
)
def test_a_bad_gradient_is_seen_everywhere_and_does_not_reach_later_steps(size, factor, is_applied):
    def script(mesh):
        leaves = {0: nn.Parameter(torch.zeros(40, 128))}
        total = compressed_sum(mesh, "int2")

        def step(factor=1.0, is_applied=True):
            values = torch.randn(40, 128, generator=torch.Generator().manual_seed(mesh.rank))
            values[7, 7] *= factor if mesh.rank == 1 else 1
            with total.collecting(leaves, is_last=True):
                leaves[0].backward(values)
            total.finish(1)
            return take_gradients(total, leaves, is_applied)[0]

        step()
        expected = step(is_applied=False)
        assert not step(factor, is_applied)[7, 7].abs() < 1e6
        after = step()
        return after.isfinite().all() if is_applied else torch.equal(after, expected)

    assert all(Network(size).run(script))


@pytest.mark.parametrize("size", [2, 3])
def test_a_gradient_that_is_zeroed_without_a_step_leaves_no_rounding_error(size):
    def script(mesh):
        leaves = {0: nn.Parameter(torch.zeros(40, 128))}
        total = compressed_sum(mesh, "int2")
        found = []
        for _ in range(2):
            with total.collecting(leaves, is_last=True):
                leaves[0].backward(torch.randn(40, 128, generator=torch.Generator().manual_seed(mesh.rank)))
            total.finish(1)
            found.append(leaves[0].grad.clone())
            leaves[0].grad.zero_()
        return torch.equal(*found)

    assert all(Network(size).run(script))


@pytest.mark.parametrize("size", [2, 3])
def test_a_sparse_gradient_stays_exact(size):
    def script(mesh):
        table = nn.Embedding(50, 256, sparse=True)
        total = compressed_sum(mesh, "int2")
        with total.collecting({0: table.weight}, is_last=True):
            if mesh.rank:
                table(torch.tensor([mesh.rank])).backward(torch.arange(256.0)[None])
        total.finish(1)
        return table.weight.grad.coalesce()

    for gradient in Network(size).run(script):
        assert gradient.indices().tolist() == [list(range(1, size))]
        assert torch.equal(gradient.values(), torch.arange(256.0).expand(size - 1, 256))


@pytest.mark.parametrize("size", [2, 3])
@pytest.mark.parametrize("codec", ["int8", "int2", "sign"])
def test_the_rounding_error_of_a_clipped_spike_does_not_reach_the_next_step(size, codec):
    def values(rank, step):
        return torch.randn(48, 128, generator=torch.Generator().manual_seed(10 * rank + step))

    def script(mesh):
        leaves = {0: nn.Parameter(torch.zeros(48, 128))}
        total = compressed_sum(mesh, codec)
        for step, factor in enumerate([1, 1e4 if mesh.rank == 1 else 1, 1]):
            with total.collecting(leaves, is_last=True):
                leaves[0].backward(factor * values(mesh.rank, step))
            total.finish(1)
            [gradient] = take_gradients(total, leaves)
        return gradient

    first, *others = Network(size).run(script)
    assert all(torch.equal(first, other) for other in others)
    assert relative_error(first, sum(values(rank, 2) for rank in range(size))) < 2 * ERRORS[codec]
