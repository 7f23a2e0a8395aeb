"""`WeightAverage`, the running average of a model's weights that `worker.average_weights()` returns."""

import contextlib
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim.optimizer import register_optimizer_step_pre_hook

from paceline.errors import ModelError, SaveError, ScriptError
from paceline.model.dirty_tracking import PLAIN_DATA, aliases
from paceline.model.sparse.embedding import refuse_embeddings
from paceline.utils.torch_private import non_persistent_buffers, own_buffers


class WeightAverage:
    """A running average of the prepared model's parameters, with the arithmetic of PyTorch's `AveragedModel`.

    Buffers are not averaged: each update copies them. On a split worker, all ranks must make the same calls.

    Attributes:
        decay: The share of the average that an update keeps, or None for the equal mean of all updates.
        count: The number of updates so far.
        is_applied: Whether the script is inside `applied`.
    """

    def __init__(self, model: nn.Module, decay: float | None, wait: Callable[[], None]) -> None:
        if decay is not None and not (isinstance(decay, int | float) and 0 <= decay <= 1):
            raise ModelError(f"average_weights(decay={decay!r})", "give a number from 0 to 1, or None for the mean")
        refuse_embeddings(model, "average_weights()", "use torch.nn.Embedding")
        self.decay = decay
        self.count = 0
        self.is_applied = False
        self._model = model
        self._wait = wait
        self._parameters = dict(model.named_parameters())
        first = {id(parameter): name for name, parameter in self._parameters.items()}
        self._names = {name: first[id(each)] for name, each in model.named_parameters(remove_duplicate=False)}
        """The name under which each entry of the state dict is averaged. Tied parameters share one."""
        self._buffers: dict[str, tuple[nn.Module, str]] = {}
        for name, buffer in model.named_buffers(remove_duplicate=False):
            path, _, key = name.rpartition(".")
            if key not in non_persistent_buffers(module := model.get_submodule(path)):
                self._names[name] = first.setdefault(id(buffer), name)
                self._buffers.setdefault(self._names[name], (module, key))
        self._averages: dict[str, Tensor] = {}
        self._averages = {name: each.clone() for name, each in self._current().items()}

    @torch.no_grad()
    def update(self) -> None:
        """Add the model's current weights to the average. The first call copies them.

        Raises:
            ScriptError: The call is inside `applied`.
        """
        self._check_not_applied("update()")
        share = 1 / (self.count + 1) if self.decay is None else 1 - self.decay
        for name, value in self._current().items():
            if self.count and name in self._parameters and (value.is_floating_point() or value.is_complex()):
                self._averages[name].lerp_(value, share)
            else:
                with torch.inference_mode(False):
                    self._averages[name] = value.clone()
        self.count += 1

    @contextlib.contextmanager
    def applied(self) -> Iterator[None]:
        """Put the averaged weights into the model for a block that evaluates or saves it.

        The model gets its own weights back afterwards, and other workers see no change. What the block writes to the
        model, such as new batch norm statistics, goes to the average.

        Raises:
            ScriptError: The block steps the model's optimizer, or is inside another such block.
        """
        self._check_not_applied("applied()")
        with self._swapped(), register_optimizer_step_pre_hook(self._check_step):
            self.is_applied = True
            try:
                yield
            finally:
                self.is_applied = False

    def state_dict(self) -> dict[str, Tensor]:
        """Return whole CPU copies of the averaged weights, which the model's `load_state_dict` accepts."""
        whole = {name: self._whole(name) for name in dict.fromkeys(self._names.values())}
        return {name: whole[first] for name, first in self._names.items()}

    def _check_not_applied(self, call: str) -> None:
        if self.is_applied:
            what = f"{call} inside `with average.applied():`, where the model has the averaged weights"
            raise ScriptError(what, "move that line after the block")

    def _check_step(self, optimizer: torch.optim.Optimizer, *_: Any) -> None:
        if not set(self._parameters.values()).isdisjoint(
            p for group in optimizer.param_groups for p in group["params"]
        ):
            self._check_not_applied("optimizer.step()")

    # A split worker overrides the methods below.

    def _current(self) -> dict[str, Tensor]:
        """Return the model's tensors, which correspond to `_averages`."""
        self._wait()
        buffers = {name: getattr(module, key) for name, (module, key) in self._buffers.items()}
        return {name: each.detach() for name, each in (self._parameters | buffers).items()}

    @contextlib.contextmanager
    def _swapped(self) -> Iterator[None]:
        """Exchange memory instead of writing, so that neither dirty tracking nor a shared model sees a change."""

        def swap() -> None:
            for name, parameter in self._parameters.items():
                own = PLAIN_DATA.__get__(parameter)
                PLAIN_DATA.__set__(parameter, self._averages[name])
                self._averages[name] = own
            for name, (module, key) in self._buffers.items():
                self._averages[name], own_buffers(module)[key] = getattr(module, key), self._averages[name]

        self._wait()
        tracked = {id(each): aliases.pop(id(each)) for each in self._parameters.values() if id(each) in aliases}
        swap()
        try:
            yield
        finally:
            swap()
            aliases.update(tracked)

    def _whole(self, name: str) -> Tensor:
        return (self._current() if self.is_applied else self._averages)[name].to("cpu", copy=True)

    def _saved_weights(self) -> dict[str, Tensor] | None:
        return dict(self._averages)

    def _load(self, weights: dict[str, Tensor]) -> None:
        self._averages = {name: weights[name].to(each.device, each.dtype) for name, each in self._current().items()}


class SavedAverage:
    """The form of an average that `worker.keep` stores: whole tensors, so that it loads under any split."""

    def __init__(self, average: WeightAverage) -> None:
        self._average = average

    def state_dict(self) -> dict[str, Any] | None:
        if self._average.is_applied:
            what = "a checkpoint is due inside `with average.applied():`, where the model has the averaged weights"
            raise SaveError(what, "in that block, iterate a loader that was not given to prepare()")
        weights = self._average._saved_weights()  # noqa: SLF001
        return None if weights is None else {"count": self._average.count, "weights": weights}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._average.count = state["count"]
        self._average._load(state["weights"])  # noqa: SLF001
