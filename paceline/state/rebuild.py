"""The user's optimizer, built again on a server from its spec."""

from __future__ import annotations

import importlib
import inspect
from collections.abc import Mapping, Sequence
from functools import reduce
from typing import Any

import torch
from torch.nn import Parameter
from torch.optim import SGD, Adagrad, Adam, AdamW, Optimizer

from paceline.errors import OptimizerError
from paceline.state.fused import fuses_wrongly
from paceline.state.outer_step import OUTER, outer_step
from paceline.state.spec import OptimizerSpec

# Not the group's own parameters, nor what has a meaning only in the worker's process or on its device.
_LOCAL = {"params", "param_names", "capturable", "differentiable"}

# How an optimizer computes, not what: its servers may choose.
_HOW = {"fused", "foreach"}


FUSED = {SGD, Adagrad, Adam, AdamW}


def build(spec: OptimizerSpec, groups: Sequence[Sequence[Parameter]], fuse: bool = False) -> Optimizer:
    """The optimizer of `spec` over `groups` of parameters, one sequence (it may be empty) for each param group; with
    `fuse`, in fused kernels where the spec leaves that open.

    Raises OptimizerError when the class cannot be found, is no optimizer, or does not take these hyperparameters.
    """
    cls = find(spec.cls)
    settings = [plain(group) for group in spec.groups]
    if fuse and all(group.get(key) is None for group in settings for key in _HOW) and _can_fuse(cls, groups):
        for group in settings:
            group["fused"] = True
    for group, parameters in zip(settings, groups, strict=True):
        if group.get("fused") and fuses_wrongly(cls, parameters):  # the script may have meant it for a GPU
            group["fused"] = False
    known = inspect.signature(cls).parameters
    defaults = {key: value for key, value in settings[0].items() if key in known}
    try:
        return cls([{"params": list(ps), **s} for ps, s in zip(groups, settings, strict=True)], **defaults)
    except Exception as error:
        raise OptimizerError(
            f"the servers cannot build {spec.cls}: {type(error).__name__}: {error}",
            "each required argument of its constructor must be a hyperparameter of its param groups",
        ) from error


def _can_fuse(cls: type[Optimizer], groups: Sequence[Sequence[Parameter]]) -> bool:
    """Whether all of a step can be one pass over memory: several times as fast for Adam, to the last bit or two the
    same."""
    return cls in FUSED and all(p.dtype in (torch.float32, torch.float64) for group in groups for p in group)


def find(path: str) -> type[Optimizer]:
    """The optimizer class at "module:qualname". Raises OptimizerError."""
    module, _, qualname = path.partition(":")
    try:
        cls = reduce(getattr, qualname.split("."), importlib.import_module(module))
    except (ImportError, AttributeError, ValueError) as error:
        raise OptimizerError(
            f"the servers cannot find the optimizer {path!r}: {error}",
            "define its class at the top level of a module that can be imported, or above join() in the script",
        ) from error
    if not (isinstance(cls, type) and issubclass(cls, Optimizer)):
        raise OptimizerError(f"{path!r} is not an optimizer", "use a subclass of torch.optim.Optimizer")
    return cls


def plain(group: Mapping[str, Any]) -> dict[str, Any]:
    """The hyperparameters of a group as the optimizer takes them: what travelled as a list is a tuple again."""
    return {key: _tuples(value) for key, value in group.items() if key not in _LOCAL}


def step(optimizer: Optimizer, groups: Sequence[Mapping[str, Any]], lr_scale: float) -> None:
    """Make a step with the hyperparameters `groups`, learning rates multiplied by `lr_scale`, and clear the gradients.

    Raises OptimizerError when the step fails, or there are more or fewer groups than the optimizer has.
    """
    if groups and OUTER in groups[0]:
        outer_step(optimizer, groups[0]["lr"], groups[0]["momentum"])
        return
    if len(groups) != len(optimizer.param_groups):
        raise OptimizerError(
            f"the optimizer has {len(groups)} param groups now, and had {len(optimizer.param_groups)} at prepare()",
            "add all param groups before prepare()",
        )
    for ours, theirs in zip(optimizer.param_groups, groups, strict=True):
        ours.update({key: value for key, value in plain(theirs).items() if key not in _HOW})
        if lr_scale != 1.0 and "lr" in ours:
            ours["lr"] *= lr_scale
    try:
        optimizer.step()
    except Exception as error:
        raise OptimizerError(
            f"{type(optimizer).__name__} failed on a server: {type(error).__name__}: {error}",
            "its step() must work on CPU tensors, and on a part of the model's parameters",
        ) from error
    optimizer.zero_grad(set_to_none=True)


def _tuples(value: Any) -> Any:
    return tuple(_tuples(item) for item in value) if isinstance(value, list | tuple) else value
