"""Route the calls of a model's units to the pass that is currently running."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Any, NoReturn

import torch
from torch import nn

from paceline.errors import ModelError
from paceline.parallel.blocks import has_forward
from paceline.parallel.forward_wrapper import ForwardWrapper
from paceline.parallel.pipeline.placement import Unit

Entry = Callable[[nn.Module, Callable[..., Any], tuple[Any, ...], dict[str, Any]], Any]


class StageFinished(Exception):
    """Leaves the model's forward pass after a stage's last unit."""


@dataclass
class Invocation:
    """An intercepted call of a unit. `compute` runs the real module, with its hooks."""

    unit: Unit
    args: tuple[Any, ...]
    kwargs: dict[str, Any]
    compute: Callable[[], Any]


class Interceptor:
    """Patches the units and the modules that contain them.

    Args:
        enter: Handles the script's outermost call into the model. It gets the module, the function and its arguments.
    """

    def __init__(self, model: nn.Module, units: Iterable[Unit], enter: Entry) -> None:
        self.enter: Entry = torch.compiler.disable(enter)
        self.handler: Callable[[Invocation], Any] | None = None
        owned = set()
        for unit in units:
            self._patch(unit)
            if unit.rank is not None:
                owned.add(unit.module)
        for module in model.modules():
            if has_forward(module) and module not in owned and not owned.isdisjoint(module.modules()):
                _EntryPoint(module, self)

    @contextlib.contextmanager
    def routed_to(self, handler: Callable[[Invocation], Any]) -> Iterator[None]:
        previous, self.handler = self.handler, handler
        try:
            yield
        finally:
            self.handler = previous

    def __reduce__(self) -> NoReturn:
        raise ModelError(
            "a pipelined model cannot be copied or pickled, because each rank holds only its own stages",
            "copy it before worker.prepare(), or use model.state_dict()",
        )

    def _patch(self, unit: Unit) -> None:
        """Override `__call__`, so that a skipped unit also skips its hooks, FSDP and activation checkpointing."""
        original = type(unit.module)

        def call(module: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
            def compute() -> Any:
                with self.routed_to(lambda nested: nested.compute()):
                    return original.__call__(module, *args, **kwargs)

            if module is not unit.module or unit.is_dissolved:  # A slice of an nn.Sequential has the same class.
                return original.__call__(module, *args, **kwargs)
            if self.handler is not None:
                return self.handler(Invocation(unit, args, kwargs, compute))
            return compute() if unit.rank is None else self.enter(module, module, args, kwargs)

        members = {
            "__call__": torch.compiler.disable(call),
            "__module__": original.__module__,
            "__reduce__": self.__reduce__,
        }
        unit.module.__class__ = type(original.__name__, (original,), members)


class _EntryPoint(ForwardWrapper):
    def __init__(self, module: nn.Module, interceptor: Interceptor) -> None:
        super().__init__(module)
        self._interceptor = interceptor

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        if self._interceptor.handler is not None:
            return self.__wrapped__(*args, **kwargs)
        return self._interceptor.enter(self.module, self.__wrapped__, args, kwargs)
