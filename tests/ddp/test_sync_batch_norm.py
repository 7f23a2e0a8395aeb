"""PyTorch's `SyncBatchNorm` function on the backend. Its four kernels exist only for GPUs, so formulas stand in."""

import torch
from torch import nn
from torch.nn.modules._functions import SyncBatchNorm

from tests.ddp.ranks import World, on_each

EPS = 1e-5


def batch_norm_stats(x, eps):
    return x.mean(0), (x.var(0, correction=0) + eps).rsqrt()


def batch_norm_gather_stats_with_counts(x, means, invstds, running_mean, running_var, momentum, eps, counts):
    shares = (counts / counts.sum())[:, None]
    mean = (shares * means).sum(0)
    variance = (shares * (invstds**-2 - eps + (means - mean) ** 2)).sum(0)
    return mean, (variance + eps).rsqrt()


def batch_norm_elemt(x, weight, bias, mean, invstd, eps):
    return (x - mean) * invstd * weight + bias


def batch_norm_backward_reduce(dy, x, mean, invstd, *_):
    centred = (dy * (x - mean)).sum(0)
    return dy.sum(0), centred, centred * invstd, dy.sum(0)


def batch_norm_backward_elemt(dy, x, mean, invstd, weight, sum_dy, sum_dy_centred, counts):
    rows = counts.sum()
    return (dy - sum_dy / rows - (x - mean) * invstd**2 * sum_dy_centred / rows) * invstd * weight


def test_ranks_with_unequal_batches_normalize_as_one_process(monkeypatch):
    for name, formula in globals().items():
        if name.startswith("batch_norm_"):
            monkeypatch.setattr(torch, name, formula)
    rows, targets = torch.randn(2, 9, 4, dtype=torch.float64)
    weight, bias = torch.randn(2, 4, dtype=torch.float64)

    def normalize(group):
        own, own_targets = (each.split([2, 3, 4])[group.rank()].clone() for each in (rows, targets))
        output = SyncBatchNorm.apply(own.requires_grad_(), weight, bias, None, None, EPS, 0.1, group, 3)
        (output * own_targets).sum().backward()
        return torch.stack([output.detach(), own.grad], dim=1)

    found = torch.cat(on_each(normalize, World(3).groups))
    output = nn.functional.batch_norm(rows.requires_grad_(), None, None, weight, bias, training=True, eps=EPS)
    (output * targets).sum().backward()
    torch.testing.assert_close(found, torch.stack([output.detach(), rows.grad], dim=1))
