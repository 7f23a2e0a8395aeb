"""Call the extra methods of a custom optimizer, such as `train()` and `eval()`, where that keeps workers consistent."""

import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.overrides import TorchFunctionMode

from paceline.errors import OptimizerError
from paceline.model.describe import is_standard
from paceline.model.optimizers import introspection as custom
from paceline.model.stand_in import StandIn
from paceline.train.exchange.interfaces import OptimizerHome
from paceline.train.exchange.optimizer_control import ONE_PASS, WeightSample
from paceline.utils.torch_private import version_of

SYNCHRONOUS = 'use when = "bsp" and every = 1 with via = "servers" or "allreduce", without codec or rebuild_on_servers'


class OptimizerMethods:
    """Forwards calls and assignments to the script's optimizer, which runs at `home`."""

    def __init__(self, optimizer: Optimizer, home: OptimizerHome) -> None:
        self._optimizer = optimizer
        self._home = home
        self._used: list[tuple[weakref.ref[Tensor], int]] = []

    def mark_used(self) -> None:
        """Record that no step waits for the present gradients."""
        self._used = [(weakref.ref(gradient), version_of(gradient)) for gradient in self._gradients()]

    def _gradients(self) -> list[Tensor]:
        """Leave out a split model's. They are the whole worker's, and reading them may wait for other ranks."""
        parameters = (p for p in custom.parameters_of(self._optimizer) if not isinstance(p, StandIn))
        return [p.grad for p in parameters if p.grad is not None]

    def _has_new_gradients(self) -> bool:
        used = {(id(gradient()), version) for gradient, version in self._used}
        return any((id(gradient), version_of(gradient)) not in used for gradient in self._gradients())

    def assign(self, name: str, value: Any) -> None:
        """Set an attribute. Raises OptimizerError if the servers run a copy."""
        self._check_reachable(f"setting {type(self._optimizer).__name__}.{name}")
        setattr(self._optimizer, name, value)

    def call(self, name: str, /, *args: Any, **kwargs: Any) -> Any:
        """Call a method.

        Raises:
            OptimizerError: The method could use this worker's own gradient, the servers run a copy of the optimizer,
                or the method moves weights by state that differs between workers.
        """
        optimizer = self._optimizer
        is_mode = name in ("train", "eval")
        what = f"{type(optimizer).__name__}.{name}()"
        if not is_mode and self._has_new_gradients():
            raise _own_gradient(what)
        self._check_reachable(what)
        sample = WeightSample(optimizer) if self._home == "independent" else None
        if sample and is_mode and any("train_mode" in space for space in custom.namespaces(optimizer)):
            raise _own_state(what)  # schedule-free: fail at the first train(), not at the eval() after training
        with custom.recording(optimizer), nullcontext() if is_mode else _NoGradients(what):
            result = getattr(optimizer, name)(*args, **kwargs)
        if sample and sample.has_changed():
            raise _own_state(what)
        if is_mode and hasattr(optimizer, "train") and hasattr(optimizer, "eval"):
            custom.usage(optimizer).is_evaluating = name == "eval" or False in (*args, *kwargs.values())
        return result

    def _check_reachable(self, what: str) -> None:
        if self._home == "servers":
            raise OptimizerError(f"{what} would not reach the servers' copy of the optimizer", SYNCHRONOUS)


class _NoGradients(TorchFunctionMode):
    """Raises OptimizerError when code reads a gradient: after a step, `.grad` still holds this worker's own."""

    def __init__(self, what: str) -> None:
        super().__init__()
        self._what = what

    def __torch_function__(self, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        if result is not None and getattr(func, "__self__", None) is Tensor.grad:
            raise _own_gradient(self._what)
        return result


def _own_gradient(what: str) -> OptimizerError:
    return OptimizerError(
        f"{what} would see this worker's own gradient: gradients are averaged only within step()",
        f"call it after zero_grad() if it needs no gradient; otherwise {ONE_PASS}",
    )


def _own_state(what: str) -> OptimizerError:
    return OptimizerError(f"{what} moves the weights by optimizer state, which differs between workers", SYNCHRONOUS)


@contextmanager
def following_weights(optimizers: Sequence[Optimizer]) -> Iterator[None]:
    """Update copies of the weights in optimizer state, such as Lookahead's, after this block has replaced the weights.

    A state entry is such a copy if it equals its parameter for all parameters, and not all of them are zero.
    """
    copies = []
    for optimizer in (each for outer in optimizers for each in custom.nested(outer) if not is_standard(each)):
        states = [(p, optimizer.state[p]) for p in custom.parameters_of(optimizer) if optimizer.state.get(p)]
        for key in states[0][1] if any(p.any() for p, _ in states) else ():
            if all(isinstance(s.get(key), Tensor) and torch.equal(s[key].to(p), p) for p, s in states):
                copies += [(state[key], p) for p, state in states]
    yield
    for copy, parameter in copies:
        copy.detach().copy_(parameter.detach())
