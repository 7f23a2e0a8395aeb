"""Copy a custom optimizer onto a few small tensors, so that a trial can step it without touching the script's."""

import contextlib
import copy
import functools
import logging
import random
import types
import warnings
from collections import OrderedDict, defaultdict, deque
from collections.abc import Iterator
from enum import Enum
from typing import Any, cast

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from paceline.model.optimizers import introspection as custom
from paceline.model.optimizers.paged import is_page_registry
from paceline.model.random_states import seeded
from paceline.utils.torch_private import global_step_post_hooks, global_step_pre_hooks, own_modules, own_parameters

MAX_ELEMENTS = 2**16
"""A larger parameter's sample is smaller, but still large enough for an 8-bit optimizer to quantize its state."""

SHARED = (type, Enum, bytes, range, torch.dtype, torch.device, logging.Logger, types.ModuleType)
"""The copy may use the same objects of these types."""


class NotCopyable(Exception):
    """A step of the copy might reach the script's own objects."""


class SmallCopy:
    """An optimizer with the attributes and param groups of another one. Raises NotCopyable.

    Attributes:
        samples: The copies of the first and last trained parameter of each kind in each param group. They have random
            values, which are the same in every copy. All other parameters are empty.
    """

    def __init__(self, optimizer: Optimizer, device: torch.device) -> None:
        self._device = device
        self._copies = dict[int, Any]()
        self._packages = {type(each).__module__.partition(".")[0] for each in custom.nested(optimizer)} - {"torch"}
        kinds = defaultdict(list)
        for index, group in enumerate(optimizer.param_groups):
            for parameter in group["params"]:
                self._copies[id(parameter)] = own = self._empty(parameter)
                if own.is_floating_point() or own.is_complex():
                    kinds[parameter.requires_grad, index, parameter.ndim, parameter.dtype].append(parameter)
        self._ids = {key: id(own) for key, own in self._copies.items()}
        is_trained = any(kind[0] for kind in kinds)
        chosen = {id(p): p for kind, ps in kinds.items() if kind[0] == is_trained for p in (ps[0], ps[-1])}
        self.samples: list[Tensor] = [self._copies[key] for key in chosen]
        generator = torch.Generator().manual_seed(0)
        for parameter, sample in zip(chosen.values(), self.samples, strict=True):
            limit = MAX_ELEMENTS if parameter.numel() <= MAX_ELEMENTS else int(MAX_ELEMENTS ** (1 / parameter.ndim))
            values = torch.randn([min(size, limit) for size in parameter.shape], generator=generator, device="cpu")
            sample.data = (0.01 * values).to(sample)
        self._chosen = chosen
        self._states = set(map(id, custom.states(optimizer)))
        self.optimizer: Any = self._copy(optimizer)
        for group in self.optimizer.param_groups:
            if group.get("lr") == 0:  # A warm-up begins at 0, where a step shows nothing.
                group["lr"] = group["lr"] + 1e-3

    def set_mode(self, name: str) -> None:
        """Call `train()` or `eval()` if the optimizer has it."""
        if callable(method := getattr(self.optimizer, name, None)):
            method()

    def state_ratio(self) -> float:
        """Make a step, and return the size of the samples' state relative to the samples."""
        for sample in self.samples:
            sample.grad = sample.detach().clone()
        self.set_mode("train")
        self.optimizer.step()
        entries = [state.get(sample) for state in custom.states(self.optimizer) for sample in self.samples]
        parts = {id(part): part.nbytes for part in custom.plain_tensors(entries)}
        return sum(parts.values()) / sum(sample.nbytes for sample in self.samples)

    def _empty(self, parameter: Tensor) -> nn.Parameter:
        own = nn.Parameter(empty_like(parameter, self._device), parameter.requires_grad)
        vars(own).update({key: value for key, value in vars(parameter).items() if custom.is_scalar(value)})
        return own

    def _copy(self, value: Any) -> Any:
        if type(value) is int:  # some optimizers key their state by id(parameter)
            return self._ids.get(value, value)
        if id(value) in self._copies:
            return self._copies[id(value)]
        if type(value) in (list, tuple, set, frozenset, deque, torch.Size):
            items = list(map(self._copy, value))
            own = deque(items, value.maxlen) if type(value) is deque else type(value)(items)
            return self._copies.setdefault(id(value), own) if type(value) is list else own
        if custom.is_scalar(value) or isinstance(value, SHARED) or is_page_registry(value):
            return value
        if type(value) in (dict, defaultdict, OrderedDict):
            return self._dict(value)
        if isinstance(value, Tensor) and hasattr(value, "__tensor_flatten__"):  # torchao's cannot be cloned.
            names, context = value.__tensor_flatten__()
            parts = {name: self._copy(getattr(value, name)) for name in names}
            return cast(Any, value).__tensor_unflatten__(parts, context, value.shape, value.stride())
        if isinstance(value, Tensor | np.ndarray | torch.Generator | random.Random):
            if isinstance(value, Tensor) and value.numel() > MAX_ELEMENTS:
                raise NotCopyable("it holds a large tensor outside its state")
            return self._copies.setdefault(id(value), value.clone() if type(value) is Tensor else copy.deepcopy(value))
        if isinstance(value, nn.Module):  # bitsandbytes looks its settings for a parameter up by the module.
            module = self._copies[id(value)] = nn.Module()
            for name, each in value.named_parameters(recurse=False):
                own_parameters(module)[name] = self._copies[id(each)] if id(each) in self._ids else self._empty(each)
            own_modules(module).update({name: self._copy(child) for name, child in value.named_children()})
            return module
        return self._function(value) if callable(value) and not self._is_own(value) else self._object(value)

    def _dict(self, value: dict[Any, Any]) -> dict[Any, Any]:
        own = self._copies[id(value)] = copy.copy(value)
        own.clear()
        for key, item in value.items():
            if id(value) not in self._states or id(key) not in self._ids:
                own[self._copy(key)] = self._copy(item)
            elif id(key) in self._chosen and (state := self._state(key, item)):
                own[self._copy(key)] = state
        return own

    def _state(self, parameter: Tensor, state: Any) -> Any:
        """Cut state to the sample's shape. If that is impossible, return None, so that the first step makes it anew."""
        shape = self._copies[id(parameter)].shape
        if shape == parameter.shape:
            return self._copy(state)
        own = {}
        for key, value in state.items():
            if type(value) is Tensor and value.shape == parameter.shape:
                own[key] = value[tuple(map(slice, shape))].clone(memory_format=torch.contiguous_format)
            elif custom.is_scalar(value) or (isinstance(value, Tensor) and value.numel() == 1):
                own[key] = self._copy(value)
            else:
                return None
        return own

    def _function(self, value: Any) -> Any:
        if isinstance(value, types.MethodType):
            return types.MethodType(value.__func__, self._copy(value.__self__))
        if isinstance(value, functools.partial):
            return functools.partial(self._copy(value.func), *self._copy(value.args), **self._copy(value.keywords))
        if not isinstance(value, types.FunctionType | types.BuiltinFunctionType):
            raise NotCopyable(f"it holds a {type(value).__name__}")
        for cell in getattr(value, "__closure__", None) or ():
            if isinstance(cell.cell_contents, Tensor | Optimizer | nn.Module | list | dict | types.MethodType):
                raise NotCopyable(f"it holds the function {value.__name__}, which uses the script's objects")
        return value

    def _is_own(self, value: Any) -> bool:
        return custom.is_optimizer(value) or type(value).__module__.partition(".")[0] in self._packages

    def _object(self, value: Any) -> Any:
        if not (self._is_own(value) and hasattr(value, "__dict__")):
            raise NotCopyable(f"it holds a {type(value).__name__}")
        own = self._copies[id(value)] = object.__new__(type(value))
        for key, item in vars(value).items():
            if key == "step" and custom.is_optimizer(value):
                if getattr(item, "__wrapped__", None) is not type(value).step or not hasattr(
                    item, "_wrapped_by_lr_sched"
                ):
                    raise NotCopyable("its step() was replaced")
            else:
                is_hook = key.startswith("_optimizer_") and key.endswith("_hooks")
                vars(own)[key] = OrderedDict() if is_hook else self._copy(item)
        return own


def empty_like(parameter: Tensor, device: torch.device) -> Tensor:
    """Return the values with which an optimizer sees a parameter of another rank."""
    with torch.inference_mode(False):  # An evaluation may call `eval()` in that mode.
        return torch.empty((0,) * max(1, parameter.ndim), dtype=parameter.dtype, device=device)


@contextlib.contextmanager
def without_traces(device: torch.device) -> Iterator[None]:
    """Run a trial without warnings, compilation and global step hooks, and restore the random states afterwards."""
    with warnings.catch_warnings(), seeded(0, device), torch.no_grad(), contextlib.ExitStack() as stack:
        warnings.simplefilter("ignore")
        if hasattr(torch.compiler, "set_stance"):
            stack.enter_context(torch.compiler.set_stance("force_eager"))
        registries: list[Any] = [global_step_pre_hooks, global_step_post_hooks]
        for hooks in registries:
            stack.callback(hooks.update, dict(hooks))
            hooks.clear()
        yield
