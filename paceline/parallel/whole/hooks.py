"""Show the script's gradient hooks the gradient of a whole batch, when its passes run in parts."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Iterator
from itertools import chain
from operator import attrgetter
from typing import Any

import torch
from torch import Tensor

_hook_tables = attrgetter("_backward_hooks", "_post_accumulate_grad_hooks")


class ScriptHook:
    """Wraps a hook that the script has registered on a parameter, so that it can be postponed."""

    def __init__(self, hook: Callable[[Tensor], Any]) -> None:
        self.hook, self.is_postponed = hook, False

    def __call__(self, tensor: Tensor) -> Any:
        return None if self.is_postponed else self.hook(tensor)


@contextlib.contextmanager
def postponed_hooks(parameters: Iterable[Tensor]) -> Iterator[None]:
    """Call the script's hooks once, on the sum of the gradients that these parameters receive in the block."""
    tables = [(each, _own(each._backward_hooks), _own(each._post_accumulate_grad_hooks)) for each in parameters]
    hooked = [(each, each.grad, before, after) for each, before, after in tables if before or after]
    hooks = [hook for _, _, before, after in hooked for hook in before + after]
    for parameter, *_ in hooked:
        parameter.grad = None
    for hook in hooks:
        hook.is_postponed = True
    unfinished = {parameter: earlier for parameter, earlier, *_ in hooked}
    try:
        try:
            yield
        finally:
            for hook in hooks:
                hook.is_postponed = False
        with torch.no_grad():
            for parameter, earlier, before, after in hooked:
                if (gradient := parameter.grad) is None:
                    continue
                for hook in before:
                    gradient = gradient if (changed := hook(gradient)) is None else changed
                parameter.grad = gradient if earlier is None else earlier.add_(gradient)
                del unfinished[parameter]
                for hook in after:
                    hook(parameter)
    finally:  # An exception must not lose the gradients of earlier passes.
        for parameter, earlier in unfinished.items():
            parameter.grad = earlier


def has_script_hooks(parameters: Iterable[Tensor]) -> bool:
    """Return whether the script has a gradient hook on a parameter. Every pass asks, so the loops run in C."""
    tables = filter(None, chain.from_iterable(map(_hook_tables, parameters)))
    return ScriptHook in map(type, chain.from_iterable(each.values() for each in tables))


def _own(table: dict[int, Any] | None) -> list[ScriptHook]:
    return [hook for hook in (table or {}).values() if isinstance(hook, ScriptHook)]
