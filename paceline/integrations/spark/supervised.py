"""The training loop and the predictions of `TorchEstimator`, which run on executors."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn
from torch.nn import functional

from paceline.errors import DataError, ModelError


def logits(output: torch.Tensor) -> torch.Tensor:
    """Return one logit for each class. A single output is the log-odds of class 1."""
    output = output.reshape(len(output), -1)
    return functional.pad(output, (1, 0)) if output.shape[1] == 1 else output


def cross_entropy(output: torch.Tensor, label: torch.Tensor) -> torch.Tensor:
    scores = logits(output)
    classes = label.long()
    if (wrong := (classes != label) | (classes < 0) | (classes >= scores.shape[1])).any():
        fix = f'use labels from 0 to {scores.shape[1] - 1}, a model with more outputs, or loss="mse"'
        raise DataError(f"label {label[wrong][0].item()} is not a class of the model", fix)
    return functional.cross_entropy(scores, classes, reduction="none")


def mse(output: torch.Tensor, label: torch.Tensor) -> torch.Tensor:
    if output.numel() != len(label):
        raise ModelError(f"the model's output has shape {tuple(output.shape)}", 'loss="mse" needs one value a row')
    return (output.reshape(-1) - label.to(output.dtype)).square()


LOSSES = {"cross_entropy": cross_entropy, "mse": mse}


def dtype_of(model: nn.Module) -> torch.dtype:
    return next((each.dtype for each in model.parameters() if each.is_floating_point()), torch.float32)


@dataclass(frozen=True)
class Training:
    """A train function for rows of features, a label and optionally a weight."""

    model: Callable[[], nn.Module]
    optimizer: Callable[[Any], Any]
    loss: str
    epochs: int
    batch_size: int
    l2: float

    def __call__(self, worker: Any, partition: Any) -> None:
        if self.l2 and worker.job.parallel.ranks > 1:
            what = f"regParam = {self.l2} needs all weights in one process, but the model is split"
            raise ModelError(what, 'set optimizerArgs={"weight_decay": ...} instead')
        model = self.model().to(worker.device)
        loader = partition.loader(self.batch_size, shuffle=True, dtype=dtype_of(model))
        model, optimizer, loader = worker.prepare(model, self.optimizer(model.parameters()), loader, shard=False)
        for _ in worker.epochs(self.epochs):
            for batch in loader:
                with worker.accumulate():
                    loss = self._loss(worker, model, *(each.to(worker.device) for each in batch))
                    optimizer.step()
                    optimizer.zero_grad()
                worker.log(loss=loss)

    def _loss(self, worker: Any, model: nn.Module, features: Any, label: Any, weight: Any = None) -> torch.Tensor:
        """Compute a batch's gradient, and return its loss."""
        if weight is None:
            weight = torch.ones_like(label, dtype=torch.float32)
        elif (wrong := ~weight.isfinite() | (weight < 0)).any():
            raise DataError(f"a row has weight {weight[wrong][0].item()}", "use finite weights, 0 or more")

        def loss_of(batch: Any) -> torch.Tensor:
            x, y, w = batch
            loss = (LOSSES[self.loss](model(x), y) * w).sum() / (w.sum() or 1)
            if self.l2:
                loss = loss + self.l2 / 2 * sum(each.square().sum() for each in model.parameters() if each.ndim > 1)
            return loss

        return worker.backward(loss_of, (features, label, weight), weight=lambda batch: batch[2].sum())


def predict(output: torch.Tensor, loss: str) -> dict[str, torch.Tensor]:
    """Return the output columns, by the name of their parameter."""
    output = output.double().reshape(len(output), -1)
    if loss == "mse":
        return {"predictionCol": output[:, 0]}
    scores = logits(output)
    return {
        "rawPredictionCol": torch.cat([-output, output], 1) if output.shape[1] == 1 else output,  # as in MLlib
        "probabilityCol": scores.softmax(1),
        "predictionCol": scores.argmax(1).double().masked_fill(scores.isnan().any(1), torch.nan),
    }
