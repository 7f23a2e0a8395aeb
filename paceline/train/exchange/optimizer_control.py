"""Clip gradients, step the script's own optimizer on a worker, and checkpoint its state."""

import contextlib
import functools
import inspect
import threading
from collections import OrderedDict
from collections.abc import Iterable
from typing import Any

import torch
from torch.nn import utils

from paceline.errors import OptimizerError
from paceline.model.describe import is_standard
from paceline.model.optimizers import introspection as custom
from paceline.model.optimizers.fused_kernels import align_state, safe_kernels
from paceline.model.optimizers.snapshot import restore, snapshot
from paceline.model.replica.cpu import Replica
from paceline.model.spec import FROZEN
from paceline.model.tensor_bytes import as_bytes, from_bytes
from paceline.protocol.clipping import NORM_EPSILON, clip_factor
from paceline.train.exchange.interfaces import Contribution
from paceline.utils.torch_private import STEP_POST_HOOKS, STEP_PRE_HOOKS, foreach_mul_

ONE_PASS = "use an optimizer that needs one backward pass and one step(), such as torch.optim.SGD or AdamW"

STEP_HOOKS = (STEP_PRE_HOOKS, STEP_POST_HOOKS)

_clip_with_norm = utils.clip_grads_with_norm_
"""PyTorch's function, bound before a worker patches it."""

_stepping: set[int] = set()
"""The threads that are inside `step_optimizer`."""


def clip_(
    gradients: Iterable[torch.Tensor],
    norm: torch.Tensor | float | None = None,
    max_norm: float | None = None,
    max_value: float | None = None,
    if_nan: float = 1.0,
) -> None:
    """Clip this process's share of a gradient in place, by norm and then by value, as `torch.nn.utils` does.

    Args:
        gradients: The tensors to change.
        norm: The norm of the whole gradient, which the caller has summed over the ranks. None skips `max_norm`.
        max_norm: The limit of that norm, if any.
        max_value: The limit of each element, if any.
        if_nan: The factor to apply if the norm is not a number.
    """
    factor = 1.0 if norm is None or max_norm is None else clip_factor(max_norm, norm, if_nan)
    if factor == 1 and max_value is None:
        return
    tensors = list(gradients)
    if factor != 1:
        _scale_(tensors, factor)
    if max_value is not None:
        for gradient in tensors:
            gradient.clamp_(-max_value, max_value)


def _scale_(tensors: Iterable[torch.Tensor], factor: float) -> None:
    """Multiply tensors in place, with one kernel for the plain ones of full precision.

    `_foreach_mul_` rejects a mix with DTensors. On a CPU, it also rounds half precision differently from `mul_`, so
    replicas on unlike devices could drift apart.
    """
    together = []
    for tensor in tensors:
        if type(tensor) is torch.Tensor and tensor.itemsize >= 4:
            together.append(tensor)
        else:
            tensor.mul_(factor)
    if together:
        foreach_mul_(together, factor)


def finite_norm(replica: Replica, contribution: Contribution) -> torch.Tensor | None:
    """Return the clipping norm of the parameters' own dense gradients if it is finite, which proves that they are.

    This takes one pass and one wait for the device. None means that each gradient must be checked.
    """
    gradients = [
        gradient
        for index, tensor in enumerate(replica.spec.tensors)
        if tensor.optimizer_index == contribution.part and tensor.group != FROZEN
        if (gradient := replica.gradient(index)) is not None
    ]
    if contribution.gradients is not None or any(gradient.layout is not torch.strided for gradient in gradients):
        return None
    norm = utils.get_total_norm([*gradients, *contribution.co_clipped.values()])
    return norm if norm.isfinite() else None


@torch.no_grad()
def clip_and_step(
    optimizer: torch.optim.Optimizer, replica: Replica, contribution: Contribution, norm: torch.Tensor | None = None
) -> None:
    """Clip the contribution's gradients and step this worker's model. `norm` is their norm, if it is known already."""
    tensors = [
        (tensor.name, replica.parameter(index))
        for index, tensor in enumerate(replica.spec.tensors)
        if tensor.optimizer_index == contribution.part and tensor.group != FROZEN
    ]
    if contribution.gradients is not None:
        for name, parameter in tensors:
            found = contribution.gradients.get(name)
            parameter.grad = None if found is None else found.to(parameter.dtype)
    parameters = [parameter for _, parameter in tensors if parameter.grad is not None]
    gradients = [parameter.grad for parameter in parameters if parameter.grad is not None]
    if contribution.max_norm is not None:
        if norm is None:
            norm = utils.get_total_norm([*gradients, *contribution.co_clipped.values()])
        if not (norm.is_cpu and norm + NORM_EPSILON < contribution.max_norm):  # otherwise the factor is 1
            _clip_with_norm(parameters, contribution.max_norm, norm)  # Unlike `clip_`, it does not wait for a GPU.
    clip_(gradients, max_value=contribution.max_value)
    step_optimizer(optimizer)


def step_optimizer(optimizer: torch.optim.Optimizer) -> None:
    """Step an optimizer without its hooks, which the script's `PreparedOptimizer` has already run."""
    hooks = {name: vars(optimizer)[name] for name in STEP_HOOKS if name in vars(optimizer)}
    vars(optimizer).update({name: OrderedDict() for name in hooks})
    _stepping.add(threading.get_ident())
    try:
        with contextlib.ExitStack() as stack:
            if is_standard(optimizer):
                stack.enter_context(safe_kernels(optimizer))
                optimizer.step()
            else:
                for each in custom.nested(optimizer):
                    stack.enter_context(safe_kernels(each))
                _custom_step(optimizer)
    finally:
        _stepping.discard(threading.get_ident())
        vars(optimizer).update(hooks)


def _custom_step(optimizer: Any) -> None:
    with custom.recording(optimizer):
        if custom.usage(optimizer).takes_closure and "closure" in inspect.signature(optimizer.step).parameters:
            optimizer.step(closure=functools.partial(_spent_closure, type(optimizer).__name__, WeightSample(optimizer)))
        else:
            optimizer.step()


def _spent_closure(name: str, sample: WeightSample) -> None:
    """Replace the script's closure, which has run already. Raises OptimizerError if it is needed at other weights."""
    if sample.has_changed():
        raise OptimizerError(f"{name}.step() evaluates its closure at other weights, which is not averaged", ONE_PASS)


class WeightSample:
    """Detects that an optimizer has moved its weights, from a few elements of each parameter."""

    ELEMENTS = 64

    def __init__(self, optimizer: torch.optim.Optimizer) -> None:
        self._parameters = custom.parameters_of(optimizer)
        self._before = self._take()

    def _take(self) -> list[torch.Tensor]:
        return [p.detach().flatten()[:: max(1, p.numel() // self.ELEMENTS)].nan_to_num() for p in self._parameters]

    def has_changed(self) -> bool:
        """Return True if a sampled weight differs by now."""
        return not all(map(torch.equal, self._before, self._take()))


def is_exchange_stepping() -> bool:
    """Return whether this thread is inside `step_optimizer`."""
    return threading.get_ident() in _stepping


class LocalOptimizerState:
    """Checkpoints a worker's own optimizer state. Loading that of another class raises OptimizerError."""

    def __init__(self, optimizer: torch.optim.Optimizer) -> None:
        self._optimizer = optimizer

    def state_dict(self) -> Any:
        if not is_standard(self._optimizer):
            data = snapshot(self._optimizer)
            return {"of": type(self._optimizer).__name__, "snapshot": from_bytes(data, torch.uint8, [len(data)])}
        return {"of": type(self._optimizer).__name__, "state": self._optimizer.state_dict()["state"]}

    def load_state_dict(self, state: Any) -> None:
        if state["of"] != (now := type(self._optimizer).__name__):
            raise OptimizerError(
                f"the run was saved with {state['of']}, but resumes with {now}", "use the same optimizer class"
            )
        if "snapshot" in state:
            restore(self._optimizer, as_bytes(state["snapshot"]))
            return
        groups = self._optimizer.param_groups  # schedulers and the prepared wrapper share these dicts
        self._optimizer.load_state_dict(self._optimizer.state_dict() | {"state": state["state"]})
        self._optimizer.param_groups = groups
        align_state(self._optimizer)
