"""Round trips and warnings in loops that decide for themselves when to step."""

from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
from torch.utils.data import DataLoader

import paceline
from paceline.integrations.huggingface import Accelerator
from paceline.run.launcher.threads import launch_threads
from paceline.train.lockstep import BatchInfo, Lockstep
from paceline.utils.log import notice


@pytest.mark.parametrize(
    ("windows", "round_trips", "warns"), [([1] * 6, 3, False), ([1, 2, 1, 1, 2], 7, False), ([1, 1, 1, 2, 2], 6, True)]
)
def test_round_trips(windows: list[int], round_trips: int, warns: bool, tmp_path: Path, capsys: Any) -> None:
    def train(worker: Any) -> None:
        lockstep, model = Lockstep(worker), torch.nn.Linear(1, 1)
        (optimizer,) = lockstep.prepare([model], [torch.optim.SGD(model.parameters(), lr=0.1)])
        with mock.patch.object(lockstep, "gather", wraps=lockstep.gather) as gather:
            for window in windows:
                for _ in range(window):
                    lockstep.begin_batch(BatchInfo(1 + worker.rank))
                    loss = model(torch.randn(1 + worker.rank, 1)).mean()
                    (loss * lockstep.weigh(loss, None)[0]).backward()
                optimizer.step()
                optimizer.zero_grad()
        assert gather.call_count == round_trips

    notice.cache_clear()
    launch_threads(train, workers=2, runs=str(tmp_path))
    assert ("began to accumulate gradients after 3 steps" in capsys.readouterr().err) == warns


def scheduled(worker: Any) -> None:
    kind, model = worker.args["kind"], torch.nn.Linear(1, 1)
    library = worker if kind == "plain" else Accelerator(worker, cpu=True)
    optimizer, loader = torch.optim.SGD(model.parameters(), lr=0.1), DataLoader(torch.arange(42.0)[:, None], 2)
    scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, worker.args["steps"])
    if kind == "loader last":
        model, optimizer, scheduler = library.prepare(model, optimizer, scheduler)
        loader = library.prepare(loader)
    else:
        model, optimizer, loader, scheduler = library.prepare(model, optimizer, loader, scheduler)
    backward = torch.Tensor.backward if kind == "plain" else library.backward
    for index, batch in enumerate(loader):
        backward(model(batch).mean() / 2)
        if index % 2 == 0:
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()


@pytest.mark.parametrize(
    ("kind", "steps", "warns"),
    [("together", 33, True), ("loader last", 30, True), ("plain", 31, True), ("together", 18, False)],
)
def test_schedule_of_the_unprepared_loader(kind: str, steps: int, warns: bool, tmp_path: Path) -> None:
    """Three epochs of 21 batches are 30, 31 or 33 steps, depending on the rounding. Each worker makes 18."""
    run = paceline.launch(scheduled, workers=2, runs=str(tmp_path), args={"kind": kind, "steps": steps})
    assert (f"was made for {steps} steps" in (run.folder / "log" / "worker-0.log").read_text()) == warns


def count_examples(worker: Any) -> None:
    accelerator, model, seen = Accelerator(worker, cpu=True), torch.nn.Linear(1, 1), 0
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    model, optimizer, loader = accelerator.prepare(model, optimizer, DataLoader(torch.ones(9, 1), 4))
    for batch in loader:
        accelerator.backward(model(batch).mean())
        optimizer.step()
        seen += 0 if worker.is_filler else len(batch)
    assert (worker.all_gather("examples", seen), worker.is_filler) == ({0: 5, 1: 4}, False)


def test_a_script_can_leave_fillers_out_of_its_own_sums(tmp_path: Path) -> None:
    assert paceline.launch(count_examples, workers=2, runs=str(tmp_path)).metrics["updates"] == 2
