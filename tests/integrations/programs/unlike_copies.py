"""Programs whose copies differ between machines. Usage: unlike_copies.py KIND.

A clock or a setting differs on the machine whose copy starts second. The program saves its weights in `weights.pt`.
"""

import os
import sys

import torch
from torch import nn
from torch.nn import functional
from torch.utils.data import DataLoader

X = torch.randn(96, 4, generator=torch.Generator().manual_seed(0)).double()
ROWS = [{"x": x, "labels": x.argmax()} for x in X]


def is_first():
    """The first copy's folder has a file that the others lack, as if git ignored it."""
    return os.path.exists("first.txt")


def is_late(step):
    """Stands for a time limit, which the other machines reach two steps earlier or later."""
    return step >= 5 + (0 if is_first() else int(sys.argv[2]))


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.linear = nn.Linear(4, 4).double()

    def forward(self, x, labels=None):
        logits = self.linear(x)
        return {"logits": logits} if labels is None else {"loss": functional.cross_entropy(logits, labels)}


def with_trainer():
    from transformers import PretrainedConfig, Trainer, TrainerCallback, TrainingArguments

    class Limit(TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            control.should_training_stop = is_late(state.global_step)
            control.should_log = is_late(state.global_step + 2)

    smoothing = 0.3 if kind == "trainer-smoothing" and is_first() else 0.0
    settings = {"per_device_train_batch_size": 4, "gradient_accumulation_steps": 2, "learning_rate": 0.1}
    args = TrainingArguments("out", save_strategy="no", report_to="none", label_smoothing_factor=smoothing, **settings)
    model = Net()
    model.config = PretrainedConfig()  # Label smoothing reads it.
    Trainer(model, args, train_dataset=ROWS, callbacks=[Limit()]).train()
    return model


def with_lightning():
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = Net()

        def training_step(self, batch):
            return self.net(**batch)["loss"]

        def on_train_batch_end(self, outputs, batch, index):
            self.trainer.should_stop = is_late(index)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=0.1)

    model = Module()
    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    lightning.Trainer(max_epochs=2, accumulate_grad_batches=2, **quiet).fit(model, DataLoader(ROWS, 4))
    return model


def with_accelerate():
    from accelerate import Accelerator

    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=2)
    model = Net()
    model, optimizer, loader = accelerator.prepare(
        model, torch.optim.SGD(model.parameters(), lr=0.1), DataLoader(ROWS, 4)
    )
    smoothing = 0.3 if kind == "accelerate-smoothing" and is_first() else 0.0
    for index, batch in enumerate(loader):
        optimizer.param_groups[0]["lr"] = 0.05 if is_late(index + 2) else 0.1
        with accelerator.accumulate(model):
            logits = model(batch["x"])["logits"]
            accelerator.backward(functional.cross_entropy(logits, batch["labels"], label_smoothing=smoothing))
            optimizer.step()
            optimizer.zero_grad()
        if kind == "accelerate-break" and is_late(index):
            break
    return accelerator.unwrap_model(model)


if __name__ == "__main__":
    kind = sys.argv[1]
    torch.manual_seed(0)
    trained = globals()[f"with_{kind.partition('-')[0]}"]()
    torch.save(trained.state_dict(), "weights.pt")
