"""The user's optimizer and schedulers, as they stand in the loop after `prepare`: the step is the exchange."""

from __future__ import annotations

import functools
from collections import defaultdict
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.optim.lr_scheduler import LRScheduler

from paceline.errors import ModelError, OptimizerError
from paceline.exchange.core import OptimizerHome
from paceline.exchange.own_optimizer import STEP_HOOKS
from paceline.state.custom_optimizer import entries, usage
from paceline.state.describe import is_standard
from paceline.train.optimizer_methods import OptimizerMethods
from paceline.train.tables import Tables


class PreparedOptimizer(torch.optim.Optimizer):
    """Shares the param groups of the user's optimizer, so that schedulers built on either change both. `exchange` makes
    the step, or (with True) lets others make theirs without this worker; `look` brings the optimizer's state; `tables`
    have gradients of their own. `forget` is called when the gradients so far will not be used. `home` says where the
    user's optimizer steps."""

    is_prepared = True
    grad_scale: Tensor | None
    found_inf: Tensor

    def __init__(
        self,
        inner: torch.optim.Optimizer,
        exchange: Callable[[bool], None],
        look: Callable[[], defaultdict[Tensor, Any]],
        tables: Tables,
        forget: Callable[[], None],
        home: OptimizerHome,
    ) -> None:
        super().__init__([dict(group) for group in inner.param_groups], getattr(inner, "defaults", {}))
        self.param_groups = inner.param_groups
        self._inner = inner
        self._exchange = exchange
        self._look = look
        self._tables = tables
        self._forget = forget
        self._step_supports_amp_scaling = True
        for name in STEP_HOOKS:
            getattr(self, name).update(vars(inner).get(name, {}))
        self._is_custom = not is_standard(inner)
        self._methods = OptimizerMethods(inner, home)

    @property
    def state(self) -> defaultdict[Tensor, Any]:
        """The optimizer's state as it stands. What the script changes in it holds from the next step on."""
        return self._look()

    @state.setter
    def state(self, state: defaultdict[Tensor, Any]) -> None:
        if "_look" in self.__dict__:  # not while PyTorch's own constructor runs
            self._look()
            self._inner.state = state

    def state_dict(self) -> dict[str, Any]:
        """Return the state in the format of the user's class."""
        if type(self._inner).state_dict is torch.optim.Optimizer.state_dict:
            return super().state_dict()
        self._look()
        return self._inner.state_dict()

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Take state and hyperparameters, as `state_dict` gave them, in place of what is there."""
        self._look()
        self._inner.load_state_dict(state_dict)
        self.param_groups = self._inner.param_groups

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        if "_inner" in self.__dict__:  # not while PyTorch's own constructor runs
            what = "add_param_group() after prepare(): others would not hear of what it trains"
            raise OptimizerError(what, "add all param groups before prepare(); lr = 0 keeps one as it is until then")
        super().add_param_group(param_group)

    def __reduce__(self) -> Any:
        """A copy or pickle is one of the user's optimizer, with its state."""
        self._look()
        return self._inner.__reduce_ex__(2)

    def __getattr__(self, name: str) -> Any:
        """Forward the other attributes and methods of the user's optimizer."""
        if "_inner" not in self.__dict__ or name.startswith("__"):
            raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")
        found = getattr(self._inner, name)
        return functools.partial(self._call, name) if callable(found) else found

    def _call(self, name: str, /, *args: Any, **kwargs: Any) -> Any:
        self._look()  # the method may change the state
        return self._methods.call(name, *args, **kwargs)

    def __setattr__(self, name: str, value: Any) -> None:
        """Assign to the user's optimizer if the attribute is one of its settings."""
        is_ours = "_methods" not in vars(self) or name in vars(self) or hasattr(type(self), name)
        if not is_ours and self._is_custom and name in entries(vars(self._inner)):
            self._methods.assign(name, value)
        else:
            super().__setattr__(name, value)

    def step(self, closure: Any = None) -> Any:
        """Contribute the gradients, wait to be let on, and take the new values in; within an accumulation window, only
        keep them. Raises what ended the run."""
        loss = None
        if closure is not None:
            with torch.enable_grad():
                loss = closure()
        if self._is_custom:
            usage(self._inner).takes_closure = closure is not None
        self._exchange(hasattr(self, "found_inf") and not self._unscale())
        self._inner._opt_called = True  # type: ignore[attr-defined]  # what schedulers look at, before they warn
        if self._is_custom:
            self._methods.mark_used()
        return loss

    def zero_grad(self, set_to_none: bool = True) -> None:
        """Forget the gradients, those of tables too."""
        if type(self._inner).zero_grad is torch.optim.Optimizer.zero_grad:
            super().zero_grad(set_to_none)
        elif set_to_none:
            self._inner.zero_grad()  # some overrides take no argument
        else:
            self._inner.zero_grad(set_to_none=False)
        if self._is_custom:
            self._methods.mark_used()
        self._tables.clear()
        self._forget()

    def _unscale(self) -> bool:
        """What a GradScaler leaves to an optimizer that wants to know of the steps it leaves out, as others wait for
        them. False when a gradient is not finite, and the step is to be left out. Raises ModelError when the gradients
        of a model with tables, which it does not see, were unscaled before."""
        if self.grad_scale is None and self._tables:
            raise ModelError(
                "GradScaler.unscale_() of a model with sparse tables, whose gradients it does not see",
                "leave it to scaler.step(optimizer), and clip with worker.clip_grad_norm_",
            )
        if self.found_inf.item():
            self._tables.clear()
            return False
        gradients = [p.grad for group in self.param_groups for p in group["params"] if p.grad is not None]
        if self.grad_scale is None:  # the script has called unscale_() itself, which leaves no trace
            torch.autograd.graph.increment_version(gradients)
            return True
        factor = 1.0 / self.grad_scale.item()
        for gradient in gradients:
            gradient.mul_(factor)
        self._tables.scale(factor)
        return True


class PreparedScheduler:
    """A learning-rate scheduler that moves once a step, not once a micro-batch of an accumulation window."""

    def __init__(self, inner: LRScheduler, is_due: Callable[[], bool]) -> None:
        self._inner = inner
        self._is_due = is_due

    def step(self, *args: Any, **kwargs: Any) -> None:
        if self._is_due():
            self._inner.step(*args, **kwargs)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._inner, name)
