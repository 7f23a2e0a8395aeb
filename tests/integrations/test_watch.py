"""What `paceline watch` shows of a library's loop: its own position, its learning rate and its logs."""

from pathlib import Path
from typing import Any

import lightning
import pytest
import torch
from torch.utils.data import DataLoader
from transformers import Trainer, TrainingArguments

import paceline
from paceline.integrations.huggingface import Accelerator, distributed
from paceline.integrations.lightning import PacelineStrategy
from paceline.monitor.watch.monitor import Monitor
from paceline.store.events import event_types as ev
from paceline.store.events.reader import replay

ROWS = [{"x": torch.ones(1), "labels": torch.zeros(1)}] * 32
"""With two workers, batches of 2 and two micro-batches, an epoch has four steps."""


class Model(lightning.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)

    def forward(self, x: torch.Tensor, labels: torch.Tensor) -> dict[str, torch.Tensor]:
        return {"loss": (self.layer(x) - labels).square().mean()}

    def training_step(self, batch: Any, index: int) -> torch.Tensor:
        self.log("steps_before", float(self.global_step))
        self.log("epoch_mean", float(self.current_epoch), on_step=False, on_epoch=True, sync_dist=True)
        return self(**batch)["loss"]

    def validation_step(self, batch: Any, index: int) -> None:
        self.log("val_loss", float(self.global_step))

    def configure_optimizers(self) -> Any:
        return torch.optim.SGD(self.parameters(), 0.125)


def with_trainer(worker: Any) -> None:
    settings = {"per_device_train_batch_size": 2, "gradient_accumulation_steps": 2, "num_train_epochs": 3}
    settings |= {"eval_strategy": "epoch", "logging_steps": 3, "save_steps": 6, "learning_rate": 0.12, "use_cpu": True}
    args = TrainingArguments(worker.args["out"], disable_tqdm=True, **settings)
    given = {"train_dataset": ROWS, "eval_dataset": ROWS[:4]}
    distributed(Trainer, worker)(model=Model(), args=args, **given).train(worker.args.get("checkpoint"))


def with_lightning(worker: Any) -> None:
    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False, "accelerator": "cpu"}
    limits = {"max_epochs": 3, "max_steps": worker.args.get("max_steps", -1), "accumulate_grad_batches": 2}
    trainer = lightning.Trainer(strategy=PacelineStrategy(worker), log_every_n_steps=2, **limits, **quiet)
    trainer.fit(Model(), DataLoader(ROWS, 2), DataLoader(ROWS[:4], 2))


def with_accelerate(worker: Any) -> None:
    accelerator, model = Accelerator(worker, cpu=True), Model()
    model, optimizer, loader = accelerator.prepare(model, model.configure_optimizers(), DataLoader(ROWS, 4))
    for _ in worker.epochs(3):
        for batch in loader:
            accelerator.backward(model(**batch)["loss"])
            optimizer.step()
            optimizer.zero_grad()


def resumed(train: Any, folder: Path, **args: Any) -> Path:
    """Train to the end, and then repeat the steps after the checkpoint."""
    run = paceline.launch(train, runs=folder, save_every=7, args=args, progress=False)
    return paceline.launch(train, resume=run.folder, progress=False).folder


def positions(folder: Path) -> list[tuple[float, int]]:
    return [(e.position.done, e.position.total) for e in replay(folder / "events/worker-1.jsonl", ev.Step)]


def curves(folder: Path) -> dict[str, list[tuple[float, float]]]:
    return {name: points for chart in Monitor(folder).complete().charts for name, points in chart.by_step.items()}


def test_a_trainer_and_both_kinds_of_resume(tmp_path: Path) -> None:
    folder = resumed(with_trainer, tmp_path, out=str(tmp_path / "out"))
    assert positions(folder) == [(step, 12) for step in range(1, 13)]
    found = curves(folder)
    assert [step for step, _ in found["eval_loss"]] == [4, 8, 12]
    assert [step for step, _ in found["grad_norm"]] == [3, 6, 9, 12]
    assert [rate for _, rate in found["learning rate"]] == pytest.approx([0.01 * (12 - i) for i in range(12)])
    args = {"out": str(tmp_path / "later"), "checkpoint": str(tmp_path / "out/checkpoint-6")}
    later = paceline.launch(with_trainer, runs=tmp_path, args=args, progress=False)
    assert positions(later.folder) == [(step, 12) for step in range(7, 13)]


def test_lightning_logs_each_value_once_at_its_step(tmp_path: Path) -> None:
    folder = resumed(with_lightning, tmp_path)
    assert positions(folder) == [(step, 12) for step in range(1, 13)]
    found = curves(folder)
    assert found["val_loss"] == [(4, 4), (8, 8), (12, 12)]
    assert found["epoch_mean"] == [(4, 0), (8, 1), (12, 2)]
    assert found["steps_before"] == [(step, step - 1) for step in range(2, 13, 2)]
    assert found["learning rate"][-1] == (12, 0.125)
    short = paceline.launch(with_lightning, runs=tmp_path, args={"max_steps": 6}, progress=False)
    assert positions(short.folder) == [(step, 6) for step in range(1, 7)]


def test_accelerate_counts_the_batches_of_each_epoch(tmp_path: Path) -> None:
    assert positions(resumed(with_accelerate, tmp_path)) == [(step / 4, 3) for step in range(1, 13)]
