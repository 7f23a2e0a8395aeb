"""The optimizer and scheduler wrappers that `prepare` returns."""

import functools
from collections import defaultdict
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch
from torch import Tensor
from torch.optim.lr_scheduler import LRScheduler

from paceline.errors import ModelError, OptimizerError
from paceline.model.describe import is_standard
from paceline.model.optimizers.introspection import entries, usage
from paceline.train.exchange.interfaces import OptimizerHome
from paceline.train.exchange.optimizer_control import STEP_HOOKS
from paceline.train.optim import opacus_usage
from paceline.train.optim.custom_methods import OptimizerMethods
from paceline.train.optim.sparse_gradients import SparseGradients
from paceline.utils.torch_private import mark_stepped

AddGroup = Callable[[], list[Tensor]]
"""Adds a param group to the user's optimizer, and returns its parameters."""


class PreparedOptimizer(torch.optim.Optimizer):
    """An optimizer whose `step` exchanges gradients. It shares `inner`'s param groups, so schedulers work on either.

    Call `attach` for each training phase that it takes part in, and `detach` when that phase ends.

    Attributes:
        step_checks: Are called in each step. Unlike a pre-hook, they come after the closure.
    """

    is_prepared = True
    grad_scale: Tensor | None
    found_inf: Tensor

    def __init__(self, inner: torch.optim.Optimizer) -> None:
        super().__init__([dict(group) for group in inner.param_groups], getattr(inner, "defaults", {}))
        self.param_groups = inner.param_groups
        self._inner = inner
        self.step_checks: list[Callable[[], None]] = []
        self._step_supports_amp_scaling = True
        for name in STEP_HOOKS:
            getattr(self, name).update(vars(inner).get(name, {}))
        self._is_custom = not is_standard(inner)

    @staticmethod
    def unwrap(thing: Any) -> Any:
        """Return the user's optimizer inside a prepared one, and any other object as it is."""
        return thing._inner if isinstance(thing, PreparedOptimizer) else thing  # noqa: SLF001

    def attach(
        self,
        exchange: Callable[[bool], None],
        fetch_state: Callable[[], defaultdict[Tensor, Any]],
        tables: SparseGradients,
        forget: Callable[[], None],
        add_group: Callable[[AddGroup], object],
        home: OptimizerHome,
        switching_mode: Callable[[str], AbstractContextManager[object]] = nullcontext,
    ) -> None:
        """Connect the optimizer to a training phase.

        Args:
            exchange: Makes the step. Its argument says whether a loss scaler has skipped it.
            fetch_state: Returns the current state.
            tables: The gradients of the optimizer's sparse tables.
            forget: Reports a `zero_grad`.
            add_group: Starts another phase, and calls its argument to change the param groups in between.
            home: Where the optimizer steps.
            switching_mode: Surrounds the optimizer's `train()` and `eval()`, and provides their state.
        """
        self._switching_mode = switching_mode
        self._exchange = exchange
        self._fetch_state = fetch_state
        self._tables = tables
        self._forget = forget
        self._add_group = add_group
        self._methods = OptimizerMethods(self._inner, home)

    def detach(self) -> None:
        """Keep the state that was fetched last, and refuse further steps."""
        inner = self._inner
        self.attach(
            _refuse_step, lambda: inner.state, SparseGradients([]), lambda: None, lambda add: add(), "independent"
        )

    @property
    def state(self) -> defaultdict[Tensor, Any]:
        """The current optimizer state. Changes to it take effect at the next step."""
        return self._fetch_state()

    @state.setter
    def state(self, state: defaultdict[Tensor, Any]) -> None:
        if "_fetch_state" in self.__dict__:  # not while PyTorch's own constructor runs
            self._fetch_state()
            self._inner.state = state

    def state_dict(self) -> dict[str, Any]:
        """Return the state in the format of the user's class."""
        if type(self._inner).state_dict is torch.optim.Optimizer.state_dict:
            return super().state_dict()
        self._fetch_state()
        return self._inner.state_dict()

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Replace the state and the hyperparameters."""
        self._fetch_state()
        self._inner.load_state_dict(state_dict)
        self.param_groups = self._inner.param_groups

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Train more parameters from the next step on. Every worker must call it at the same step."""
        if "_inner" in self.__dict__:
            self._add_group(functools.partial(self._add_to_inner, param_group))
        else:  # PyTorch's own constructor runs
            super().add_param_group(param_group)

    def _add_to_inner(self, param_group: dict[str, Any]) -> list[Tensor]:
        self._inner.add_param_group(param_group)
        return list(self._inner.param_groups[-1]["params"])

    def __reduce__(self) -> Any:
        """Copy or pickle the user's optimizer, with its current state."""
        self._fetch_state()
        return self._inner.__reduce_ex__(2)

    def __getattr__(self, name: str) -> Any:
        """Forward the other attributes and methods of the user's optimizer."""
        if "_inner" not in self.__dict__ or name.startswith("__"):
            raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")
        found = getattr(self._inner, name)
        return functools.partial(self._call, name) if callable(found) else found

    def _call(self, name: str, /, *args: Any, **kwargs: Any) -> Any:
        if name in ("train", "eval"):
            with self._switching_mode(f"{name}{args}{kwargs}"):
                return self._methods.call(name, *args, **kwargs)
        self._fetch_state()  # the method may change the state
        return self._methods.call(name, *args, **kwargs)

    def __setattr__(self, name: str, value: Any) -> None:
        """Assign to the user's optimizer if the attribute is one of its settings."""
        is_ours = "_methods" not in vars(self) or name in vars(self) or hasattr(type(self), name)
        if not is_ours and self._is_custom and name in entries(vars(self._inner)):
            self._methods.assign(name, value)
        else:
            super().__setattr__(name, value)

    def step(self, closure: Any = None) -> Any:
        """Exchange the gradients and update the weights. Inside an accumulation window, only accumulate."""
        opacus_usage.warn(self)
        loss = None
        if closure is not None:
            with torch.enable_grad():
                loss = closure()
        for check in self.step_checks:
            check()
        if self._is_custom:
            usage(self._inner).takes_closure = closure is not None
        self._exchange(hasattr(self, "found_inf") and not self._unscale())
        mark_stepped(self._inner)  # schedulers warn without it
        if self._is_custom:
            self._methods.mark_used()
        return loss

    def zero_grad(self, set_to_none: bool = True) -> None:
        """Reset the gradients, including those of sparse tables."""
        if type(self._inner).zero_grad is torch.optim.Optimizer.zero_grad:
            # PyTorch's foreach path rejects a split model's mix of DTensors and plain tensors.
            for parameter in (each for group in self.param_groups for each in group["params"]):
                if set_to_none:
                    parameter.grad = None
                elif (gradient := parameter.grad) is not None:
                    (gradient.detach_() if gradient.grad_fn else gradient.requires_grad_(False)).zero_()
        elif set_to_none:
            self._inner.zero_grad()  # some overrides take no argument
        else:
            self._inner.zero_grad(set_to_none=False)
        if self._is_custom:
            self._methods.mark_used()
        self._tables.clear()
        self._forget()

    def _unscale(self) -> bool:
        """Unscale the gradients for a GradScaler, and return False if they overflowed.

        Left to itself, the scaler would skip `step()` on overflow while the other workers wait for it.
        """
        if self.grad_scale is None and self._tables:
            raise ModelError(
                "GradScaler.unscale_() of a model with sparse tables, whose gradients it does not see",
                "leave it to scaler.step(optimizer), and clip with worker.clip_grad_norm_",
            )
        if self.found_inf.item():
            self._tables.clear()
            return False
        gradients = [p.grad for group in self.param_groups for p in group["params"] if p.grad is not None]
        if self.grad_scale is None:  # the script has called unscale_() itself, which raises no version counter
            torch.autograd.graph.increment_version(gradients)
            return True
        factor = 1.0 / self.grad_scale.item()
        for gradient in gradients:
            gradient.mul_(factor)
        self._tables.scale(factor)
        return True


def _refuse_step(_skipped: bool) -> None:
    raise OptimizerError(
        "step() of an optimizer whose training phase has ended, because prepare() was called again without it",
        "prepare all models and optimizers that train together in one call",
    )


class PreparedScheduler:
    """A learning-rate scheduler that advances once per step, instead of once per micro-batch."""

    def __init__(self, inner: LRScheduler, is_due: Callable[[], bool]) -> None:
        self._inner = inner
        self._is_due = is_due

    @staticmethod
    def unwrap(thing: Any) -> Any:
        """Return the user's scheduler inside a prepared one, and any other object as it is."""
        return thing._inner if isinstance(thing, PreparedScheduler) else thing  # noqa: SLF001

    def step(self, *args: Any, **kwargs: Any) -> None:
        if self._is_due():
            self._inner.step(*args, **kwargs)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._inner, name)
