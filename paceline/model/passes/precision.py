"""Mixed precision for an unchanged model: float32 master weights, and autocast around every call into the model."""

import copy
import dataclasses
import itertools
import threading
from collections.abc import Iterable, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.checkpoint import checkpoint

from paceline.errors import ModelError
from paceline.model.passes.blocks import has_forward
from paceline.model.passes.fast_path import avoid_fast_path
from paceline.model.passes.forward_wrapper import ForwardWrapper
from paceline.utils.torch_private import is_in_backward, tree_flatten, tree_unflatten

DTYPES = {"bf16": torch.bfloat16, "fp16": torch.float16}
HALF = tuple(DTYPES.values())

MATMUL_LAYERS = frozenset({"Linear", "Conv1D", "Conv1d", "Conv2d", "Conv3d"})
"""Classes that cast their input and weight under autocast. `Conv1D` is GPT-2's linear layer."""

_thread = threading.local()
"""`is_inside` is True during a call into a model."""


def master_dtypes(model: nn.Module, optimizers: Sequence[Optimizer], precision: str) -> dict[str, torch.dtype]:
    """Return the new dtypes of the parameters and buffers that `widen` changes, by name.

    A frozen matrix in the compute dtype needs no master copy. Raises ModelError for a float64 model.
    """
    if precision not in DTYPES:
        return {}
    if {parameter.dtype for parameter in model.parameters()} == {torch.float64}:
        what = f'precision = "{precision}" for a float64 model, which autocast leaves in float64'
        raise ModelError(what, "call model.float(), or leave `precision` out")
    held = {parameter for each in optimizers for group in each.param_groups for parameter in group["params"]}
    frozen = {p for p in model.parameters() if not p.requires_grad and p not in held and p.dtype == DTYPES[precision]}
    return {
        name: torch.float32
        for name, tensor in itertools.chain(model.named_parameters(), model.named_buffers())
        if tensor.dtype in HALF and not (tensor in frozen and tensor.ndim > 1)
    }


def widen(model: nn.Module, optimizers: Sequence[Optimizer], precision: str) -> None:
    """Cast half-precision weights and their optimizer state to float32 in place, so that small updates count."""
    tensors: dict[str, Tensor] = dict(itertools.chain(model.named_parameters(), model.named_buffers()))
    for name, dtype in master_dtypes(model, optimizers, precision).items():
        tensor = tensors[name]
        tensor.data, tensor.grad = tensor.detach().to(dtype), _to_float32(tensor.grad)
        for optimizer in optimizers:
            if state := getattr(optimizer, "state", {}).get(tensor):
                state.update(_to_float32(state))


def apply_autocast(model: nn.Module, precision: str, split_blocks: Iterable[nn.Module] = ()) -> None:
    """Run calls of the model or of any submodule under autocast, and return their outputs in float32.

    `split_blocks` are the blocks of a model that is split over ranks. They keep no half-precision weights for backward.
    """
    if precision not in DTYPES:
        return
    avoid_fast_path(model)
    in_blocks = {module for block in split_blocks for module in block.modules()}
    for module in model.modules():
        parameter = next(module.parameters(), None)
        if parameter is None or not has_forward(module):
            continue
        if module in in_blocks and type(module).__name__ in MATMUL_LAYERS and not any(module.children()):
            _RecastWeights(module)
        _Autocast(module, DTYPES[precision], caches=not in_blocks)


class _Autocast(ForwardWrapper):
    """Only the outermost call enters autocast, so a region in which the model disables autocast stays in float32."""

    def __init__(self, module: nn.Module, dtype: torch.dtype, caches: bool) -> None:
        super().__init__(module)
        self._dtype = dtype
        self._caches = caches
        self._is_entry_point = False

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        if getattr(_thread, "is_inside", False):
            return self.__wrapped__(*args, **kwargs)
        device = next(self.module.parameters()).device.type
        enters = self._needs_autocast(device)
        _thread.is_inside = True
        try:
            if not enters:
                return self.__wrapped__(*args, **kwargs)
            with torch.autocast(device, self._dtype, cache_enabled=self._caches):
                output = self.__wrapped__(*args, **kwargs)
        finally:
            _thread.is_inside = False
        return _to_float32(output)

    def _needs_autocast(self, device: str) -> bool:
        is_enabled = torch.is_autocast_enabled(device)
        if not torch.compiler.is_compiling():
            if is_in_backward():
                # A checkpoint repeats the call during backward, and has restored the autocast state around it.
                return self._is_entry_point and not is_enabled
            self._is_entry_point = True
        if is_enabled and (own := torch.get_autocast_dtype(device)) != self._dtype:
            what = f"the script calls the model under autocast to {own}, but the job's `precision` is {self._dtype}"
            raise ModelError(what, "remove the script's autocast, or leave `precision` out")
        return not is_enabled


class _RecastWeights(ForwardWrapper):
    """Casts a layer's weight again during backward.

    Autograd would otherwise keep the half-precision copy: the whole model on each FSDP rank, or one copy for each
    micro-batch in a pipeline. The checkpoint stops as soon as it has the operands, so it does not multiply again.
    """

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        if len(args) != 1 or kwargs or not torch.is_grad_enabled():
            return self.__wrapped__(*args, **kwargs)
        device = args[0].device.type
        if not torch.is_autocast_enabled(device):
            return self.__wrapped__(*args)
        inputs = args[0].to(torch.get_autocast_dtype(device))
        return checkpoint(self.__wrapped__, inputs, use_reentrant=False, preserve_rng_state=False)


def _to_float32(value: Any) -> Any:
    """Cast the half-precision tensors in nested containers and dataclasses. Return `value` itself if it has none."""
    if isinstance(value, Tensor):
        return value.float() if value.dtype in HALF else value
    leaves, structure = tree_flatten(value)
    if not structure.is_leaf():
        cast = [_to_float32(leaf) for leaf in leaves]
        return value if all(a is b for a, b in zip(cast, leaves, strict=True)) else tree_unflatten(cast, structure)
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        fields = {field.name: getattr(value, field.name, None) for field in dataclasses.fields(value)}
        if (widened := _to_float32(fields)) is not fields:
            value = copy.copy(value)
            for name, item in widened.items():
                object.__setattr__(value, name, item)  # it may be frozen
    return value
