"""Blocks that balancing moves keep their weights and optimizer state in a real run."""

import pytest
import torch
from torch.utils.data import DataLoader

from paceline.split.pipeline import stage_assignment
from tests.split.pipeline.models import Net, square, vectors
from tests.split.worker.scripts import assert_weights, launch


def fit(model, optimizer, batches):
    for batch in batches:
        square(model, batch).backward()
        optimizer.step()
        optimizer.zero_grad()


def warmed_up():
    model = Net(layers=6)
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    fit(model, optimizer, vectors())
    return model, optimizer


def train(worker):
    loader, elapsed = DataLoader(vectors((24,))[0], 8 // worker.job.workers), []
    model, optimizer, loader = worker.prepare(*warmed_up(), loader)
    slow_rank = 1 - worker.rank
    stage_assignment.read_clock = lambda device: sum(elapsed)
    for block in model.blocks:
        block.register_forward_hook(lambda *_: elapsed.append(2 if worker.process_rank == slow_rank else 1))
    fit(model, optimizer, loader)
    held = sum(block.linear.weight.to_local().numel() > 0 for block in model.blocks)
    assert held == (2 if worker.process_rank == slow_rank else 4)


@pytest.mark.parametrize("workers", [1, 2])
def test_a_balanced_run_matches_one_process(tmp_path, workers):
    run = launch(train, tmp_path, "pipeline=2,micro_batches=2", workers=workers)
    model, optimizer = warmed_up()
    fit(model, optimizer, vectors((24,))[0].split(8))
    assert_weights(run.weights(), model)
