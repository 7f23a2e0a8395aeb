"""In a library's loop, a worker may evaluate by itself, or on data of its own."""

from pathlib import Path
from typing import Any

import lightning
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader
from transformers import Trainer, TrainingArguments

import paceline
from paceline.integrations.huggingface import Accelerator, distributed
from paceline.integrations.lightning import PacelineStrategy

ROWS = torch.arange(12.0).view(-1, 1)


class Echo(nn.Module):
    """Predicts its input, so that a prediction tells which rows were evaluated."""

    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Linear(1, 1)

    def forward(self, rows: torch.Tensor, labels: Any = None) -> dict[str, torch.Tensor]:
        return {"loss": self.layer(rows).mean(), "logits": rows}


def own_rows(worker: Any) -> torch.Tensor:
    return ROWS[: 6 + 4 * worker.rank]


def with_accelerate(worker: Any) -> None:
    accelerator, model = Accelerator(worker, cpu=True, timeout_s=120), Echo()
    augmented = DataLoader(ROWS + worker.seed, 2)
    model, optimizer, loader = accelerator.prepare(model, torch.optim.SGD(model.parameters()), augmented)
    held_out, own = accelerator.prepare(DataLoader(ROWS, 2), DataLoader(own_rows(worker), 2))
    for rows in loader:
        accelerator.backward(model(rows)["loss"])
        optimizer.step()
        optimizer.zero_grad()
        if accelerator.is_main_process:  # The other worker is in its next step.
            assert torch.equal(torch.cat(list(held_out)), ROWS)
    if accelerator.is_main_process:
        assert torch.equal(torch.cat([accelerator.gather_for_metrics(rows) for rows in held_out]), ROWS)
    accelerator.wait_for_everyone()
    assert torch.equal(torch.cat([accelerator.gather_for_metrics(rows) for rows in own]), own_rows(worker))


def with_trainer(worker: Any) -> None:
    def examples(rows: torch.Tensor) -> list[dict[str, torch.Tensor]]:
        return [{"rows": row, "labels": row} for row in rows]

    sizes = {"per_device_train_batch_size": 2, "per_device_eval_batch_size": 2, "max_steps": 2}
    args = TrainingArguments("output", **sizes, save_strategy="no", use_cpu=True, disable_tqdm=True, ddp_timeout=120)
    trainer = distributed(Trainer, worker)(Echo(), args, train_dataset=examples(ROWS + worker.seed))
    trainer.train()
    if trainer.is_world_process_zero():
        assert trainer.predict(examples(ROWS)).predictions.tolist() == ROWS.tolist()
        assert trainer.evaluate(examples(ROWS))["eval_loss"] == pytest.approx(trainer.model(ROWS)["loss"].item(), 1e-4)
    trainer.accelerator.wait_for_everyone()
    assert trainer.predict(examples(own_rows(worker))).predictions.tolist() == own_rows(worker).tolist()
    assert trainer.predict(examples(ROWS)).predictions.tolist() == ROWS.tolist()


class Module(lightning.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.model = Echo()

    def training_step(self, rows: torch.Tensor, _: int) -> torch.Tensor:
        return self.model(rows)["loss"]

    def validation_step(self, rows: torch.Tensor, _: int) -> None:
        self.log("mean", rows.mean())

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters())


def with_lightning(worker: Any) -> None:
    quiet = dict.fromkeys(("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"), False)
    trainer = lightning.Trainer(strategy=PacelineStrategy(worker), accelerator="cpu", max_epochs=1, **quiet)
    trainer.fit(Module(), DataLoader(ROWS + worker.seed, 2), DataLoader(own_rows(worker), 2))
    assert trainer.callback_metrics["mean"].item() == pytest.approx(own_rows(worker).mean().item())


@pytest.mark.parametrize("train", [with_accelerate, with_trainer, with_lightning])
def test_workers_may_evaluate_alone_or_on_their_own_data(
    train: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    run = paceline.launch(train, workers=2, threads=1, progress=False)
    assert run.metrics["updates"] == (2 if train is with_trainer else 3)
