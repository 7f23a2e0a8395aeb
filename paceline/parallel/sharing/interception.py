"""Intercept the script's calls into a model, and route each call of a unit to the pass that is running."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Generator, Iterable, Iterator
from dataclasses import dataclass
from typing import Any, NamedTuple, NoReturn

import torch
from torch import nn

from paceline.errors import ModelError
from paceline.parallel.blocks import has_forward
from paceline.parallel.forward_wrapper import ForwardWrapper, inherit_forward
from paceline.parallel.sharing.placement import Unit
from paceline.parallel.state_dicts import COPY_FIX
from paceline.parallel.whole.scope import using_shards

Entry = Callable[[nn.Module, Callable[..., Any], tuple[Any, ...], dict[str, Any]], Any]


@dataclass
class Invocation:
    """An intercepted call of a unit. `compute` runs the real module, with its hooks."""

    unit: Unit
    args: tuple[Any, ...]
    kwargs: dict[str, Any]
    compute: Callable[[], Any]


Steps = Generator[tuple[tuple[Any, ...], dict[str, Any]], Any, Any]


class Resumable(NamedTuple):
    """A call whose `steps` yield the arguments for which `function` must run, receive its result, and return theirs.

    `run` calls the function outside paceline's own code, so that an enclosing `torch.compile` still applies to it.
    """

    steps: Steps
    function: Callable[..., Any]


def then(call: Any, finish: Callable[[Any], Any]) -> Any:
    """Apply `finish` to the result of a `Resumable` when that exists, and to any other value at once."""

    def steps() -> Steps:
        return finish((yield from call.steps))

    return call._replace(steps=steps()) if isinstance(call, Resumable) else finish(call)


@torch.compiler.disable
def _resume(call: Resumable, output: Any, error: BaseException | None) -> tuple[bool, Any]:
    try:
        return False, call.steps.send(output) if error is None else call.steps.throw(error)
    except StopIteration as end:
        return True, end.value


def _traced(function: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """Give `torch.compile` a frame to start at. It would skip the `forward` of PyTorch's own modules."""
    return function(*args, **kwargs)


@torch.compiler.disable(recursive=False)
def run(call: Any) -> Any:
    """Return the result of a `Resumable`, and any other value as it is."""
    if not isinstance(call, Resumable):
        return call
    is_done, value = _resume(call, None, None)
    while not is_done:
        try:
            output = _traced(call.function, *value)
        except BaseException as error:
            is_done, value = _resume(call, None, error)
        else:
            is_done, value = _resume(call, output, None)
    return value


class Interceptor:
    """Patches the units and the modules that contain them.

    Args:
        enters_roots: Whether to handle calls of the outermost callable modules even if they contain no unit.

    Attributes:
        enter: Handles the script's outermost call into the model. It gets the module, the function and its arguments.
        modules: The names of the model's modules.
        roots: The outermost modules that can be called. There are several if the script has prepared several models.
    """

    enter: Entry

    def __init__(self, model: nn.Module, units: Iterable[Unit], enters_roots: bool = False) -> None:
        self.is_bypassed = False
        self._classes: dict[nn.Module, tuple[type, type]] = {}
        self.handler: Callable[[Invocation], Any] | None = None
        owned = set()
        for unit in units:
            self._patch(unit)
            if unit.rank is not None:
                owned.add(unit.module)
        self.modules = {module: name for name, module in model.named_modules()}
        self.roots = set(_callable_roots(model))
        roots = self.roots if enters_roots else set()
        for module in model.modules():
            if has_forward(module) and module not in owned and (module in roots or owned & set(module.modules())):
                _EntryPoint(module, self)

    def bypass(self) -> None:
        """Let all further calls run as they are, which `torch.compile` can trace."""
        self.is_bypassed = True
        self.intercept_units(False)

    def intercept_units(self, intercepts: bool) -> None:
        """Give the units their patched classes, or their own, through which `torch.compile` can trace."""
        for module, (original, patched) in self._classes.items():
            if type(module) in (original, patched):
                module.__class__ = patched if intercepts and not self.is_bypassed else original

    def own_class(self, module: nn.Module) -> type:
        """Return the class that a module had before it was patched."""
        return self._classes[module][0] if module in self._classes else type(module)

    def computing(self) -> contextlib.AbstractContextManager[None]:
        """Let the model and its units run as they are in this block."""
        return self.routed_to(_compute)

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
            COPY_FIX,
        )

    def _patch(self, unit: Unit) -> None:
        """Override `__call__`, so that a skipped unit also skips its hooks, FSDP and activation checkpointing."""
        original = type(unit.module)

        def call(module: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
            def compute() -> Any:
                with self.routed_to(lambda nested: nested.compute()):
                    return original.__call__(module, *args, **kwargs)

            if module is not unit.module or unit.is_dissolved or self.is_bypassed:  # A slice has the same class.
                return original.__call__(module, *args, **kwargs)
            if self.handler is not None:
                return self.handler(Invocation(unit, args, kwargs, compute))
            return compute() if unit.rank is None else run(self.enter(module, module, args, kwargs))

        members = {
            "__call__": torch.compiler.disable(call),
            "__module__": original.__module__,
            "__reduce__": self.__reduce__,
        }
        unit.module.__class__ = type(original.__name__, (original,), members)
        inherit_forward(unit.module)
        self._classes[unit.module] = original, type(unit.module)


def _compute(invocation: Invocation) -> Any:
    return invocation.compute()


def _callable_roots(module: nn.Module) -> Iterator[nn.Module]:
    if has_forward(module):
        yield module
    else:
        for child in module.children():
            yield from _callable_roots(child)


class _EntryPoint(ForwardWrapper):
    def __init__(self, module: nn.Module, interceptor: Interceptor) -> None:
        super().__init__(module)
        self._interceptor = interceptor

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        if self._interceptor.is_bypassed and not torch.compiler.is_compiling():
            with using_shards():
                return self.__wrapped__(*args, **kwargs)
        if self._interceptor.handler is not None or self._interceptor.is_bypassed:
            return self.__wrapped__(*args, **kwargs)
        return run(self._interceptor.enter(self.module, self.__wrapped__, args, kwargs))
