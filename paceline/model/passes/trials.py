"""Run the script's model on trial, and leave no trace of it.

All code that probes or times a model puts its passes into `undone`, and each single pass into `trial_pass`.
"""

import contextlib
import gc
import time
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor, nn

from paceline.errors import ModelError
from paceline.model import trees
from paceline.model.dirty_tracking import PLAIN_DATA, aliases
from paceline.model.passes.model_state import ModelState, is_plain, overwrite
from paceline.model.random_states import python_preserved, torch_preserved
from paceline.utils.torch_private import (
    TorchDispatchMode,
    backward_hooks,
    disable_current_modes,
    has_schema,
    own_buffers,
    own_parameters,
    post_accumulate_grad_hooks,
    schema_of,
)

_COMMON_ATTRIBUTES = frozenset({OrderedDict, dict, set, bool, int, type(None)})
"""Every module has many of these, and `isinstance` is slow to rule out a tensor."""

_audits: list[None] = []
"""It has an entry during an audit. Autograd may continue that in another thread."""


@contextlib.contextmanager
def undone(model: nn.Module, function: Callable[..., Any]) -> Iterator[Callable[[], None]]:
    """Afterwards, undo what `function` has done to the model, and to the variables that it and the hooks refer to.

    No weight may move to another rank meanwhile.

    Yields:
        A function that undoes the changes so far.
    """
    state = ModelState(model, [function])
    tensors = _TensorStates(state.tensors())

    def reset() -> None:
        with disable_current_modes():
            tensors.restore()
            state.load_copy()

    state.load_copy()
    try:
        with tensors:
            yield reset
    finally:
        tensors.restore()
        state.restore()


@contextlib.contextmanager
def without_garbage_collection() -> Iterator[None]:
    """Surround a trial. A large model's snapshots would trigger full collections, which take a third of its time."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


@contextlib.contextmanager
def without_zero_weights(model: nn.Module) -> Iterator[None]:
    """Fill trained weights that are all zero with noise, because such a gate or adapter hides what lies behind it."""
    trained = [each for each in model.parameters() if each.requires_grad and each.is_floating_point()]
    zeros = {each: each.data for each in trained if not each.any()}
    # Drawing is slow, so each weight gets another window of the same numbers.
    length = max(map(Tensor.numel, zeros.values()), default=0) + len(zeros)
    noise = 0.1 * torch.randn(length, generator=torch.Generator().manual_seed(0), device="cpu")
    for offset, (parameter, data) in enumerate(zeros.items()):
        parameter.data = torch.empty_like(data).copy_(noise[offset : offset + data.numel()].view(data.shape))
    try:
        yield
    finally:
        for parameter, data in zeros.items():
            parameter.data = data


@contextlib.contextmanager
def auditing() -> Iterator[None]:
    """Turn gradients on inside `trial_pass`, for backward passes that are not the script's."""
    _audits.append(None)
    try:
        with torch.enable_grad():
            yield
    finally:
        _audits.pop()


def is_auditing() -> bool:
    """Return whether a backward pass is an audit's, which loss scaling and the checks of the loop must not see."""
    return bool(_audits)


@dataclass
class Changes:
    """What a pass has done to the model, by name. It is filled when the pass ends.

    Attributes:
        buffers: The buffers with other values. One with a new shape or dtype is a cache, and does not count.
        floats: The attributes with another float.
        built: The parameters, buffers and tensor attributes that the model did not have before.
    """

    buffers: list[str] = field(default_factory=list)
    floats: list[str] = field(default_factory=list)
    built: dict[str, Tensor] = field(default_factory=dict)


class Baseline:
    """The model before a trial pass. Consecutive passes that carry nothing over can share one."""

    def __init__(self, model: nn.Module) -> None:
        self.state = ModelState(model, ())
        self.tensor_names = {name for name, _ in _named_tensors(model)}
        self.buffers = {name: each for name, each in model.named_buffers() if not each.is_sparse}
        self.attributes = {name: (each, set(vars(each))) for name, each in model.named_parameters()}


@contextlib.contextmanager
def trial_pass(
    model: nn.Module,
    device: torch.device,
    carries_over: bool = False,
    is_timed: bool = False,
    baseline: Baseline | None = None,
) -> Iterator[Changes]:
    """Surround one pass inside `undone`. It has no gradients, and does not advance the global random generators.

    The next pass sees this one's writes to weights, so that a check can tell whether every pass changes them further.

    Args:
        carries_over: Whether the next pass sees all other changes too, as a later micro-batch would.
        is_timed: Do not watch for writes, which is slow. An earlier pass must have shown which weights to copy.
        baseline: Saves searching the model again.

    Raises:
        ModelError: The pass has stored a tensor in an attribute of a parameter.
    """
    changes = Changes()
    baseline = baseline or Baseline(model)
    state = baseline.state
    buffers = {name: each.clone() if carries_over else each for name, each in baseline.buffers.items()}
    with contextlib.ExitStack() as stack:
        if not carries_over:
            state.load_copy()
            stack.callback(state.restore)
        if is_timed:
            stack.enter_context(disable_current_modes())
        torch.clear_autocast_cache()  # It may hold the real weights, with the graph of an earlier pass.
        stack.callback(torch.clear_autocast_cache)  # Weights that were cast without gradients must not be reused.
        stack.callback(torch.backends.mha.set_fastpath_enabled, torch.backends.mha.get_fastpath_enabled())
        torch.backends.mha.set_fastpath_enabled(False)  # The real pass has gradients, and will not take it.
        for scope in (torch.no_grad(), python_preserved(), torch_preserved(device)):
            stack.enter_context(scope)
        try:
            yield changes
        finally:
            changes.buffers = [name for name, now in model.named_buffers() if is_updated(now, buffers.get(name))]
            changes.floats = state.changed_floats()
            changes.built = {name: each for name, each in _named_tensors(model) if name not in baseline.tensor_names}
    for name, (parameter, keys) in baseline.attributes.items():
        for key in vars(parameter).keys() - keys:
            if isinstance(vars(parameter)[key], Tensor):
                what = f"forward() stores a tensor in {name}.{key}, which only one pipeline stage would have"
                raise ModelError(what, "leave the parameter as it is, and compute with a changed copy of it")


def is_updated(now: Tensor | None, before: Tensor | None) -> bool:
    """Return whether a buffer has other values. One that is new, or has a new shape or dtype, is a cache."""
    if now is None or before is None or (now.shape, now.dtype) != (before.shape, before.dtype):
        return False
    return not torch.allclose(now, before, rtol=0, atol=0, equal_nan=True)


def _named_tensors(model: nn.Module) -> Iterator[tuple[str, Tensor]]:
    for path, module in model.named_modules():
        for key, value in (*own_parameters(module).items(), *own_buffers(module).items(), *vars(module).items()):
            if type(value) not in _COMMON_ATTRIBUTES and isinstance(value, Tensor):
                yield f"{path}.{key}".removeprefix("."), value


class _TensorState:
    """A tensor's memory, gradient, hooks and attributes, but not its values."""

    def __init__(self, tensor: Tensor) -> None:
        self.data: Tensor = PLAIN_DATA.__get__(tensor)
        self.gradient = tensor.grad if tensor.is_leaf else None
        self._tensor = tensor
        self._requires_grad = tensor.requires_grad
        self._tables = [dict(each or {}) for each in self._current_tables()]

    def _current_tables(self) -> list[Any]:
        return [vars(self._tensor), backward_hooks(self._tensor), post_accumulate_grad_hooks(self._tensor)]

    def restore(self) -> None:
        tensor = self._tensor
        if _place(tensor) != _place(self.data):
            PLAIN_DATA.__set__(tensor, self.data)
            if (alias := aliases.get(id(tensor))) is not None:  # `.data` would still return the trial's values.
                alias.on_assigned(tensor)
        if tensor.is_leaf and tensor.requires_grad != self._requires_grad:
            tensor.requires_grad_(self._requires_grad)
        if tensor.is_leaf and tensor.grad is not self.gradient:
            tensor.grad = self.gradient
        for table, saved in zip(self._current_tables(), self._tables, strict=True):
            if table is not None:
                table.clear()
                table.update(saved)


def _place(tensor: Tensor) -> object:
    return id(tensor.untyped_storage()), tensor.storage_offset(), tensor.shape, tensor.stride(), tensor.dtype


class _TensorStates(TorchDispatchMode):
    """Copies a tensor's values only before the first write to them, because a copy of all weights may not fit."""

    supports_higher_order_operators = True

    def __init__(self, tensors: list[Tensor]) -> None:
        super().__init__()
        self._states = [_TensorState(each) for each in tensors]
        self._unwritten: dict[object, list[Tensor]] = defaultdict(list)
        for state in self._states:
            for each in filter(is_plain, (state.data, state.gradient)):
                assert each is not None
                self._unwritten[each.untyped_storage()].append(each)
        self._copies: list[tuple[Tensor, Tensor]] = []

    @classmethod
    def ignore_compile_internals(cls) -> bool:
        return True

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if has_schema(func) and schema_of(func).is_mutable:
            for tensor in filter(is_plain, written_tensors(func, args, kwargs)):
                self._copies += [(each, each.clone()) for each in self._unwritten.pop(tensor.untyped_storage(), ())]
        return func(*args, **kwargs)

    def restore(self) -> None:
        for tensor, values in self._copies:
            overwrite(tensor, values)
        for state in self._states:
            state.restore()


def written_tensors(func: Any, args: Any, kwargs: dict[str, Any]) -> list[Tensor]:
    """Return the arguments that an operator changes in place."""
    schema = schema_of(func).arguments if has_schema(func) else []
    given = dict(zip((each.name for each in schema), args, strict=False)) | kwargs
    return trees.tensors([given.get(each.name) for each in schema if each.is_write])


def read_clock(device: torch.device) -> float:
    """Return the time in seconds, after the device has finished its queued work."""
    if device.type != "cpu":
        torch.accelerator.synchronize(device)
    return time.perf_counter()
