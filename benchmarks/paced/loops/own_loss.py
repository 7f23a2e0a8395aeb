"""A Trainer that overrides `compute_loss`. As TRL's trainers do, it collects a metric there and adds it to the log."""

import statistics
from typing import Any

from torch import nn
from transformers import Trainer

from benchmarks.paced.loops.trainer import main
from benchmarks.paced.workload import Batch

Z_LOSS_WEIGHT = 1e-4


class ZLossTrainer(Trainer):
    """Adds a penalty on large logits to the model's loss."""

    def __init__(self, *arguments: Any, **keywords: Any) -> None:
        super().__init__(*arguments, **keywords)
        # The loss ignores `num_items_in_batch`, so Trainer must divide it by the number of passes.
        self.model_accepts_loss_kwargs = False
        self.model_losses: list[float] = []

    def compute_loss(
        self, model: nn.Module, inputs: Batch, return_outputs: bool = False, num_items_in_batch: Any = None
    ) -> Any:
        outputs = model(**inputs)
        z_loss = outputs["logits"].logsumexp(-1).square().mean()
        loss = outputs["loss"] + Z_LOSS_WEIGHT * z_loss
        if model.training:
            self.model_losses.append(outputs["loss"].item())
        return (loss, outputs) if return_outputs else loss

    def log(self, logs: dict[str, float], start_time: float | None = None) -> None:
        if self.model_losses:
            logs["model_loss"] = statistics.fmean(self.model_losses)
            self.model_losses.clear()
        super().log(logs, start_time)


if __name__ == "__main__":
    main(ZLossTrainer)
