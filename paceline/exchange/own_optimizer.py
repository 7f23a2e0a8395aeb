"""The user's optimizers on the model that is trained with others: only the exchange lets them step."""

from __future__ import annotations

import threading
import weakref
from collections import OrderedDict
from typing import Any

import torch
from torch import nn
from torch.nn import utils
from torch.optim.optimizer import register_optimizer_step_pre_hook

from paceline.errors import OptimizerError
from paceline.exchange.core import Contribution
from paceline.state.fused import align_state, safe_kernels
from paceline.state.replica import Replica
from paceline.watch.records import NOTICE, notice

_clip_with_norm = utils.clip_grads_with_norm_
"""PyTorch's function, bound before a worker patches it."""

_stepping: set[int] = set()
"""The optimizers, by identity, that step for an exchange now."""

_threads: weakref.WeakKeyDictionary[threading.Thread, weakref.ref[nn.Module]] = weakref.WeakKeyDictionary()
"""Of each thread that runs a worker's script, the model that it has prepared."""

_prepared: dict[int, weakref.ref[nn.Module]] = {}
"""Of each parameter that is trained with others, by identity, the model."""


@torch.no_grad()
def clip_and_step(optimizer: torch.optim.Optimizer, replica: Replica, contribution: Contribution) -> None:
    """An optimizer's step on this worker's model, with the contribution's gradients, clipped as it says."""
    tensors = [
        (tensor.name, replica.parameter(index))
        for index, tensor in enumerate(replica.spec.tensors)
        if tensor.part == contribution.part
    ]
    if contribution.gradients is not None:
        for name, parameter in tensors:
            found = contribution.gradients.get(name)
            parameter.grad = None if found is None else found.to(parameter.dtype)
    parameters = [parameter for _, parameter in tensors if parameter.grad is not None]
    gradients = [parameter.grad for parameter in parameters if parameter.grad is not None]
    if contribution.max_norm is not None:
        _clip_with_norm(parameters, contribution.max_norm, utils.get_total_norm(gradients))
    if contribution.max_value is not None:
        for gradient in gradients:
            gradient.clamp_(-contribution.max_value, contribution.max_value)
    step(optimizer)


def step(optimizer: torch.optim.Optimizer) -> None:
    """Let a prepared optimizer step. Its hooks have been called for the one that stands in the loop."""
    hooks = optimizer._optimizer_step_pre_hooks, optimizer._optimizer_step_post_hooks
    optimizer._optimizer_step_pre_hooks, optimizer._optimizer_step_post_hooks = OrderedDict(), OrderedDict()
    _stepping.add(id(optimizer))
    try:
        with safe_kernels(optimizer):
            optimizer.step()
    finally:
        _stepping.discard(id(optimizer))
        optimizer._optimizer_step_pre_hooks, optimizer._optimizer_step_post_hooks = hooks


def refuse_others(model: nn.Module) -> None:
    """From now on, a step on parameters of `model` that is no exchange's raises OptimizerError: that of an optimizer
    which was given to `prepare`, or of one that the script makes later."""
    _prepared.update(dict.fromkeys(map(id, model.parameters()), weakref.ref(model)))
    _threads[threading.current_thread()] = weakref.ref(model)


def _look(optimizer: torch.optim.Optimizer, *_: object) -> None:
    if id(optimizer) in _stepping or hasattr(optimizer, "is_prepared"):
        return
    found = (_prepared.get(id(parameter)) for group in optimizer.param_groups for parameter in group["params"])
    if any(model is not None and model() is not None for model in found):
        raise OptimizerError(
            f"step() of a plain {type(optimizer).__name__} on the prepared model: it would train this worker alone",
            "use the optimizer that prepare() gave back, as in model, optimizer, loader = worker.prepare(...), and "
            "change its param_groups where it shall go on otherwise",
        )
    training = _threads.get(threading.current_thread())
    if training is not None and training() is not None:
        notice(
            f"{NOTICE}{type(optimizer).__name__} steps on parameters that prepare() was not given: each worker trains "
            "them alone. Give that model and its optimizer to prepare() too where the workers shall share them"
        )


class Moments:
    """The state of an optimizer, which each worker has its own of. `load_state_dict` raises OptimizerError for that of
    another kind."""

    def __init__(self, optimizer: torch.optim.Optimizer) -> None:
        self._optimizer = optimizer

    def state_dict(self) -> Any:
        return {"of": type(self._optimizer).__name__, "state": self._optimizer.state_dict()["state"]}

    def load_state_dict(self, state: Any) -> None:
        if state["of"] != (now := type(self._optimizer).__name__):
            raise OptimizerError(
                f"the run was saved with {state['of']}, and goes on with {now}", "resume with the same"
            )
        groups = self._optimizer.param_groups  # which schedules, and what stands in the loop, have too
        self._optimizer.load_state_dict(self._optimizer.state_dict() | {"state": state["state"]})
        self._optimizer.param_groups = groups
        align_state(self._optimizer)


register_optimizer_step_pre_hook(_look)  # once: another thread may be at a step of its own
