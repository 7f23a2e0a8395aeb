"""`Worker.backward`: compute a batch's gradient in micro-batches, which bounds the memory for activations."""

import math
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from paceline.errors import DataError, ScriptError
from paceline.model import trees
from paceline.model.passes import micro_batches
from paceline.utils.log import notice

WEIGHT_FIX = "pass a function, such as worker.backward(loss_fn, batch, weight=lambda batch: (batch[1] != -100).sum())"


class BatchLoss:
    """The arguments of `Worker.backward`. `count` is its `weight` if that is a function, and otherwise None."""

    def __init__(self, loss_fn: Callable[[Any], Tensor], batch: Any, weight: Any, scaler: Any) -> None:
        if not callable(loss_fn):
            what = f"worker.backward() got a {type(loss_fn).__name__} in place of a function"
            raise ScriptError(what, "pass a function from a batch to its loss, or call loss.backward()")
        self.loss_fn = loss_fn
        self.batch = batch
        self.rows = micro_batches.count_rows(batch)
        self.count: Callable[[Any], Any] | None = weight if callable(weight) else None
        self.total = None if weight is None else float(weight(batch) if callable(weight) else weight)
        self.scale: Callable[[Tensor], Tensor] = (lambda loss: loss) if scaler is None else scaler.scale

    def check_divisible(self, has_stated_weight: bool) -> None:
        """Raise DataError if the micro-batches' weights cannot be derived from the script's."""
        if self.count is not None or self.total == self.rows:
            return
        if self.total is not None or has_stated_weight:
            raise DataError("the weight of a whole batch does not tell how its micro-batches share it", WEIGHT_FIX)
        if trees.has_padding(self.batch):
            notice(f"targets are padded with -100, but micro-batches are weighted by their examples: {WEIGHT_FIX}")

    def accumulate(self, parts: int) -> Tensor:
        """Make exactly `parts` forward and backward passes, as fsdp ranks must, and return the batch's mean loss."""
        if parts == 1:
            return self._backward(self.batch, 1.0)
        batch = trees.detach(self.batch)  # a graph that has produced the batch can be traversed only once
        batched = micro_batches.batched_leaves(batch)
        ranges = micro_batches.divide(self.rows, parts)
        weights = [self._weigh(micro_batches.take_rows(batch, batched, rows)) for rows in ranges]
        heaviest = ranges[weights.index(max(weights))]  # stands in for a mean over no tokens, which is NaN
        losses = [
            self._backward(
                micro_batches.take_rows(batch, batched, rows if own else heaviest), own / (sum(weights) or 1)
            )
            for rows, own in zip(ranges, weights, strict=True)
        ]
        micro_batches.continue_backward(self.batch, batch)
        return torch.stack(losses).sum(0)

    def _weigh(self, micro_batch: Any) -> float:
        weight = float((self.count or micro_batches.count_rows)(micro_batch))
        if not 0 <= weight < math.inf:
            raise DataError(f"the weight of a micro-batch is {weight}", "return a finite count, 0 or more")
        return weight

    def _backward(self, micro_batch: Any, share: float) -> Tensor:
        loss: Any = self.loss_fn(micro_batch)
        if not isinstance(loss, Tensor) or loss.numel() != 1:
            found = f"tensor of shape {tuple(loss.shape)}" if isinstance(loss, Tensor) else type(loss).__name__
            raise ScriptError(f"loss_fn returned a {found}", "return the mean loss, as a tensor with one element")
        torch.autograd.backward(self.scale(loss * share))
        return loss.detach() * share
