"""A run reports rows of the dataset as its examples, whatever its batches are weighted by."""

from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

import paceline
from paceline.run.launcher.threads import launch_threads
from paceline.store.events.summary import summarise

ROWS, TOKENS = 14, 50


def plain_loop(worker: Any) -> None:
    model, data = nn.Embedding(4, 4), DataLoader(torch.ones(ROWS, TOKENS, dtype=torch.int64), 2)
    model, optimizer, loader = worker.prepare(model, torch.optim.SGD(model.parameters()), data)
    for tokens in loader:
        with worker.accumulate():
            worker.weight(tokens.numel())
            model(tokens).mean().backward()
            optimizer.step()
            optimizer.zero_grad()


def library_loop(worker: Any) -> None:
    model, loop = nn.Embedding(4, 4), worker.library_loop()
    model, optimizer = worker.prepare(model, torch.optim.SGD(model.parameters()))
    for micro_batches in (2, 2), (2, 1):
        for rows in micro_batches:
            loop.record_batch(rows * TOKENS, rows, 4)
            model(torch.full((rows, TOKENS), worker.rank)).mean().backward()
        optimizer.step()
        optimizer.zero_grad()


@pytest.mark.parametrize(
    ("train", "settings"),
    [
        (plain_loop, {"accumulate": 3}),
        (plain_loop, {"via": "allreduce"}),
        (plain_loop, {"via": "gossip"}),
        (plain_loop, {"every": 3}),
        (library_loop, {}),
    ],
)
def test_examples_are_rows_and_not_tokens(tmp_path: Path, train: Any, settings: dict[str, Any]) -> None:
    run = launch_threads(train, workers=2, runs=tmp_path, **settings)
    assert run.metrics["examples"] == ROWS
    assert sum(worker.examples for worker in summarise(run.folder).workers) == ROWS


def test_a_library_counts_the_rows_of_all_fsdp_ranks(tmp_path: Path) -> None:
    run = paceline.launch(library_loop, workers=1, parallel="fsdp=2", runs=tmp_path, progress=False)
    assert run.metrics["examples"] == ROWS
