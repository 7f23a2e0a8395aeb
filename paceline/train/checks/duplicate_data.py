"""Hash the first model inputs to detect workers that train on identical data."""

import contextlib
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from paceline.model import trees
from paceline.protocol.dispatch.duplicate_data import STEPS_COMPARED
from paceline.train.data.epoch_order import digest
from paceline.train.patches import forward_hooks


class InputFingerprint:
    """Hashes the inputs of each step's forward passes. Comparing gradients is not enough: dropout makes them differ.

    Compiled models warn about global hooks, and are not observed. `on_inputs` receives each pass's arguments.
    """

    def __init__(
        self, models: Sequence[nn.Module], on_inputs: Callable[[Any], None], global_hooks: bool = True
    ) -> None:
        modules = [module for model in models for module in model.modules()]
        self._models = set(map(id, models))
        self._modules = set(map(id, modules))
        self._on_inputs = on_inputs
        self._steps = 0
        self.first_rows = 0
        """The rows that the model was called with in the first step."""
        self._of_model = self._of_layer = self._previous_of_layer = ""
        self._hooks = contextlib.ExitStack()
        if not any(type(module).__name__ == "OptimizedModule" for module in modules):
            self._hooks = forward_hooks.observe(models, self._before_forward, self._after_forward, global_hooks)

    def take(self) -> str:
        """Return the hash of the step that ends now, or "" if nothing was observed.

        If the script bypasses the model's `__call__`, as `model.loss(batch)` does, the first layer's input counts. That
        input must change between steps: a constant, such as position indices, says nothing about the data.
        """
        found = self._of_model or (self._of_layer if self._of_layer != self._previous_of_layer else "")
        self._previous_of_layer = self._of_layer
        self._of_model = ""
        self._of_layer = ""
        self._steps += 1
        if self._steps >= STEPS_COMPARED:
            self.close()
        return found

    def close(self) -> None:
        self._hooks.close()

    def _before_forward(self, module: nn.Module, args: tuple[Any, ...]) -> None:
        if id(module) not in self._modules or not torch.is_grad_enabled():
            return
        if id(module) in self._models:
            self._of_model = _extended(self._of_model, args[0] if args and isinstance(args[0], Tensor) else args)
        elif not self._of_layer and not self._of_model:
            self._of_layer = _extended("", [x for x in trees.dense_tensors(args) if not x.requires_grad])

    def _after_forward(self, module: nn.Module, args: tuple[Any, ...], kwargs: Any, _output: Any = None) -> None:
        """Global pre-hooks do not receive keyword arguments. Another thread's call may omit them during `close`."""
        if id(module) in self._models and torch.is_grad_enabled():
            self._on_inputs((args, kwargs))
            self.first_rows += 0 if self._steps else trees.count_examples((args, kwargs))
            self._of_model = _extended(self._of_model, kwargs)


def _extended(fingerprint: str, inputs: Any) -> str:
    for tensor in trees.dense_tensors(inputs):
        with contextlib.suppress(RuntimeError):  # tensors inside torch.vmap have no readable values
            values = tensor.detach().cpu()
            fingerprint = digest([fingerprint, values, str(values.sum(dtype=torch.complex128).item())])
    return fingerprint
