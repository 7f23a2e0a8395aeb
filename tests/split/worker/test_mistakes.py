"""A script whose ranks disagree ends with an error that names the cause."""

from pathlib import Path

import pytest
import torch
from torch.utils.data import DataLoader

import paceline
from paceline.errors import DataError, ModelError, ScriptError, TrainError
from tests.split.worker import scripts


def train(worker: paceline.Worker) -> None:
    mistake = worker.args["mistake"]
    generator = torch.Generator().manual_seed(worker.seed if mistake == "order" else 0)
    loader = DataLoader(scripts.dataset(), 4, shuffle=True, generator=generator)
    model, optimizer, _, loader = worker.prepare(*scripts.build(), loader)
    for x, y in loader:
        loss = scripts.loss_of(model, (x.roll(worker.process_rank if mistake == "inputs" else 0), y))
        loss.backward()
        if mistake == "late weight":
            worker.weight(3)
        if worker.process_rank == 1:
            if mistake == "break":
                break
            if mistake == "forward":
                model(x)
            if mistake == "raise":
                raise ValueError("only here")
        optimizer.step()
        optimizer.zero_grad()


@pytest.mark.parametrize(
    ("mistake", "parallel", "error", "text"),
    [
        ("late weight", "fsdp=2", DataError, r"weight\(\) came after backward"),
        ("order", "fsdp=2", DataError, "data or order differs"),
        ("break", "fsdp=2", ScriptError, "optimizer.step.*the end of the script"),
        ("forward", "tensor=2", ScriptError, "rank 0 is at 'optimizer.step.*rank 1"),
        ("inputs", "pipeline=2", DataError, "different inputs"),
        ("raise", "fsdp=2", TrainError, "only here"),
    ],
)
def test_the_error_names_the_mistake(tmp_path: Path, mistake: str, parallel: str, error: type, text: str) -> None:
    with pytest.raises(error, match=text):
        scripts.launch(train, tmp_path, parallel, args={"mistake": mistake})


def train_another_phase(worker: paceline.Worker) -> None:
    model, *_ = worker.prepare(*scripts.build())
    with pytest.raises(ModelError, match="cannot change to another model"):
        worker.prepare(*scripts.build())
    worker.prepare(model, torch.optim.SGD(list(model.parameters())[worker.process_rank :]))


def test_a_later_phase_needs_the_same_model_and_groups_on_all_ranks(tmp_path: Path) -> None:
    with pytest.raises(ModelError, match="in different param groups"):
        paceline.launch(train_another_phase, workers=1, pipeline=2, runs=str(tmp_path))
