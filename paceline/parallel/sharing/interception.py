"""Intercept the script's calls into a model that several ranks share, so that paceline decides who computes what.

The script calls `model(batch)` on every rank. The `Interceptor` of a `SharedModel` catches calls at two levels:

1. The script's outermost call goes to `Interceptor.enter`, which leads to the *way* that shares the work, such as a
   pipeline. The way then calls the model itself, inside `routed_to(handler)` or `computing()`.
2. In such a block, each call of a *unit* goes to the handler. A unit is a module that a pipeline places on one rank,
   such as a Transformer block or an embedding. The handler may compute the call, time it, or skip it.

`enter` runs with `torch.compile` disabled, and so does all that it calls. A way that wants the script's `forward` to
stay compiled therefore does not call it, but returns a `Resumable`, which `run` carries out.
"""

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
"""Gets the called module, the function that computes the call, and its `args` and `kwargs`."""


@dataclass
class Invocation:
    """An intercepted call of a unit, as a handler gets it. `compute` runs the real module, with its hooks."""

    unit: Unit
    args: tuple[Any, ...]
    kwargs: dict[str, Any]
    compute: Callable[[], Any]


# Calls that stay compiled ---------------------------------------------------------------------------------------------

Steps = Generator[tuple[tuple[Any, ...], dict[str, Any]], Any, Any]
"""A generator that writes `output = yield (args, kwargs)` in place of `output = function(*args, **kwargs)`."""


class Resumable(NamedTuple):
    """A call of the model that has not run yet, with paceline's code around it as a generator.

    `run` calls the function outside that generator, so that an enclosing `torch.compile` still applies to it.

    Attributes:
        steps: Yields the arguments for each call of `function`, receives its output, and returns the final result.
        function: The script's code, usually a module's `forward`.
    """

    steps: Steps
    function: Callable[..., Any]


def then(call: Any, finish: Callable[[Any], Any]) -> Any:
    """Apply `finish` to a way's output: at once, or for a `Resumable` when `run` has computed it."""
    if not isinstance(call, Resumable):
        return finish(call)

    def steps() -> Steps:
        output = yield from call.steps
        return finish(output)

    return call._replace(steps=steps())


@torch.compiler.disable
def _resume(call: Resumable, output: Any, error: BaseException | None) -> tuple[bool, Any]:
    """Continue the steps with the function's `output`, or raise its `error` in them.

    Returns:
        True and the final result if they have ended. Otherwise, False and the next `(args, kwargs)`.
    """
    try:
        arguments = call.steps.send(output) if error is None else call.steps.throw(error)
    except StopIteration as end:
        return True, end.value
    return False, arguments


def _traced(function: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """Give `torch.compile` a frame to start at. It would skip the `forward` of PyTorch's own modules."""
    return function(*args, **kwargs)


@torch.compiler.disable(recursive=False)  # This loop is not compiled, but `_traced` may be.
def run(call: Any) -> Any:
    """Carry out a `Resumable`, and return its result. Any other value is already an output, and is returned."""
    if not isinstance(call, Resumable):
        return call
    is_done, value = _resume(call, output=None, error=None)
    while not is_done:
        try:
            output = _traced(call.function, *value)
        except BaseException as error:
            # The steps get the exception where they have yielded, so that their `with` blocks see it.
            is_done, value = _resume(call, output=None, error=error)
        else:
            is_done, value = _resume(call, output=output, error=None)
    return value


# Patching the model ---------------------------------------------------------------------------------------------------


class _UnitClasses(NamedTuple):
    original: type
    patched: type


class Interceptor:
    """Patches a model in place: each unit gets a subclass, and each module around a unit a wrapped `forward`.

    The script may call any of those modules, such as `model.encoder`, so each of them leads to `enter`.

    Args:
        model: The whole model.
        units: Its units.
        enters_roots: Whether to handle calls of the `roots` even if they contain no unit.

    Attributes:
        enter: Handles the script's outermost call, and returns its output or a `Resumable`. `SharedModel` sets it.
        handler: Gets the calls of the units. It is None while the script's own code runs, outside any shared call.
        is_bypassed: Whether nothing is intercepted any more, because one machine trains alone.
        modules: Maps each module of the model to its name.
        roots: The outermost modules that can be called. There are several if the script has prepared several models.
    """

    enter: Entry

    def __init__(self, model: nn.Module, units: Iterable[Unit], enters_roots: bool = False) -> None:
        self.is_bypassed = False
        self._classes: dict[nn.Module, _UnitClasses] = {}
        self.handler: Callable[[Invocation], Any] | None = None
        placed = set()  # A unit without a rank, such as a dropout layer, has no weights, so any rank can compute it.
        for unit in units:
            self._patch(unit)
            if unit.rank is not None:
                placed.add(unit.module)
        self.modules = {module: name for name, module in model.named_modules()}
        self.roots = set(_callable_roots(model))
        for module in model.modules():
            # A placed unit needs no wrapper, because its patched class leads to `enter`.
            if module in placed or not has_forward(module):
                continue
            is_entered_root = enters_roots and module in self.roots
            if is_entered_root or not placed.isdisjoint(module.modules()):
                _EntryPoint(module, self)  # It installs itself as `module.forward`.

    def bypass(self) -> None:
        """Let all further calls run as they are, which `torch.compile` can trace."""
        self.is_bypassed = True
        self.intercept_units(False)

    def intercept_units(self, intercepts: bool) -> None:
        """Give the units their patched classes, or their own, through which `torch.compile` can trace."""
        uses_patched = intercepts and not self.is_bypassed
        for module, classes in self._classes.items():
            if type(module) in classes:  # A class that other code has given the module since then must stay.
                module.__class__ = classes.patched if uses_patched else classes.original

    def own_class(self, module: nn.Module) -> type:
        """Return the class that a module had before it was patched."""
        return self._classes[module].original if module in self._classes else type(module)

    def computing(self) -> contextlib.AbstractContextManager[None]:
        """Let the model and its units run as they are in this block."""
        return self.routed_to(_compute)

    @contextlib.contextmanager
    def routed_to(self, handler: Callable[[Invocation], Any]) -> Iterator[None]:
        """Send the calls of the units to `handler` in this block. The modules around them run as they are."""
        previous = self.handler
        self.handler = handler
        try:
            yield
        finally:
            self.handler = previous

    def __reduce__(self) -> NoReturn:
        """Refuse `copy.deepcopy` and `pickle`. The patched classes of the units use this method too."""
        raise ModelError(
            "a pipelined model cannot be copied or pickled, because each rank holds only its own stages",
            COPY_FIX,
        )

    def _patch(self, unit: Unit) -> None:
        """Give a unit's module a subclass whose calls are intercepted.

        It overrides `__call__` instead of `forward`, so that a skipped unit also skips its hooks, FSDP and activation
        checkpointing.
        """
        original = type(unit.module)

        def call(module: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
            def compute() -> Any:
                # The rank that computes a unit also computes any unit that this one calls.
                with self.routed_to(_compute):
                    return original.__call__(module, *args, **kwargs)

            # A slice of an `nn.Sequential` is another module of the same class. A dissolved unit is one that all ranks
            # hold after all.
            is_unit = module is unit.module and not unit.is_dissolved
            if not is_unit or self.is_bypassed:
                return original.__call__(module, *args, **kwargs)
            if self.handler is not None:
                return self.handler(Invocation(unit=unit, args=args, kwargs=kwargs, compute=compute))
            # Without a handler, the script has called the unit itself.
            if unit.rank is None:
                return compute()
            # The module also serves as the function: the way calls it again, and that call finds a handler.
            return run(self.enter(module, module, args, kwargs))

        members = {
            "__call__": torch.compiler.disable(call),
            "__module__": original.__module__,
            "__reduce__": self.__reduce__,
        }
        unit.module.__class__ = type(original.__name__, (original,), members)
        inherit_forward(unit.module)
        self._classes[unit.module] = _UnitClasses(original=original, patched=type(unit.module))


def _compute(invocation: Invocation) -> Any:
    """The handler that computes every unit on this rank."""
    return invocation.compute()


def _callable_roots(module: nn.Module) -> Iterator[nn.Module]:
    """Yield the outermost modules with a `forward`. A container such as `nn.ModuleDict` has none."""
    if has_forward(module):
        yield module
    else:
        for child in module.children():
            yield from _callable_roots(child)


class _EntryPoint(ForwardWrapper):
    """The `forward` of a module through which the script may enter the model. `__wrapped__` is the real one."""

    def __init__(self, module: nn.Module, interceptor: Interceptor) -> None:
        super().__init__(module)
        self._interceptor = interceptor

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        if self._interceptor.is_bypassed:
            if torch.compiler.is_compiling():
                return self.__wrapped__(*args, **kwargs)
            with using_shards():  # The modules show their real parameters instead of the script's stand-ins.
                return self.__wrapped__(*args, **kwargs)
        if self._interceptor.handler is not None:  # A way is already running this call, or one around it.
            return self.__wrapped__(*args, **kwargs)
        return run(self._interceptor.enter(self.module, self.__wrapped__, args, kwargs))
