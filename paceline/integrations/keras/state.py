"""The state of a Keras worker besides its weights: optimizer variables, dropout seeds and callbacks' counters."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import keras
import numpy as np
from torch import Tensor

from paceline.errors import OptimizerError, ScriptError
from paceline.integrations.keras.torch_copy import TorchCopy, read, write

COUNTERS = ("best", "best_epoch", "wait", "cooldown_counter")
"""The attributes that EarlyStopping, ReduceLROnPlateau and ModelCheckpoint carry between epochs."""

SAME_OPTIMIZER = "compile the model with the optimizers of the first run"


def has_own_step(model: Any) -> bool:
    return type(model).train_step is not keras.Model.train_step


def other_optimizers(model: Any) -> list[Any]:
    """Return the optimizers besides `model.optimizer` that a custom `train_step` may use, as a GAN's does."""
    owners = [model, *(each for each in model.layers if isinstance(each, keras.Model))] if has_own_step(model) else []
    found: dict[int, Any] = {}
    for value in (value for owner in owners for value in vars(owner).values()):
        members = value.values() if isinstance(value, dict) else value if isinstance(value, list | tuple) else [value]
        found |= {id(each): each for each in members if isinstance(each, keras.optimizers.Optimizer)}
    return [each for each in found.values() if each is not model.optimizer]


class FitState:
    """An object for `worker.keep`. Loaded state waits in `pending` until `fit` reaches the saved batch."""

    def __init__(self, model: Any, callbacks: Sequence[Any], rank: int) -> None:
        self.initial_epoch = 0
        self.pending: dict[str, Any] = {}
        self._optimizer = model.optimizer
        self._callbacks = callbacks
        self._rank = rank
        self._others = other_optimizers(model)
        self._weights = model.weights
        self._seeds = [each for each in model.variables if each.name == "seed_generator_state"]

    def offset_seeds(self, offset: int) -> None:
        """Give this worker its own dropout masks. All workers build their models from the same random numbers."""
        for variable in self._seeds:
            value = read(variable).long()
            value[0] = (value[0] + offset) % 2**31
            write(variable, value)

    def state_dict(self) -> dict[str, Any]:
        return self.pending or {
            "initial_epoch": self.initial_epoch,
            "rank": self._rank,
            "optimizer": [read(each) for each in self._optimizer.variables],
            "others": [self._other_state(each) for each in self._others],
            "seeds": [read(each) for each in self._seeds],
            "callbacks": [_callback_state(each) for each in self._callbacks],
        }

    def _other_state(self, optimizer: Any) -> dict[str, Any]:
        """Keras builds an optimizer at its first step, so a resumed run must be told which weights it trains."""
        positions = {id(each): index for index, each in enumerate(self._weights)}
        weights = [positions.get(id(each), -1) for each in optimizer._trainable_variables]
        return {"weights": weights, "variables": [read(each) for each in optimizer.variables]}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        if len(state["others"]) != len(self._others):
            what = f"the model has {len(self._others) + 1} optimizers, but was saved with {len(state['others']) + 1}"
            raise OptimizerError(what, SAME_OPTIMIZER)
        for optimizer, other in zip(self._others, state["others"], strict=True):
            if not optimizer.built and min(other["weights"], default=-1) >= 0:
                optimizer.build([self._weights[index] for index in other["weights"]])
        for optimizer, values in self._with_saved_variables(state):
            if [tuple(each.shape) for each in values] != [tuple(each.shape) for each in optimizer.variables]:
                what = f"the saved optimizer state does not fit this {type(optimizer).__name__}"
                raise OptimizerError(what, SAME_OPTIMIZER)
        if (saved := len(state["callbacks"])) != len(self._callbacks):
            raise ScriptError(f"the run kept {saved} callbacks, not {len(self._callbacks)}", "pass the same `keep`")
        self.pending = state
        self.initial_epoch = state["initial_epoch"]

    def _with_saved_variables(self, state: dict[str, Any]) -> Iterator[tuple[Any, list[Tensor]]]:
        yield self._optimizer, state["optimizer"]
        yield from zip(self._others, [other["variables"] for other in state["others"]], strict=True)

    def apply_pending(self) -> None:
        state = self.pending
        self.pending = {}
        optimizers = [(optimizer.variables, values) for optimizer, values in self._with_saved_variables(state)]
        for variables, values in [*optimizers, (self._seeds, state["seeds"])]:
            for variable, value in zip(variables, values, strict=True):
                write(variable, value)
        self.offset_seeds(self._rank - state["rank"])
        for callback, saved in zip(self._callbacks, state["callbacks"], strict=True):
            for name, value in saved.items():
                setattr(callback, name, [each.numpy() for each in value] if name == "best_weights" else value)


def _callback_state(callback: Any) -> dict[str, Any]:
    state = {name: np.asarray(getattr(callback, name)).item() for name in COUNTERS if hasattr(callback, name)}
    if weights := getattr(callback, "best_weights", None):
        state["best_weights"] = [read(each) for each in weights]
    return state


class SharedMomentum:
    """Derives SGD's velocity from each synchronous update.

    The workers' own velocities average to that of one process only while their shares of the batch stay constant.
    """

    def __init__(self, model: Any, torch_copy: TorchCopy) -> None:
        optimizer = self._optimizer = model.optimizer
        self._velocities: dict[str, Any] = {}
        self._previous: dict[str, Tensor] = {}
        is_built_in = type(optimizer).__module__.startswith("keras.")  # The torch backend substitutes a subclass.
        if not (is_built_in and isinstance(optimizer, keras.optimizers.SGD) and optimizer.momentum):
            return
        if optimizer.weight_decay or optimizer.use_ema or optimizer.gradient_accumulation_steps:
            return  # The update is then more than the velocity, as it is under a constraint.
        if len(optimizer.momentums) == len(model.trainable_weights):
            names = {id(each): name for name, each in torch_copy.variables.items()}
            pairs = zip(model.trainable_weights, optimizer.momentums, strict=True)
            self._velocities = {names[id(each)]: velocity for each, velocity in pairs if each.constraint is None}

    def before_update(self) -> None:
        self._previous = {name: read(each) for name, each in self._velocities.items()}

    def roll_back(self) -> None:
        for name, value in self._previous.items():
            write(self._velocities[name], value)

    def after_update(self, before: Mapping[str, Tensor], after: Mapping[str, Tensor]) -> None:
        for name, velocity in self._velocities.items():
            change = after[name] - before[name]
            momentum = self._optimizer.momentum
            if self._optimizer.nesterov:
                change = (change + momentum * self._previous[name]) / (1 + momentum)
            write(velocity, change)
