"""The script as a subclass of Hugging Face's Trainer, with the hooks in a callback."""

import torch
from transformers import Trainer, TrainerCallback, TrainingArguments

from paceline.integrations.huggingface import distributed
from tests.matrix import idioms  # noqa: F401
from tests.matrix.loops import OneProcess
from tests.matrix.script import EPOCHS, Script


class Hooks(TrainerCallback):
    def __init__(self, run):
        self.run = run

    def on_train_begin(self, args, state, control, optimizer, **_):
        self.run.optimizers = [optimizer]
        self.run.call("start")

    def on_epoch_begin(self, args, state, control, **_):
        self.run.epoch = int(state.epoch)
        self.run.call("before_epoch")

    def on_step_begin(self, args, state, control, **_):
        self.run.begin_step()

    def on_pre_optimizer_step(self, args, state, control, **_):
        self.run.call("after_backward")

    def on_step_end(self, args, state, control, **_):
        self.run.end_step()
        control.should_training_stop |= self.run.is_done

    def on_epoch_end(self, args, state, control, **_):
        self.run.call("after_epoch")
        control.should_training_stop |= self.run.is_done


def train(worker):
    run = Script(worker, accumulates_batches=True)

    class ScriptTrainer(Trainer):
        def get_train_dataloader(self):
            return self.accelerator.prepare(run.loader)

        def create_scheduler(self, num_training_steps, optimizer=None):
            run.loader = range(num_training_steps // EPOCHS)  # Schedules read only its length.
            self.lr_scheduler = run.ask("scheduler") or torch.optim.lr_scheduler.ExponentialLR(run.optimizer, 1.0)
            return self.lr_scheduler

        def compute_loss(self, model, inputs, **_):
            return run.loss(inputs)

    arguments = TrainingArguments(
        str(run.folder / "out"),
        num_train_epochs=EPOCHS,
        per_device_train_batch_size=run.batch_size,
        gradient_accumulation_steps=run.passes,
        max_grad_norm=0,
        save_strategy="no",
        use_cpu=run.device.type == "cpu",
        disable_tqdm=True,
    )
    if isinstance(worker, OneProcess):
        arguments._n_gpu = min(1, arguments.n_gpu)  # It would divide each batch among all GPUs.
        worker.prepare(run.model)
    cls = ScriptTrainer if isinstance(worker, OneProcess) else distributed(ScriptTrainer, worker)
    cls(run.model, arguments, train_dataset=run.data, optimizers=(run.optimizer, None), callbacks=[Hooks(run)]).train()
    run.finish()
