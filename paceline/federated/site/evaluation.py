"""Collect the metrics of one call of the train function, and verify that an evaluation measures the global model."""

from collections.abc import Collection
from typing import Any

import numpy as np
from torch import Tensor, nn

from paceline.federated import messages as m
from paceline.federated.array_metrics import ArrayReports
from paceline.federated.model_tensors import ModelTensors
from paceline.train.base_worker import to_number
from paceline.utils.log import notice
from paceline.utils.torch_private import version_of

MAX_ALWAYS_COMPARED = 10**6
SUFFIX = "_after_local_training"
NEW_LAYERS = "_with_new_local_layers"
TRAINED = (
    "the script has changed {} during an evaluation, so its later metrics, listed with the suffix "
    f"{SUFFIX}, are not the global model's. Unless you mean that, skip the training while worker.evaluating"
)
TRAINING_MODE = (
    "the script has changed the buffer {} during an evaluation, so it has run the model in training mode. "
    "Compute metrics inside worker.evaluate()"
)
NO_ARRAYS = "arrays and predictions are sent only while worker.evaluating"


class Reports:
    """The metrics that a script has declared. Their names get `suffix` if they are not those of the global model."""

    def __init__(self, is_evaluation: bool) -> None:
        self.metrics: m.Metrics = {}
        self.arrays = ArrayReports()
        self._is_evaluation = is_evaluation
        self._loaded: list[tuple[str, Tensor, Tensor]] = []
        self._stamp: int | None = None
        self.suffix = ""
        self._names = set[str]()
        self._is_large = False

    def watch(self, tensors: ModelTensors, loaded: m.Tensors) -> None:
        """Remember the values that `prepare` has loaded. An embedding with `max_norm` changes when it is read."""
        if self._is_evaluation:
            renormed = {id(each.weight) for each in tensors.model.modules() if _renorms(each)}
            live = tensors.shared | tensors.local
            self._loaded = [
                (name, live[name], value) for name, value in loaded.items() if id(live[name]) not in renormed
            ]
            self._is_large = sum(value.numel() for value in loaded.values()) > MAX_ALWAYS_COMPARED

    def add(self, weight: float, values: dict[str, Any]) -> None:
        """See `FederatedWorker.report`."""
        self._compare(values.keys())
        for name, value in values.items():
            if isinstance(value, list | tuple) or (isinstance(value, Tensor | np.ndarray) and _size(value) > 1):
                if self._takes_arrays():
                    self.arrays.add_mean(name + self.suffix, value, weight)
                continue
            mean, total = self.metrics.get(name + self.suffix, (0.0, 0.0))
            share = weight / (total + weight)
            self.metrics[name + self.suffix] = mean + (to_number(name, value) - mean) * share, total + weight

    def add_predictions(self, scores: Any, labels: Any, prefix: str) -> None:
        """See `FederatedWorker.report_predictions`."""
        self._compare([prefix])
        if self._takes_arrays():
            self.arrays.add_predictions(scores, labels, (prefix + self.suffix).lstrip("_"))

    def with_given_names(self) -> m.Metrics:
        """Return the metrics, and each one after local training under the script's name too, if that is free."""
        return {name.removesuffix(self.suffix): value for name, value in self.metrics.items()} | self.metrics

    def _takes_arrays(self) -> bool:
        if not self._is_evaluation:
            notice(NO_ARRAYS)
        return self._is_evaluation

    def _compare(self, names: Collection[str]) -> None:
        """Compare a small model at every report, and a large one for each new name and each counted write."""
        if self.suffix or not self._loaded:
            return
        stamp = sum(version_of(live) for _, live, _ in self._loaded if not live.is_inference())
        if self._is_large and stamp == self._stamp and self._names.issuperset(names):
            return
        self._stamp = stamp
        self._names.update(names)
        changed = [(name, live) for name, live, value in self._loaded if not _has_values(live, value)]
        if name := next((name for name, live in changed if isinstance(live, nn.Parameter)), ""):
            self.suffix = SUFFIX
            notice(TRAINED.format(name))
        elif changed:
            notice(TRAINING_MODE.format(changed[0][0]))


def _has_values(live: Tensor, value: Tensor) -> bool:
    """A cast to another type, such as half precision, does not count as a change."""
    now = live.detach().cpu()
    before = value.to(live.dtype)
    return now.equal(before) or (now.shape == before.shape and bool(((now == before) | (before != before)).all()))


def _renorms(module: nn.Module) -> bool:
    return isinstance(module, nn.Embedding | nn.EmbeddingBag) and module.max_norm is not None


def _size(array: Tensor | np.ndarray) -> int:
    return array.numel() if isinstance(array, Tensor) else array.size
