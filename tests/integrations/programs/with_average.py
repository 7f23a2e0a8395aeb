"""Trains with a running average of the weights: `with_average.py LIBRARY OUT`. `averaging` is an installed module."""

import os
import sys
import time
from pathlib import Path

import torch
from averaging import Average
from torch import nn
from torch.utils.data import DataLoader

EPOCHS = 6
torch.manual_seed(0)
ROWS = [{"x": row} for row in torch.randn(16, 64)]


class Network(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(*(nn.Linear(64, 64) for _ in range(4)))

    def forward(self, x):
        return {"loss": (self.layers(x) - 1).square().mean()}


def pause(epoch):
    if epoch >= 2 and "PAUSE" in os.environ:
        Path("midway").touch()
        time.sleep(1)


def with_accelerate(model):
    from accelerate import Accelerator

    accelerator, average = Accelerator(), Average(model)
    accelerator.register_load_state_pre_hook(lambda _, folder: average.load_state_dict(torch.load(f"{folder}/ema")))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    model, optimizer, loader = accelerator.prepare(model, optimizer, DataLoader(ROWS, batch_size=4))
    means = []
    for epoch in range(EPOCHS):
        total = count = 0
        for batch in loader:
            loss = model(**batch)["loss"]
            accelerator.backward(loss)
            optimizer.step()
            optimizer.zero_grad()
            average.add(model)
            total += loss.detach()
            count += 1
            pause(epoch)
        means.append(total.item() / count)
    return [*average.values, torch.tensor(means)]


def with_trainer(model):
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Averaging(TrainerCallback):
        def __init__(self):
            self.average = Average(model)

        def on_step_end(self, args, state, control, **_):
            self.average.add(model)
            pause(state.epoch)

    settings = {"optim": "sgd", "learning_rate": 0.1, "per_device_train_batch_size": 4, "save_strategy": "no"}
    args = TrainingArguments("out", num_train_epochs=EPOCHS, report_to=[], **settings)
    trainer = Trainer(model, args, train_dataset=ROWS, callbacks=[Averaging])
    trainer.train()
    return trainer.pop_callback(Averaging).average.values


def with_lightning(model):
    import lightning
    from lightning.pytorch.callbacks import WeightAveraging

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = model

        def training_step(self, batch):
            return self.model(**batch)["loss"]

        def on_train_batch_end(self, *_):
            pause(self.current_epoch)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=0.1)

    trainer = lightning.Trainer(
        max_epochs=EPOCHS, callbacks=WeightAveraging(), logger=False, enable_checkpointing=False
    )
    trainer.fit(Module(), DataLoader(ROWS, batch_size=4))
    return [each.detach().clone() for each in model.parameters()]


if __name__ == "__main__":
    torch.save(globals()[f"with_{sys.argv[1]}"](Network()), sys.argv[2])
