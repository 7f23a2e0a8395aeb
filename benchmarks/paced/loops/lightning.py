"""A LightningModule with a branch and a logged metric in `training_step`, and a hook after each batch."""

import statistics
from typing import Any

import lightning
import torch
from lightning.pytorch.callbacks import TQDMProgressBar
from lightning.pytorch.loggers import CSVLogger
from lightning.pytorch.strategies import DDPStrategy
from torch import Tensor
from torchmetrics.classification import MulticlassAccuracy

from benchmarks.paced.model import VOCABULARY
from benchmarks.paced.workload import MAX_GRADIENT_NORM, Batch, StepReport, Workload

LOG_ROWS_EVERY = 10


class FineTuning(lightning.LightningModule):
    """Trains the workload's model. Lightning does not tell the gradient norm that it clips, so the report has none."""

    def __init__(self, workload: Workload, report: StepReport) -> None:
        super().__init__()
        self.workload = workload
        self.report = report
        self.model = workload.model
        self.accuracy = MulticlassAccuracy(VOCABULARY, average="micro")
        self.losses: list[float] = []

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return self.workload.optimizer()

    def on_train_start(self) -> None:
        self.workload.register_ddp_hook(self.trainer.strategy.model)
        self.report.begin()

    def training_step(self, batch: Batch, batch_idx: int) -> Tensor:
        outputs = self.model(**batch)
        self.accuracy(outputs["logits"][:, 0], batch["labels"][:, 0])
        self.log("train_loss", outputs["loss"], prog_bar=True)
        self.log("train_accuracy", self.accuracy, prog_bar=True)
        if batch_idx % LOG_ROWS_EVERY == 0:
            self.log("rows", float(len(batch["labels"])))
        return outputs["loss"]

    def on_train_batch_end(self, outputs: dict[str, Tensor], batch: Batch, batch_idx: int) -> None:
        # Lightning has divided this loss by the number of passes.
        self.losses.append(outputs["loss"].item() * self.workload.passes)
        if (batch_idx + 1) % self.workload.passes == 0:
            self.report.losses.append(statistics.fmean(self.losses[-self.workload.passes :]))
            self.report.end_step()

    def validation_step(self, batch: Batch, batch_idx: int) -> None:
        self.log("eval_loss", self.model(**batch)["loss"], batch_size=len(batch["labels"]), sync_dist=True)


def main() -> None:
    workload = Workload()
    distribution: dict[str, Any] = {}
    if workload.mode == "ddp":
        strategy = DDPStrategy(bucket_cap_mb=workload.bucket_mb, forward_sync_buffers=False)
        distribution = {"strategy": strategy, "num_nodes": workload.hosts}
    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=1,
        max_steps=workload.steps,
        accumulate_grad_batches=workload.passes,
        gradient_clip_val=MAX_GRADIENT_NORM,
        logger=CSVLogger("out"),
        log_every_n_steps=1,
        callbacks=[TQDMProgressBar()],
        enable_checkpointing=False,
        enable_model_summary=False,
        **distribution,
    )
    report = StepReport()
    module = FineTuning(workload, report)
    trainer.fit(module, workload.train_loader())
    trainer.validate(module, workload.eval_loader())
    report.write()


if __name__ == "__main__":
    main()
