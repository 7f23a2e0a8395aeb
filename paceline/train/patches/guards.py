"""Reject ways to train a prepared model that would give wrong results.

A plain optimizer would train one worker alone. DDP would average the gradients twice, and synchronize every step.
"""

import contextlib
import functools
import threading
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from paceline.errors import ModelError, OptimizerError
from paceline.train.exchange.optimizer_control import is_exchange_stepping
from paceline.utils.log import notice
from paceline.utils.torch_private import tree_leaves

DDP_FIX = "paceline averages the gradients: remove the wrapper, and use the model that prepare() returned"

_prepared: dict[int, set[nn.Parameter]] = {}
"""The prepared parameters, by the id of the worker's thread."""


@contextlib.contextmanager
def watching(model: nn.Module) -> Iterator[None]:
    """Guard the model that this thread has prepared."""
    thread = threading.get_ident()
    _prepared[thread] = set(model.parameters())
    yield
    _prepared.pop(thread, None)


def _is_prepared(parameters: list[nn.Parameter]) -> bool:
    return any(not prepared.isdisjoint(parameters) for prepared in list(_prepared.values()))


def check_step(optimizer: torch.optim.Optimizer, *_: object) -> None:
    """Raise OptimizerError if a plain optimizer steps on prepared parameters, and warn if it steps on others."""
    if is_exchange_stepping() or hasattr(optimizer, "is_prepared"):
        return
    if _is_prepared([parameter for group in optimizer.param_groups for parameter in group["params"]]):
        raise OptimizerError(
            f"step() of a plain {type(optimizer).__name__} on the prepared model: it would train this worker alone",
            "use the optimizer that prepare() returned, as in model, optimizer, loader = worker.prepare(...); to "
            "change its settings, edit its param_groups",
        )
    if threading.get_ident() in _prepared:
        notice(
            f"{type(optimizer).__name__} steps on parameters that prepare() was not given: each worker trains "
            "them alone. To share them, pass that model and its optimizer to prepare() too"
        )


def check_unwrapped(model: nn.Module) -> None:
    """Raise ModelError if PyTorch already distributes the model."""
    for module in model.modules():
        if type(module).__name__ == "FullyShardedDataParallel" or _is_multi_rank_ddp(module):
            raise ModelError(f"prepare() got a model in {type(module).__name__}", DDP_FIX)
    if any(hasattr(parameter, "to_local") for parameter in model.parameters()):
        raise ModelError("prepare() got a model that is split over several processes", "pass the whole model")


def rejecting_prepared(forward: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(forward)
    def wrapper(self: DistributedDataParallel, *inputs: Any, **kwargs: Any) -> Any:
        if _is_prepared(list(self.parameters())) and _is_multi_rank_ddp(self):
            raise ModelError("a prepared model is used through DistributedDataParallel", DDP_FIX)
        return forward(self, *inputs, **kwargs)

    return wrapper


def _is_multi_rank_ddp(module: nn.Module) -> bool:
    return isinstance(module, DistributedDataParallel) and torch.distributed.get_world_size(module.process_group) > 1


def rejecting_shards(backward: Callable[..., None]) -> Callable[..., None]:
    """Add a split model's shards to `backward(inputs=...)`, and reject those of FSDP, which are not in the graph."""

    @functools.wraps(backward)
    def wrapper(*args: Any, **kwargs: Any) -> None:
        if (inputs := kwargs.get("inputs")) is not None:
            inputs = tuple(inputs) if hasattr(inputs, "__next__") else inputs
            given = tree_leaves(inputs, is_leaf=lambda each: isinstance(each, torch.autograd.graph.GradientEdge))
            shards = [each.binding.shard for each in given if hasattr(each, "binding")]
            if name := next((shard.name for shard in shards if _is_sharded(shard.parameter)), None):
                what = f"backward(inputs=...) names {name}, a parameter that FSDP has sharded"
                raise ModelError(what, "freeze the other parameters with requires_grad_(False) instead")
            kwargs["inputs"] = [*given, *(shard.parameter for shard in shards)]
        return backward(*args, **kwargs)

    return wrapper


def offering_to_stand_ins(backward: Callable[..., None]) -> Callable[..., None]:
    """Let a split model's parameters carry out `backward(inputs=...)`. Only recent versions of PyTorch ask them."""

    @functools.wraps(backward)
    def wrapper(*args: Any, **kwargs: Any) -> None:
        if not (stand_ins := [each for each in kwargs.get("inputs") or () if hasattr(each, "binding")]):
            return backward(*args, **kwargs)
        tensors, *others = args
        kwargs |= dict(zip(("grad_tensors", "retain_graph", "create_graph"), others, strict=False))
        kwargs.setdefault("create_graph", False)
        torch.overrides.handle_torch_function(torch.autograd.backward, stand_ins, tensors, **kwargs)
        return None

    return wrapper


def _is_sharded(tensor: Any) -> bool:
    mesh = getattr(tensor, "device_mesh", None)
    return mesh is not None and "fsdp" in (mesh.mesh_dim_names or ())
