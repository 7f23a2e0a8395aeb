"""The library scripts whose checkpoints `tests/compat/` stores. They must stay as a release's users wrote them.

Each trains for three epochs on shuffled data, with dropout, a schedule, and two micro-batches in a step.
"""

import lightning
import torch
from torch import nn
from torch.utils.data import DataLoader
from transformers import Trainer, TrainerCallback, TrainingArguments

from paceline.integrations.huggingface import Accelerator, distributed
from paceline.integrations.lightning import PacelineStrategy
from tests.compat.record_features import ROWS, build, interrupt, loss_of


class Regression(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = build(nn.Dropout(0.1))

    def forward(self, rows):
        return {"loss": loss_of(self.layers, rows)}


class Interrupt(TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        interrupt(state.global_step)


def with_trainer(worker):
    args = TrainingArguments(
        "output",
        per_device_train_batch_size=2,
        gradient_accumulation_steps=2,
        num_train_epochs=3,
        learning_rate=0.01,
        logging_steps=3,
        save_strategy="no",
        use_cpu=True,
        disable_tqdm=True,
    )
    data = [{"rows": row} for row in ROWS]
    distributed(Trainer, worker)(Regression(), args, train_dataset=data, callbacks=[Interrupt()]).train()


def with_accelerate(worker):
    accelerator, model = Accelerator(worker, cpu=True, gradient_accumulation_steps=2), Regression()
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.95)
    loader = DataLoader(ROWS, 2, shuffle=True)
    model, optimizer, loader, scheduler = accelerator.prepare(model, optimizer, loader, scheduler)
    for _ in range(3):
        for rows in loader:
            with accelerator.accumulate(model):
                accelerator.backward(model(rows)["loss"])
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
            interrupt(worker.version)


class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.model = Regression()

    def training_step(self, rows, index):
        interrupt(self.global_step)
        return self.model(rows)["loss"]

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), lr=0.01)
        return [optimizer], [{"scheduler": torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9), "interval": "step"}]


def with_lightning(worker):
    trainer = lightning.Trainer(
        strategy=PacelineStrategy(worker),
        accelerator="cpu",
        max_epochs=3,
        accumulate_grad_batches=2,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
    )
    trainer.fit(Module(), DataLoader(ROWS, 2, shuffle=True))
