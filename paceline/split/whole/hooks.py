"""Show the script's gradient hooks the gradient of a whole batch, when its passes run in parts."""

import contextlib
import functools
import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain
from typing import Any, NamedTuple

import torch
from torch import Tensor

from paceline.split.whole.scope import using_shards
from paceline.utils.torch_private import get_tensor_hooks


class ScriptHook:
    """Wraps a hook that the script has registered on a parameter, so that it can be postponed."""

    def __init__(self, hook: Callable[[Tensor], Any]) -> None:
        self.hook = hook
        self.is_postponed = False
        _script_hooks.add(self)

    def __call__(self, tensor: Tensor) -> Any:
        return None if self.is_postponed else self.hook(tensor)

    def along(self, hook: Callable[[Tensor], Any]) -> Callable[[Tensor], Any]:
        """Return `hook` in a form that is skipped while this one is postponed."""

        @functools.wraps(hook)
        def unless_postponed(tensor: Tensor) -> Any:
            return None if self.is_postponed else hook(tensor)

        return unless_postponed


_script_hooks = weakref.WeakSet[ScriptHook]()
"""All that exist. Most scripts have none, which saves a search of the parameters in each pass."""


class _Hooked(NamedTuple):
    """A parameter with the hooks that run before and after an accumulation."""

    parameter: Tensor
    before: list[ScriptHook]
    after: list[ScriptHook]


class PostponedHooks:
    """Calls the script's hooks once, on the sum of the gradients that the parameters receive in a block.

    Attributes:
        earlier: During the block, the gradients that the hooked parameters had before it.
    """

    def __init__(self) -> None:
        self.earlier: dict[Tensor, Tensor | None] = {}
        self._hooked: list[_Hooked] = []

    @contextlib.contextmanager
    def during(self, parameters: Sequence[Tensor]) -> Iterator[None]:
        """Surround some of a backward pass. Inside another such block, the hooks wait for that one's end."""
        if self._hooked:
            yield
            return
        self._postpone(parameters)
        try:
            yield
            self._call()
        finally:  # An exception must not lose the gradients of earlier passes.
            self._release()

    @contextlib.contextmanager
    def interrupted(self) -> Iterator[None]:
        """Surround a backward pass that the script starts inside another. Each calls the hooks, as in one process."""
        parameters = [each.parameter for each in self._hooked]
        self._call()
        try:
            yield
        finally:
            self._postpone(parameters)

    def _postpone(self, parameters: Sequence[Tensor]) -> None:
        for parameter in parameters:
            before, after = map(_own, get_tensor_hooks(parameter))
            if before or after:
                self._hooked.append(_Hooked(parameter, before, after))
                self.earlier[parameter] = parameter.grad
                parameter.grad = None
            for hook in before + after:
                hook.is_postponed = True

    def _release(self) -> list[_Hooked]:
        """Let the hooks run again, and give the parameters their earlier gradients."""
        hooked = self._hooked
        self._hooked = []
        for each in hooked:
            each.parameter.grad = self.earlier.pop(each.parameter)
            for hook in each.before + each.after:
                hook.is_postponed = False
        return hooked

    @torch.no_grad()
    @using_shards()
    def _call(self) -> None:
        terms = [each.parameter.grad for each in self._hooked]
        hooked = self._release()  # A hook may read another parameter's gradient, or raise.
        for (parameter, before, after), gradient in zip(hooked, terms, strict=True):
            if gradient is None:
                continue
            for hook in before:
                gradient = gradient if (changed := hook(gradient)) is None else changed
            parameter.grad = gradient if parameter.grad is None else parameter.grad.add_(gradient)
            for hook in after:
                hook(parameter)


def has_script_hooks(parameters: Iterable[Tensor]) -> bool:
    """Return whether the script has a gradient hook on a parameter. Every pass asks, so the loops run in C."""
    if not _script_hooks:
        return False
    tables = filter(None, chain.from_iterable(map(get_tensor_hooks, parameters)))
    return ScriptHook in map(type, chain.from_iterable(each.values() for each in tables))


def _own(table: dict[int, Any] | None) -> list[ScriptHook]:
    return [hook for hook in (table or {}).values() if isinstance(hook, ScriptHook)]
