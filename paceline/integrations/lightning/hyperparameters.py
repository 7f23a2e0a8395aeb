"""Keep the layers that `save_hyperparameters` has recorded in the checkpoints of a split model."""

import copy
from collections.abc import Mapping, MutableMapping
from typing import Any

import torch
from torch import Tensor, nn

from paceline.model import trees
from paceline.utils.log import ignoring_errors, notice
from paceline.utils.torch_private import DisableTorchFunctionSubclass


class LayerHyperparameters:
    """A split layer cannot be pickled, so this copies such values without their weights. Create it before the split.

    Without `keeps_layers`, checkpoints leave them out, and therefore load with `weights_only=True`.
    """

    def __init__(self, module: nn.Module, hyperparameters: Any, keeps_layers: bool) -> None:
        layers = set(map(id, module.modules()))
        given = hyperparameters.items() if isinstance(hyperparameters, dict) else ()
        found = {name: value for name, value in given if not layers.isdisjoint(map(id, trees.walk(value)))}
        self._names = list(found)
        self._placeholders: dict[str, Tensor] = {}
        """By its key in the state dict, the empty tensor that stands for each parameter and buffer."""
        self._outlines: dict[str, Any] = {}
        if found and keeps_layers:
            with ignoring_errors("copying the hyperparameters"):  # `completed` warns of that.
                self._outlines = self._copy_without_weights(module, found)

    def _copy_without_weights(self, module: nn.Module, values: dict[str, Any]) -> dict[str, Any]:
        replacements: dict[int, Any] = {}
        for key, tensor in module.state_dict(keep_vars=True).items():
            if isinstance(tensor, Tensor):
                self._placeholders[key] = replacements.setdefault(id(tensor), _like(tensor, torch.empty(0)))
        return copy.deepcopy(values, replacements)

    def completed(self, hyperparameters: Mapping[str, Any], state: Mapping[str, Tensor]) -> dict[str, Any]:
        """Return a checkpoint's hyperparameters with ordinary layers, which share the tensors of its `state`."""
        others = {name: value for name, value in hyperparameters.items() if name not in self._names}
        if not self._outlines or not self._placeholders.keys() <= state.keys():
            names = ", ".join(self._names)
            notice(f"the checkpoint lacks the split layers {names}, so pass them to load_from_checkpoint() yourself")
            return others
        weights = {id(empty): _like(empty, state[key]) for key, empty in self._placeholders.items()}
        return others | copy.deepcopy(self._outlines, weights)

    def remove_from(self, hyperparameters: MutableMapping[str, Any]) -> None:
        for name in self._names:
            hyperparameters.pop(name, None)

    def __bool__(self) -> bool:
        return bool(self._names)


def _like(tensor: Tensor, values: Tensor) -> Tensor:
    """Return the values as a parameter if `tensor` is one."""
    with DisableTorchFunctionSubclass():
        plain = values.as_subclass(Tensor)
    return nn.Parameter(plain, tensor.requires_grad) if isinstance(tensor, nn.Parameter) else plain
