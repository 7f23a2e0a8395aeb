"""List the named objects that make up a worker's state, apart from the model's weights and the optimizer's state.

Each *component* has `state_dict` and `load_state_dict`. Examples are a scheduler, the script's variables, and the
random generators. `Checkpointer` saves all of them in a checkpoint. `ProgressReports` sends those that another worker
can use to the coordinator. `Replay` loads either kind. Checkpoints store the names, so they must not change.
"""

from collections.abc import Sequence
from typing import Any, Protocol

import torch

from paceline.errors import ModelError
from paceline.job import Job
from paceline.model.serialization.state_dicts import EncodedState
from paceline.train import rng_state
from paceline.train.exchange.interfaces import Exchange
from paceline.train.resume import object_registry
from paceline.train.resume.frozen_layers import FrozenLayers
from paceline.train.resume.hyperparameters import Hyperparameters
from paceline.train.resume.layer_attributes import LayerAttributes
from paceline.train.resume.pruned_weights import PrunedWeights
from paceline.train.resume.schedules import Schedules
from paceline.train.resume.variable_capture import ScriptVariables

ERROR_FEEDBACK = {"codec", "gradient sum"}
"""The components with a worker's own rounding errors. A new worker drops them, as does a run with another exchange."""


class Stateful(Protocol):
    """An object that can be saved in a checkpoint."""

    def state_dict(self) -> Any: ...

    def load_state_dict(self, state: Any, /) -> Any: ...


class RngState:
    """The random states of this process."""

    def state_dict(self) -> rng_state.States:
        return rng_state.states()

    def load_state_dict(self, state: rng_state.States) -> None:
        rng_state.restore(state)


class DictState:
    """Adapts a dict to `Stateful`."""

    def __init__(self, entries: dict[Any, Any]) -> None:
        self._entries = entries

    def state_dict(self) -> dict[Any, Any]:
        return dict(self._entries)

    def load_state_dict(self, state: dict[Any, Any]) -> None:
        self._entries.clear()
        self._entries.update(state)


class LoopNumbers:
    """The script variables in a progress report. Other variables may hold training data, which must not be sent."""

    def __init__(self, variables: ScriptVariables) -> None:
        self.state_dict = variables.numbers
        self.load_state_dict = variables.load_numbers


class Components:
    """The components of one worker. Before `attach`, only `keep`, `data` and `names` may be used.

    Attributes:
        data: The fingerprint of the training data. Loading that of other data raises DataError.
        files: The lengths of the logs that a program of `paceline run` writes.
        names: The `spec_names` of the whole model, which are stored beside the components.
        obstacles: The cause and the fix of each habit of the loop that keeps a checkpoint from being exact.
        schedules: Follows the definitions of the learning rate schedulers.
        variables: The script's local and global variables.
        layer_attributes: The plain attributes of the model's modules, such as a dropout rate.
        pruned_weights: The masked weights that pruned layers have cached.
    """

    def __init__(self) -> None:
        self.data: Stateful = DictState({})
        self.files: Stateful = DictState({})
        self.names: dict[str, str] = {}
        self.obstacles: list[tuple[str, str]] = []
        self.schedules: Schedules
        self.variables: ScriptVariables
        self.layer_attributes: LayerAttributes
        self.pruned_weights: PrunedWeights
        self._kept: dict[str, Stateful] = {}
        self._kept_originals: list[Any] = []
        """What the script has passed to `keep`. `variables` shares this list, so that it does not warn about them."""
        self._exchange: Exchange
        self._optimizers: Sequence[torch.optim.Optimizer] = ()
        self._settings: dict[str, Stateful] = {}
        """The hyperparameters, step counters, schedules and frozen layers of the current training phase."""

    def attach(
        self,
        exchange: Exchange,
        model: torch.nn.Module,
        optimizers: Sequence[torch.optim.Optimizer],
        loader: Any,
        steps: Stateful,
        job: Job,
    ) -> None:
        """Create the components of the objects that the script has passed to `prepare`."""
        self._exchange = exchange
        self._optimizers = optimizers
        self._settings = {
            f"optimizer {index}": Hyperparameters(optimizer) for index, optimizer in enumerate(optimizers)
        }
        self.schedules = Schedules(optimizers, job.accumulate)
        self._settings |= {"steps": steps, "schedules": self.schedules, "frozen": FrozenLayers(model)}
        self.variables = ScriptVariables(model, loader)
        self.variables.kept = self._kept_originals
        self.layer_attributes = LayerAttributes(model)
        self.pruned_weights = PrunedWeights(model)

    def begin_phase(self) -> None:
        """Forget the data of the training phase that has ended."""
        self.data = DictState({})

    def keep(self, name: str, thing: Any) -> None:
        """Add a dict or an object with a `state_dict`, for `Worker.keep`."""
        self._kept_originals.append(thing)
        if isinstance(thing, dict):
            thing = DictState(thing)
        if not (hasattr(thing, "state_dict") and hasattr(thing, "load_state_dict")):
            raise ModelError(
                f"keep({name!r}): a {type(thing).__name__} has no state_dict()", "pass one that has, or a dict"
            )
        if name in self._kept:
            raise ModelError(f"keep({name!r}) was called before", "give each object a unique name")
        EncodedState(thing.state_dict(), name)  # This raises SaveError now, instead of at the first checkpoint.
        self._kept[name] = thing

    def of_script(self) -> dict[str, Stateful]:
        """Return the components that the script creates: those that paceline finds, and those that it was to keep."""
        kept = {f"kept {name}": thing for name, thing in self._kept.items()}
        return object_registry.find(self._optimizers) | kept

    def of_checkpoint(self) -> dict[str, Stateful]:
        """Return all components, in the order in which they are restored."""
        # Loading the step counts starts a new round of local steps, so the saved round must be loaded afterwards.
        steps_then_exchange = {"steps": self._settings["steps"], **self._exchange.stateful()}
        return {
            "data": self.data,
            **self.of_script(),
            **steps_then_exchange,
            **self._settings,
            "variables": self.variables,
            "layer attributes": self.layer_attributes,
            "pruned weights": self.pruned_weights,
            "files": self.files,
            "random": RngState(),
        }

    def of_report(self) -> dict[str, Any]:
        """Return the components that one worker can take from another."""
        private = {"data", "files", "variables", "pruned weights", "random", *self._exchange.stateful()}
        common = {name: thing for name, thing in self.of_checkpoint().items() if name not in private}
        return common | {"numbers": LoopNumbers(self.variables)}

    def state_dict(self, position: Any) -> dict[str, Any]:
        """Return the contents of a worker's file in a checkpoint: the loop's position, and each component's state."""
        states = {name: thing.state_dict() for name, thing in self.of_checkpoint().items()}
        return {"place": position, "parts": states, "names": self.names, "obstacles": list(self.obstacles)}
