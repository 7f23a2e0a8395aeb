"""Lightning's manual optimization with a plain `loss.backward()`, and a sampler that a library's loop updates."""

import time
from pathlib import Path

import lightning
import pytest
import torch
from torch.utils.data import DataLoader, WeightedRandomSampler

import paceline
from paceline.errors import TrainError
from paceline.integrations.lightning import PacelineStrategy

QUIET = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False, "enable_model_summary": False}


class Manual(lightning.LightningModule):
    def __init__(self, window=1):
        super().__init__()
        self.automatic_optimization, self.window = False, window
        self.centre = torch.nn.Parameter(torch.zeros(()))

    def training_step(self, x, index):
        (self.centre - x).square().mean().backward()
        if (index + 1) % self.window == 0:
            self.optimizers().step()
            self.optimizers().zero_grad()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)


def fit(model, loader, worker=None, epochs=2):
    strategy = PacelineStrategy(worker) if worker else "auto"
    lightning.Trainer(strategy=strategy, max_epochs=epochs, accelerator="cpu", **QUIET).fit(model, loader)
    return model.centre.item()


def train_all(worker):
    """The last global batch is divided into 2 and 3 examples, or leaves one worker with a filler."""
    found = [fit(Manual(), DataLoader(torch.arange(float(count)), 4), worker) for count in (13, 9)]
    print("plain steps are done", flush=True)
    fit(Manual(window=2), DataLoader(torch.arange(13.0), 4), worker)
    torch.save(found, Path(worker.args["folder"]) / "found.pt")


def test_single_batches_are_weighted_and_unequal_accumulation_warns(tmp_path):
    run = paceline.launch(train_all, workers=2, threads=1, runs=str(tmp_path), args={"folder": str(tmp_path)})
    expected = [fit(Manual(), DataLoader(torch.arange(float(count)), 8)) for count in (13, 9)]
    assert torch.load(tmp_path / "found.pt") == pytest.approx(expected)
    plain, accumulating = (run.folder / "log" / "worker-0.log").read_text().split("plain steps are done")
    assert "paceline: " not in plain.replace("paceline: gradients are summed", "")
    assert "Call self.manual_backward(loss)" in accumulating


class Reweighting(Manual):
    def __init__(self, worker, sampler):
        super().__init__()
        self.fails = lambda: worker.version == worker.args["fails_at"] and _await_checkpoint(worker.args["runs"])
        self.reweight = lambda: setattr(sampler, "weights", (torch.arange(16.0) - self.centre.item()).abs().double())

    def training_step(self, x, index):
        assert not self.fails(), "interrupted"
        super().training_step(x, index)

    def on_train_epoch_end(self):
        self.reweight()


def _await_checkpoint(runs):
    deadline_s = time.monotonic() + 60
    while not any(Path(runs).glob("*/cuts/*/manifest.json")) and time.monotonic() < deadline_s:
        time.sleep(0.01)
    return True


def reweight(worker):
    sampler = WeightedRandomSampler(torch.ones(16), 16)
    fit(Reweighting(worker, sampler), DataLoader(torch.arange(16.0), 2, sampler=sampler), worker, epochs=3)


def test_a_sampler_whose_weights_were_updated_resumes(tmp_path):
    job, runs = {"workers": 2, "threads": 1}, tmp_path / "runs"
    whole = paceline.launch(reweight, runs=str(tmp_path / "whole"), args={"fails_at": -1}, **job)
    with pytest.raises(TrainError, match="interrupted"):
        paceline.launch(reweight, runs=str(runs), args={"fails_at": 9, "runs": str(runs)}, save_every=5, **job)
    resumed = paceline.launch(reweight, resume=next(runs.iterdir()), args={"fails_at": -1, "runs": str(runs)})
    assert resumed.weights()["centre"] == whole.weights()["centre"]
