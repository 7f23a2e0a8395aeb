"""Train a model with and without tensor parallelism, inside one rank."""

import copy

import torch
from torch.distributed.tensor.experimental import implicit_replication

from paceline.config.parallel import Parallel
from paceline.split.tensor import apply_tensor_parallel


def split(model, mesh, table=None):
    return apply_tensor_parallel(model, mesh, Parallel(tensor=mesh.size, tensor_plan=table or {}))


def compare_training(mesh, whole, loss_of, table=None, steps=3, **adamw):
    """Return the largest difference of a weight from one process, and the names of the split parameters."""
    model = copy.deepcopy(whole.double())
    splits = split(model, mesh, table)
    for trained in (whole, model):
        # A large epsilon keeps Adam sensitive to the scale of a gradient.
        optimizer = torch.optim.AdamW(trained.parameters(), lr=1e-2, eps=1e-2, **adamw)
        torch.manual_seed(1)
        for _ in range(steps):
            optimizer.zero_grad()
            loss_of(trained).backward()
            with implicit_replication():
                optimizer.step()
    differences = []
    for (name, expected), actual in zip(whole.named_parameters(), model.parameters(), strict=True):
        assert actual.shape == expected.shape
        if name in splits:
            expected = expected.index_select(splits[name].dim, splits[name].indices(mesh.rank))
            actual = actual.to_local()
        differences.append((actual - expected).abs().max())
    return torch.stack(differences).max().item(), set(splits)
