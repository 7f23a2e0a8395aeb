"""A Trainer, an accelerate and a Lightning program that kill themselves. The arguments are the library and a folder.

A program dies at each `moment` for which `FOLDER/kills/` has a file, and removes that file. Each has state that a
restart could lose: a schedule, a loop index, early stopping, a best model, and checkpoints from which it continues.
"""

import os
import signal
import subprocess
import sys
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

EPOCHS = 6
STEPS_PER_EPOCH = 6
BATCH = 4
ACCUMULATION = 2
ROWS = STEPS_PER_EPOCH * ACCUMULATION * BATCH

MOMENTS = [
    *(f"{place}-{step}" for step in range(EPOCHS * STEPS_PER_EPOCH) for place in ("before", "after")),
    *(f"{place}-{epoch}" for epoch in range(EPOCHS) for place in ("evaluated", "saved")),
]


def moment(place, number):
    marker = Path(sys.argv[2], "kills", f"{place}-{number}")
    # paceline keeps files from a program's repeated first lines, so another process removes this one, for one machine.
    if marker.exists() and subprocess.run(["rm", marker], capture_output=True, check=False).returncode == 0:
        die()


def die(*_):
    os.kill(os.getpid(), signal.SIGKILL)


def examples(rows, slope):
    x = torch.randn(rows, 4)
    return x, slope * x.sum(1, keepdim=True)


class Network(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 1))

    def forward(self, x, labels):
        return {"loss": nn.functional.mse_loss(self.layers(x), labels)}


def with_trainer(out):
    import transformers
    from safetensors.torch import load_file
    from transformers.trainer_utils import get_last_checkpoint

    class Moments(transformers.TrainerCallback):
        def on_step_begin(self, args, state, control, **_):
            moment("before", state.global_step)

        def on_step_end(self, args, state, control, **_):
            moment("after", state.global_step - 1)

        def on_evaluate(self, args, state, control, **_):
            moment("evaluated", round(state.epoch) - 1)

        def on_save(self, args, state, control, **_):
            moment("saved", round(state.epoch) - 1)

    def rows(*args):
        return [{"x": x, "labels": y} for x, y in zip(*examples(*args), strict=True)]

    arguments = transformers.TrainingArguments(
        str(out),
        per_device_train_batch_size=BATCH,
        gradient_accumulation_steps=ACCUMULATION,
        num_train_epochs=EPOCHS,
        learning_rate=0.01,
        adam_epsilon=1e-3,
        warmup_steps=4,
        eval_strategy="epoch",
        save_strategy="epoch",
        save_total_limit=2,
        load_best_model_at_end=True,
        use_cpu=True,
        disable_tqdm=True,
        report_to="none",
    )
    callbacks = [Moments(), transformers.EarlyStoppingCallback(EPOCHS)]
    model = Network()
    trainer = transformers.Trainer(
        model, arguments, train_dataset=rows(ROWS, 1.0), eval_dataset=rows(8, 0.4), callbacks=callbacks
    )
    trainer.train(resume_from_checkpoint=get_last_checkpoint(out) if out.exists() else None)
    last = load_file(Path(get_last_checkpoint(out), "model.safetensors"))
    return {"best": model.state_dict(), "last": last}


class Progress:
    """What the accelerate program needs to continue from its own checkpoint."""

    def __init__(self):
        self.epoch = 0
        self.best_loss = float("inf")

    def state_dict(self):
        return dict(vars(self))

    def load_state_dict(self, state):
        vars(self).update(state)


def with_accelerate(out):
    from accelerate import Accelerator
    from tqdm import tqdm

    accelerator = Accelerator(cpu=True)
    model = Network()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.02, momentum=0.9)
    schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.97)
    loader = DataLoader(TensorDataset(*examples(ROWS, 1.0)), BATCH, shuffle=True)
    held_out = examples(8, 0.4)
    model, optimizer, loader, schedule = accelerator.prepare(model, optimizer, loader, schedule)
    progress = Progress()
    accelerator.register_for_checkpointing(progress)
    if (out / "latest").exists():
        accelerator.load_state(out / (out / "latest").read_text())
    for epoch in range(progress.epoch, EPOCHS):
        for index, (x, y) in enumerate(tqdm(loader, disable=True), start=1):
            step = epoch * STEPS_PER_EPOCH + (index - 1) // ACCUMULATION
            moment("before", step)
            accelerator.backward(model(x, y)["loss"] * (1 - index / 20))
            if index % ACCUMULATION == 0:
                optimizer.step()
                schedule.step()
                optimizer.zero_grad()
                moment("after", step)
        with torch.no_grad():
            loss = model(*held_out)["loss"].item()
        accelerator.print(f"epoch {epoch}: held-out loss {loss:.3f}")
        moment("evaluated", epoch)
        if loss < progress.best_loss:
            progress.best_loss = loss
            out.mkdir(exist_ok=True)
            accelerator.save(accelerator.get_state_dict(model), out / "best.pt")
        progress.epoch = epoch + 1
        if epoch % 2:
            accelerator.save_state(out / f"epoch-{epoch}")
            if accelerator.is_main_process:
                (out / "latest").write_text(f"epoch-{epoch}")
        moment("saved", epoch)
    accelerator.wait_for_everyone()
    return {"best": torch.load(out / "best.pt"), "last": accelerator.get_state_dict(model)}


def with_lightning(out):
    import lightning as pl
    from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint

    held_out = DataLoader(TensorDataset(*examples(8, 0.4)), BATCH)

    class Module(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.network = Network()

        def train_dataloader(self):
            return DataLoader(TensorDataset(*examples(ROWS, 1 + self.current_epoch / 10)), BATCH, shuffle=True)

        def on_train_batch_start(self, batch, index):
            moment("before", self.global_step)

        def training_step(self, batch, index):
            return self.network(*batch)["loss"] * (1 - index / 20)

        def on_train_batch_end(self, outputs, batch, index):
            if index % ACCUMULATION:
                moment("after", self.global_step - 1)

        def validation_step(self, batch):
            self.log("held_out", self.network(*batch)["loss"])

        def on_validation_end(self):
            moment("evaluated", self.current_epoch)

        def on_train_epoch_end(self):
            moment("saved", self.current_epoch)

        def configure_optimizers(self):
            optimizer = torch.optim.SGD(self.parameters(), lr=0.02, momentum=0.9)
            return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.8)]

    saver = ModelCheckpoint(out, monitor="held_out", save_last=True)
    trainer = pl.Trainer(
        accelerator="cpu",
        max_epochs=EPOCHS,
        accumulate_grad_batches=ACCUMULATION,
        reload_dataloaders_every_n_epochs=2,
        callbacks=[saver, EarlyStopping("held_out", patience=EPOCHS)],
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    module = Module()
    trainer.fit(module, val_dataloaders=held_out, ckpt_path=out / "last.ckpt" if (out / "last.ckpt").exists() else None)
    trainer.strategy.barrier()
    return {"best": torch.load(saver.best_model_path)["state_dict"], "last": module.state_dict()}


if __name__ == "__main__":
    os.execve = die  # A machine that restarts with the run is then forked anew, which saves importing the libraries.
    torch.manual_seed(3)
    program = {"Trainer": with_trainer, "accelerate": with_accelerate, "Lightning": with_lightning}[sys.argv[1]]
    result = program(Path(sys.argv[2], "out"))
    torch.save(result, Path(sys.argv[2], f"result-{os.getpid()}.pt"))
