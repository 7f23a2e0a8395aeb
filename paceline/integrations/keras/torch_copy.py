"""A PyTorch copy of a Keras model's weights, which paceline trains in the model's place."""

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import keras
import numpy as np
import torch
from torch import Tensor, nn

from paceline.errors import ModelError
from paceline.model.serialization import weights_file
from paceline.store.run import Run


def read(variable: Any) -> Tensor:
    """Return a copy of a Keras variable or an array."""
    array = keras.ops.convert_to_numpy(variable)
    return torch.from_numpy(np.array(array, {"bfloat16": "float32", "uint32": "int64"}.get(array.dtype.name)))


def write(variable: Any, value: Tensor) -> None:
    """Assign a copy, because a backend may keep the array's memory."""
    variable.assign(np.array(value.detach().numpy(), "float32" if variable.dtype == "bfloat16" else variable.dtype))


def named_weights(model: Any) -> dict[str, Any]:
    """Name the weights by position. Keras's own paths depend on how many layers the process has built."""
    if not model.built or not model.weights:
        raise ModelError("the Keras model is not built", "start it with keras.Input, or call it on a batch first")
    return {f"weight_{index}": each for index, each in enumerate(model.weights)}


def _frozen_ids(layer: Any) -> Iterator[int]:
    if isinstance(layer, keras.Model):
        for inner in layer.layers:
            yield from _frozen_ids(inner)
    elif not layer.trainable:
        yield from (id(each) for each in layer.weights if "float" in each.dtype)


class TorchCopy(nn.Module):
    """Holds trainable weights as parameters, frozen layers as frozen parameters, and other weights as buffers."""

    hides_learning_rate = True
    """The copy's optimizer only applies what the Keras optimizer has computed, so its rate means nothing."""

    def __init__(self, model: Any) -> None:
        super().__init__()
        self.variables = named_weights(model)
        self.loaded: dict[str, Tensor] = {}
        """The values that the Keras model last received."""
        trained = set(map(id, model.trainable_weights))
        frozen = set(_frozen_ids(model))
        self._changing = [name for name, each in self.variables.items() if id(each) not in frozen - trained]
        for name, variable in self.variables.items():
            if id(variable) in trained or id(variable) in frozen:
                self.register_parameter(name, nn.Parameter(read(variable), id(variable) in trained))
            else:
                self.register_buffer(name, read(variable))

    def to_keras(self) -> None:
        """Load the copy into the Keras model. Only the first call includes frozen layers."""
        for name in self._changing if self.loaded else self.variables:
            self.loaded[name] = getattr(self, name).detach().clone()
            write(self.variables[name], self.loaded[name])

    def take_step(self, lr: float) -> None:
        """Set the gradients with which SGD at `lr` repeats the Keras model's step, and copy the buffers."""
        for name in self._changing:
            tensor = getattr(self, name)
            value = read(self.variables[name])
            if tensor.requires_grad:
                tensor.grad = value.sub_(self.loaded[name]).div_(-lr)
            elif not torch.equal(value, self.loaded[name]):
                tensor.copy_(value)

    @torch.no_grad()
    def take_edits(self) -> None:
        """Copy the weights that the script or another callback has assigned."""
        for name, variable in self.variables.items():
            if not torch.equal(value := read(variable), self.loaded[name]):
                self.loaded[name] = value
                getattr(self, name).copy_(value)


def load_weights(model: Any, source: Any) -> None:
    """Load a run's final weights into a Keras model on any backend.

    Args:
        model: A built model with the trained architecture. Its frozen layers may be absent from `source`.
        source: A finished run or federation, its folder, or a safetensors file that paceline wrote.

    Raises:
        ModelError: The model is not built, or its weights differ in number or shape.
    """
    if not isinstance(source, str | os.PathLike):
        saved = source.weights()
    else:
        saved = Run(source).weights() if Path(source).is_dir() else weights_file.load_weights(Path(source))
    variables = named_weights(model)
    frozen = set(_frozen_ids(model))
    wanted = {name: tuple(each.shape) for name, each in variables.items() if name in saved or id(each) not in frozen}
    found = {name: tuple(each.shape) for name, each in saved.items()}
    for name in wanted | found:
        if wanted.get(name) != found.get(name):
            what = f"weight {name} is {wanted.get(name, 'absent')} in the model and {found.get(name, 'absent')} on disk"
            raise ModelError(what, "build the model as in training; with local_layers, load the site's own file")
    for name, value in saved.items():
        write(variables[name], value)
