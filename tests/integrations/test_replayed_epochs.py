"""The replayed epochs of an accelerate loop leave its patience, its best model and its trackers as they were."""

from pathlib import Path

import pytest
import torch
from accelerate.tracking import GeneralTracker
from accelerate.utils import ProjectConfiguration
from torch.utils.data import DataLoader

import paceline
from paceline.errors import TrainError
from paceline.integrations.huggingface import Accelerator

LOSSES = (9, 10, 8, 11, 7, 12, 13, 1)
"""The validation loss after each epoch. Two misses in a row end training after epoch 6."""


class Writer:
    def __init__(self, path):
        self.path = path

    def add_text(self, text):
        with self.path.open("a") as file:
            print(text, file=file)


class Tracker(GeneralTracker):
    name, requires_logging_directory, tracker = "text", False, None

    def log(self, values, step=None):
        self.tracker.add_text(values)


def train(worker):
    folder = Path(worker.args["folder"])
    tracker = Tracker()
    tracker.tracker = Writer(folder / "log.txt")
    project = ProjectConfiguration(str(folder), automatic_checkpoint_naming=True, total_limit=2)
    accelerator = Accelerator(worker, log_with=tracker, project_config=project)
    accelerator.init_trackers("test")
    writer = accelerator.get_tracker("text", unwrap=True)
    model = torch.nn.Linear(1, 1, bias=False)
    torch.nn.init.zeros_(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.25)  # The weight counts the epochs.
    model, optimizer, loader = accelerator.prepare(model, optimizer, DataLoader(torch.ones(4, 1)))
    accelerator.log({"initial": model.weight.item()})
    best, best_epoch, waited = 100, 0, 0
    for epoch in range(len(LOSSES)):
        for x in loader:
            accelerator.backward(-model(x).mean())
            optimizer.step()
            optimizer.zero_grad()
        assert epoch != worker.args["fails_in"]
        loss = LOSSES[int(model.weight.item() - 0.01)]
        accelerator.log({"loss": loss})
        writer.add_text(f"a sample of epoch {epoch}")
        accelerator.save_state()
        waited += 1
        if loss < best:
            best, best_epoch, waited = loss, epoch, 0
            torch.save(model.state_dict(), folder / f"best-{epoch}-{loss}.pt")
            (folder / "best.txt").write_text(f"{epoch} {loss}")
        if waited == 2 or epoch - best_epoch == 2:
            break


def test_a_loop_with_early_stopping_is_resumed_twice(tmp_path):
    (folder := tmp_path / "out").mkdir()
    settings = {"workers": 1, "save_every": 1, "runs": str(tmp_path), "name": "r"}
    for epoch in (4, 5):  # The checkpoint is better than all earlier epochs, and then worse.
        with pytest.raises(TrainError, match="AssertionError"):
            paceline.launch(train, args={"folder": str(folder), "fails_in": epoch}, **settings)
        settings = {"resume": tmp_path / "r"}
    run = paceline.launch(train, args={"folder": str(folder), "fails_in": -1}, **settings)
    assert run.weights()["weight"].item() == 7
    saved = {path.name: torch.load(path)["weight"].item() for path in folder.glob("*.pt")}
    assert saved == {"best-0-9.pt": 1, "best-2-8.pt": 3, "best-4-7.pt": 5}
    assert (folder / "best.txt").read_text() == "4 7"
    assert {path.name for path in folder.glob("checkpoints/*")} == {"checkpoint_5", "checkpoint_6"}
    epochs = "".join(f"{{'loss': {LOSSES[epoch]}}}\na sample of epoch {epoch}\n" for epoch in range(7))
    assert (folder / "log.txt").read_text() == "{'initial': 0.0}\n" + epochs
