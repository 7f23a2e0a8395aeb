"""Intercept the script's calls into a model that several ranks share, so that paceline decides who computes what.

The script calls `model(batch)` on every rank. The `Interceptor` of a `SharedModel` catches calls at two levels:

1. The script's outermost call goes to `Interceptor.enter`, which leads to the *way* that shares the work, such as a
   pipeline. The way then calls the model itself, inside `routed_to(handler)` or `computing()`.
2. In such a block, each call of a *unit* goes to the handler. A unit is a module that a pipeline places on one rank,
   such as a Transformer block or an embedding. The handler may compute the call, time it, or skip it.

For example, `model(batch)` leads to `enter`. A pipeline sets its handler, and calls the real `forward`. When that calls
`self.blocks[3](x)`, the handler computes the block if this rank holds it.

`enter` may return a `Resumable` in place of the output: a call that has yet to be made, so that `torch.compile` still
applies to it. `run` from `resumable.py` makes that call, and returns any other value as it is.
"""

import contextlib
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Any, NamedTuple, NoReturn

import torch
from torch import nn

from paceline.errors import ModelError
from paceline.model.passes.blocks import has_forward
from paceline.model.passes.forward_wrapper import ForwardWrapper, inherit_forward
from paceline.split.sharing.placement import Unit
from paceline.split.sharing.resumable import run
from paceline.split.state_dicts import COPY_FIX
from paceline.split.whole.scope import using_shards

Entry = Callable[[nn.Module, Callable[..., Any], tuple[Any, ...], dict[str, Any]], Any]
"""Gets the called module, the function that computes the call, and its `args` and `kwargs`."""


@dataclass
class Invocation:
    """An intercepted call of a unit, as a handler gets it. `compute` runs the real module, with its hooks."""

    unit: Unit
    args: tuple[Any, ...]
    kwargs: dict[str, Any]
    compute: Callable[[], Any]


class _UnitClasses(NamedTuple):
    """A unit's own class, and the subclass that intercepts its calls."""

    original: type
    patched: type


class Interceptor:
    """Patches a model in place: each unit gets a subclass, and each module around a unit a wrapped `forward`.

    The script may call any of those modules, such as `model.encoder`, so each of them leads to `enter`.

    Args:
        model: The whole model.
        units: Its units. One is *placed* if it has a `rank`. Any rank can compute the others, such as a dropout layer.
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
        placed = set()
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
            contains_placed_unit = not placed.isdisjoint(module.modules())
            if is_entered_root or contains_placed_unit:
                _EntryPoint(module, self)  # It installs itself as `module.forward`.

    def bypass(self) -> None:
        """Let all further calls run as they are, which `torch.compile` can trace."""
        self.is_bypassed = True
        self.intercept_units(False)

    def intercept_units(self, intercepts: bool) -> None:
        """Give the units their patched classes, or their own, through which `torch.compile` can trace."""
        uses_patched = intercepts and not self.is_bypassed
        for module, classes in self._classes.items():
            # A class that other code has given the module since then must stay.
            if type(module) in (classes.original, classes.patched):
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
        """Refuse `copy.deepcopy` and `pickle`. A copy of the model reaches this object through its wrappers."""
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

            # Slicing an `nn.Sequential` creates another module of this class, which is no unit. Neither is a module
            # that the placement has *dissolved*, by giving it to all ranks after it was patched.
            is_unit = module is unit.module and not unit.is_dissolved
            if not is_unit or self.is_bypassed:
                return original.__call__(module, *args, **kwargs)
            if self.handler is not None:
                return self.handler(Invocation(unit=unit, args=args, kwargs=kwargs, compute=compute))
            # There is no handler, so the script has called the unit itself, as in `model.embedding(ids)`.
            if unit.rank is None:  # Every rank computes it.
                return compute()
            # The way gets the module as the function to call. That leads here a second time, but with a handler.
            function = module
            return run(self.enter(module, function, args, kwargs))

        members = {
            "__call__": torch.compiler.disable(call),
            "__module__": original.__module__,
            "__reduce__": self.__reduce__,  # Copying a unit raises the same error.
        }
        unit.module.__class__ = type(original.__name__, (original,), members)
        inherit_forward(unit.module)  # Transformers gives every subclass a new `forward`, which must be undone.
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
        if self._interceptor.is_bypassed:  # One machine trains alone, so the real `forward` runs.
            if torch.compiler.is_compiling():
                return self.__wrapped__(*args, **kwargs)
            with using_shards():  # The modules show their real parameters instead of the script's stand-ins.
                return self.__wrapped__(*args, **kwargs)
        if self._interceptor.handler is not None:  # A way is already running this call, or one around it.
            return self.__wrapped__(*args, **kwargs)
        return run(self._interceptor.enter(self.module, self.__wrapped__, args, kwargs))
