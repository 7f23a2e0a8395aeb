"""Lightning on machines whose sums are late."""

import json
from pathlib import Path

import lightning
import pytest
import torch
from torch.utils.data import DataLoader

import paceline
from paceline.costs.late_sums import Lateness
from paceline.integrations.lightning import PacelineStrategy
from paceline.machines.choice.sum_compression import SumCompression
from tests.integrations import scripts
from tests.support.slow_link import dictate_lateness

LEARNING_STEPS = 8


class StopsLearning(scripts.LanguageModel):
    """Its learning rate drops to 0 after `LEARNING_STEPS`. It keeps the loss of each validation."""

    def __init__(self):
        super().__init__()
        self.losses = []

    def configure_optimizers(self):
        optimizer = torch.optim.Adam(self.parameters(), lr=0.02)
        scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: float(step < LEARNING_STEPS))
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    def on_validation_end(self):
        self.losses.append(self.trainer.callback_metrics["eval_loss"].item())


def train_late(worker):
    dictate_lateness(setattr, Lateness("int8", 4))
    SumCompression._is_link_slow = lambda *_: True
    model = StopsLearning()
    trainer = lightning.Trainer(
        strategy=PacelineStrategy(worker),
        accelerator="cpu",
        max_epochs=1,
        accumulate_grad_batches=2,
        val_check_interval=2 * LEARNING_STEPS,
        logger=False,
        enable_checkpointing=False,
    )
    batch = scripts.rows(3)
    trainer.fit(model, DataLoader(batch * 4 * LEARNING_STEPS, len(batch)), DataLoader(batch, len(batch)))
    if trainer.is_global_zero:
        Path(worker.args["out"]).write_text(json.dumps(model.losses))


def test_a_validation_scores_the_updates_of_all_steps_before_it(tmp_path, capfd):
    settings = {"machines": 2, "turns": [1, 1], "preset": "auto", "threads": 1, "runs": tmp_path, "progress": False}
    paceline.launch(f"{__file__}:train_late", args={"out": str(tmp_path / "losses.json")}, **settings)
    assert "each machine steps its own optimizer" in capfd.readouterr().err

    untrained, after_learning, much_later = json.loads((tmp_path / "losses.json").read_text())
    assert after_learning < untrained - 0.3
    assert after_learning == pytest.approx(much_later, abs=0.01)
