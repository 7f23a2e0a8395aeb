"""Batch norm on parts of a batch, each in a thread, against PyTorch's on all of it."""

import copy
import functools
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from torch import nn

from paceline.model import batch_norm


def run_parts(layer, values, gradient, sizes):
    barrier, board = threading.Barrier(len(sizes), timeout=60), {}

    def gather(rank, _, own):
        board[rank] = own
        barrier.wait()
        found = [board[each] for each in range(len(sizes))]
        barrier.wait()
        return found

    def run(rank):
        own, rows = copy.deepcopy(layer), values.detach().split(sizes)[rank].clone().requires_grad_()
        with batch_norm.replaced(
            [own], functools.partial(batch_norm.whole_batch_norm, functools.partial(gather, rank))
        ):
            output = own(rows)
        output.backward(gradient.split(sizes)[rank])
        return own, output, rows.grad

    with ThreadPoolExecutor(len(sizes)) as pool:
        return zip(*pool.map(run, range(len(sizes))), strict=True)


@pytest.mark.parametrize("sizes", [[1, 5], [2, 0, 4]])
@pytest.mark.parametrize(
    ("layer", "shape"),
    [
        (nn.BatchNorm1d(3), (6, 3)),
        (nn.BatchNorm2d(3, momentum=None), (6, 3, 2, 4)),
        (nn.BatchNorm1d(3, affine=False, track_running_stats=False), (6, 3, 4)),
        (nn.SyncBatchNorm(3), (6, 3)),
    ],
)
def test_parts_equal_the_whole_batch(layer, shape, sizes):
    torch.manual_seed(0)
    layer, gradient = copy.deepcopy(layer).double(), torch.randn(shape).double()
    values = (torch.randn(shape).double() + 3).requires_grad_()
    for each in layer.parameters():
        nn.init.normal_(each)
    layers, outputs, gradients = run_parts(layer, values, gradient, sizes)
    (expected := layer(values)).backward(gradient)
    torch.testing.assert_close(torch.cat(outputs), expected)
    torch.testing.assert_close(torch.cat(gradients), values.grad)
    for name, each in layer.named_parameters():
        torch.testing.assert_close(sum(own.get_parameter(name).grad for own in layers), each.grad)
    for own in layers:
        torch.testing.assert_close(own.state_dict(), layer.state_dict())
        assert "forward" not in vars(own)


@pytest.mark.parametrize("weights", [torch.float32, torch.bfloat16])
def test_half_precision_keeps_its_dtype(weights):
    torch.manual_seed(0)
    layer, (values, gradient) = nn.BatchNorm2d(3).to(weights), torch.randn(2, 6, 3, 4, 4).bfloat16()
    _, outputs, gradients = run_parts(layer, values.requires_grad_(), gradient, [2, 4])
    (expected := layer(values)).backward(gradient)
    torch.testing.assert_close(torch.cat(outputs), expected, atol=0.03, rtol=0.03)
    torch.testing.assert_close(torch.cat(gradients), values.grad, atol=0.03, rtol=0.03)
