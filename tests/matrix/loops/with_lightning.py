"""The script as a LightningModule."""

import lightning

from paceline.integrations.lightning import PacelineStrategy
from tests.matrix import idioms  # noqa: F401
from tests.matrix.loops import OneProcess
from tests.matrix.script import EPOCHS, Script


class Module(lightning.LightningModule):
    def __init__(self, run):
        super().__init__()
        self.run, self.model = run, run.model

    def configure_optimizers(self):
        self.run.loader = range(self.trainer.estimated_stepping_batches // EPOCHS)  # Schedules read only its length.
        if (scheduler := self.run.ask("scheduler")) is None:
            return self.run.optimizer
        return [self.run.optimizer], [{"scheduler": scheduler, "interval": "step"}]

    def on_train_start(self):
        self.run.optimizers = self.trainer.optimizers
        self.run.call("start")

    def on_train_epoch_start(self):
        self.run.epoch = self.current_epoch
        self.run.call("before_epoch")

    def on_train_batch_start(self, batch, batch_idx):
        self.run.begin_step()

    def training_step(self, batch, batch_idx):
        return self.run.loss(batch)

    def on_before_optimizer_step(self, optimizer):
        self.run.call("after_backward")

    def on_train_batch_end(self, outputs, batch, batch_idx):
        self.run.end_step()
        self.trainer.should_stop |= self.run.is_done

    def on_train_epoch_end(self):
        self.run.call("after_epoch")
        self.trainer.should_stop |= self.run.is_done


def train(worker):
    run = Script(worker)
    if isinstance(worker, OneProcess):
        worker.prepare(run.model)
    trainer = lightning.Trainer(
        strategy="auto" if isinstance(worker, OneProcess) else PacelineStrategy(worker),
        accelerator=run.device.type,
        devices=1 if isinstance(worker, OneProcess) else "auto",
        max_epochs=EPOCHS,
        barebones=True,
    )
    trainer.fit(Module(run), run.loader)
    run.finish()
