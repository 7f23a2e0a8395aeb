"""Validate a model and its optimizers, and build the `ModelSpec` that servers need to update it."""

import inspect
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn, optim

from paceline.errors import ModelError, OptimizerError
from paceline.model.layout import ITEMSIZES
from paceline.model.optimizers.introspection import entries, is_scalar
from paceline.model.spec import ALL_OPTIMIZERS, FROZEN, BufferSpec, ModelSpec, OptimizerSpec, TensorSpec
from paceline.model.tensor_bytes import dtype_name
from paceline.utils.torch_private import non_persistent_buffers

# Each element's update depends on that element's own history alone. Exact classes: a subclass may do otherwise.
ELEMENTWISE = {
    optim.SGD,
    optim.Adam,
    optim.AdamW,
    optim.Adagrad,
    optim.Adadelta,
    optim.Adamax,
    optim.NAdam,
    optim.RAdam,
    optim.RMSprop,
    optim.Rprop,
    optim.ASGD,
}

# Each tensor's update depends only on its own state and its param group. Older PyTorch releases lack these two.
PER_TENSOR = ELEMENTWISE | {getattr(optim, name) for name in ("Adafactor", "Muon") if hasattr(optim, name)}


def is_standard(optimizer: optim.Optimizer) -> bool:
    """Return True for an unmodified `torch.optim` class that its param groups and `state` describe completely."""
    cls = type(optimizer)
    step = vars(optimizer).get("step")
    if getattr(step, "_wrapped_by_lr_sched", False):  # a scheduler's wrapper only records the call
        return cls in PER_TENSOR and getattr(step, "__wrapped__", None) is cls.step
    return cls in PER_TENSOR and step is None


def can_rebuild(optimizer: optim.Optimizer) -> bool:
    """Return True if servers may build their own copy of the optimizer from its class and param groups.

    This holds for standard optimizers, and for those that opt in with the attribute `rebuild_on_servers = True`.
    """
    return is_standard(optimizer) or getattr(optimizer, "rebuild_on_servers", False) is True


def describe(model: nn.Module, optimizers: Sequence[optim.Optimizer], here: bool = False) -> ModelSpec:
    """Build the spec, with one group per optimizer. `here` means that workers run the optimizers instead of servers.

    A parameter is frozen if it is in no param group or requires no gradient, unless its whole optimizer is waiting for
    its turn. Tied tensors appear once, under their first name, and non-persistent buffers are omitted. On servers,
    buffers belong to all groups, because every forward pass may write to them.

    Raises OptimizerError if an optimizer cannot run on servers, has foreign parameters, overlaps another one, or is one
    of several and trains nothing. Raises ModelError for a tensor that cannot be sent.
    """
    if not here:
        for optimizer in optimizers:
            check_step(optimizer)
            _check_class(optimizer)
    parameters = dict(model.named_parameters())
    indices = _group_indices(optimizers, {id(p): name for name, p in parameters.items()})
    off = _temporarily_frozen(optimizers)
    tensors = []
    for name, parameter in parameters.items():
        _check_tensor(f"parameter {name}", parameter)
        trained = parameter.requires_grad or id(parameter) in off
        optimizer_index, group = indices.get(id(parameter), (0, FROZEN)) if trained else (0, FROZEN)
        tensors.append(TensorSpec(name, tuple(parameter.shape), dtype_name(parameter.dtype), group, optimizer_index))
    buffers = []
    for name, buffer in persistent_buffers(model):
        _check_tensor(f"buffer {name}", buffer)
        optimizer_index = ALL_OPTIMIZERS if len(optimizers) > 1 and not here else 0
        buffers.append(BufferSpec(name, tuple(buffer.shape), dtype_name(buffer.dtype), optimizer_index))
    return ModelSpec(
        tuple(tensors), tuple(buffers), tuple(_optimizer_spec(optimizer, here) for optimizer in optimizers)
    )


def with_optimizers(spec: ModelSpec, parameters: Sequence[Tensor], optimizers: Sequence[optim.Optimizer]) -> ModelSpec:
    """Return the spec of the same model with other optimizers. `parameters` are in the order of `spec.tensors`."""
    pairs = list(zip(spec.tensors, parameters, strict=True))
    indices = _group_indices(optimizers, {id(parameter): tensor.name for tensor, parameter in pairs})
    off = _temporarily_frozen(optimizers)
    tensors = []
    for tensor, parameter in pairs:
        trained = parameter.requires_grad or id(parameter) in off
        optimizer_index, group = indices.get(id(parameter), (0, FROZEN)) if trained else (0, FROZEN)
        tensors.append(TensorSpec(tensor.name, tensor.shape, tensor.dtype, group, optimizer_index))
    return ModelSpec(tuple(tensors), spec.buffers, tuple(_optimizer_spec(each, here=True) for each in optimizers))


def _optimizer_spec(optimizer: optim.Optimizer, here: bool) -> OptimizerSpec:
    cls = type(optimizer)
    if here and not is_standard(optimizer):  # the groups are only compared, so they may also hold other objects
        groups = tuple(
            {key: _plain(key, value) for key, value in entries(group).items() if is_scalar(value)}
            for group in optimizer.param_groups
        )
    else:
        groups = hyperparameters(optimizer)
    return OptimizerSpec(f"{cls.__module__}:{cls.__qualname__}", groups, cls in ELEMENTWISE)


def _temporarily_frozen(optimizers: Sequence[optim.Optimizer]) -> set[int]:
    """With several optimizers, return the parameter ids of those that are entirely frozen, like a GAN's critic."""
    found = set()
    for optimizer in optimizers if len(optimizers) > 1 else ():
        own = [p for group in optimizer.param_groups for p in group["params"]]
        if not any(p.requires_grad for p in own):
            found |= {id(p) for p in own if p.is_floating_point() or p.is_complex()}
    return found


def enclosing_optimizer(model: nn.Module, module: nn.Module, spec: ModelSpec) -> int:
    """Return the first optimizer group that trains `module`, or else its nearest ancestor with trained parameters."""
    named = dict(model.named_parameters())
    owners = {id(named[t.name]): t.optimizer_index for t in spec.tensors if t.group != FROZEN}
    path = next(name for name, found in model.named_modules() if found is module)
    while not (found := {owners[id(p)] for p in model.get_submodule(path).parameters() if id(p) in owners}) and path:
        path = path.rpartition(".")[0]
    return min(found, default=0)


def hyperparameters(optimizer: optim.Optimizer) -> tuple[dict[str, Any], ...]:
    """Return each param group's hyperparameters as numbers, strings and lists. Raises OptimizerError for others."""
    return tuple(
        {key: _plain(key, value) for key, value in group.items() if key not in ("params", "param_names")}
        for group in optimizer.param_groups
    )


def persistent_buffers(model: nn.Module) -> Iterator[tuple[str, Tensor]]:
    """Names and tensors of the buffers that are part of the model's state dict, each tensor once."""
    seen = set()
    for prefix, module in model.named_modules():
        for name, buffer in module.named_buffers(recurse=False):
            if name not in non_persistent_buffers(module) and id(buffer) not in seen:
                seen.add(id(buffer))
                yield (f"{prefix}.{name}" if prefix else name), buffer


def _plain(key: str, value: Any) -> Any:
    if value is None or type(value) in (bool, int, float, str):
        return value
    if isinstance(value, list | tuple):
        return [_plain(key, item) for item in value]
    if getattr(value, "ndim", None) == 0 and isinstance(number := value.item(), bool | int | float):
        return number
    raise OptimizerError(
        f"the optimizer's hyperparameter {key} is a {type(value).__name__}: {value!r}",
        "use numbers, strings, None, or lists of those",
    )


def check_step(optimizer: optim.Optimizer) -> None:
    """Raise OptimizerError if the optimizer needs more than averaged dense gradients."""
    cls = type(optimizer)
    closure = inspect.signature(cls.step).parameters.get("closure")
    if closure is not None and closure.default is inspect.Parameter.empty:
        raise OptimizerError(
            f"{cls.__name__} needs a closure that evaluates the loss again, which is not exchanged",
            "use torch.optim.SGD with momentum, or torch.optim.AdamW",
        )
    if isinstance(optimizer, optim.SparseAdam):
        raise OptimizerError(
            f"{cls.__name__} takes sparse gradients, and gradients are sent dense", "use torch.optim.Adam or Adagrad"
        )


def _check_class(optimizer: optim.Optimizer) -> None:
    cls = type(optimizer)
    if "<locals>" in cls.__qualname__:
        raise OptimizerError(
            f"the servers cannot import {cls.__qualname__}, which is defined in a function",
            "define the optimizer's class at the top level of its module",
        )


def _group_indices(optimizers: Sequence[optim.Optimizer], names: Mapping[int, str]) -> dict[int, tuple[int, int]]:
    """Map each parameter's id to its optimizer index and param group. `names` has the model's parameters by id."""
    indices: dict[int, tuple[int, int]] = {}
    several = len(optimizers) > 1
    for optimizer_index, optimizer in enumerate(optimizers):
        label = f"optimizer {optimizer_index} ({type(optimizer).__name__})" if several else "the optimizer"
        given = [(g, i, p) for g, group in enumerate(optimizer.param_groups) for i, p in enumerate(group["params"])]
        if several and not any(id(parameter) in names for _, _, parameter in given):
            raise OptimizerError(
                f"{label} has no parameter of the models",
                "prepare its model in the same call, and build the optimizer after the model's last change; wrap a "
                "standalone tensor in a module: nn.ParameterList([nn.Parameter(tensor)])",
            )
        for group, position, parameter in given:
            if id(parameter) not in names:
                raise OptimizerError(
                    f"{label}'s param group {group} has a tensor that is not in the model: "
                    f"number {position}, shape {tuple(parameter.shape)}",
                    "build the optimizer from the parameters of the model that you prepare, after its last change",
                )
            other = indices.setdefault(id(parameter), (optimizer_index, group))[0]
            if other != optimizer_index:
                raise OptimizerError(
                    f"parameter {names[id(parameter)]} is in optimizer {other} and in optimizer {optimizer_index}",
                    "give each parameter to one optimizer",
                )
    return indices


def _check_tensor(what: str, tensor: Tensor) -> None:
    if nn.parameter.is_lazy(tensor):
        raise ModelError(f"{what} has no shape yet", "run the model on one batch before prepare()")
    if tensor.layout is not torch.strided:
        raise ModelError(f"{what} is sparse", "make it dense, or register the buffer with persistent=False")
    if any(size > 1 and stride == 0 for size, stride in zip(tensor.shape, tensor.stride(), strict=True)):
        raise ModelError(f"{what} is expanded: its elements share memory", "copy it with .clone()")
    if dtype_name(tensor.dtype) not in ITEMSIZES:
        raise ModelError(f"{what} has dtype {tensor.dtype}", f"use one of {', '.join(ITEMSIZES)}")
