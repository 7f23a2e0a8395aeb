"""Tell the script's code from libraries, and read its stack frames."""

import dis
import functools
import importlib.metadata
import inspect
import itertools
import sys
from collections.abc import Iterator, Mapping
from types import CodeType, FrameType, FunctionType, ModuleType
from typing import Any

LIBRARIES = {"paceline", "torch", "numpy", *sys.stdlib_module_names}
LIBRARIES |= {"accelerate", "transformers", "trl", "lightning", "pytorch_lightning", "keras", "tqdm"}
LIBRARIES |= {"evaluate_modules", "datasets_modules"}  # Hugging Face imports downloaded metrics from its cache.
"""Packages that are never part of the script, wherever they are installed."""

NOT_READS = {"LOAD_CONST", "LOAD_ATTR", "LOAD_METHOD", "LOAD_FAST_AND_CLEAR"}

Values = dict[str, Any]


def frames() -> Iterator[FrameType]:
    """Yield this thread's frames, innermost first."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        yield frame
        frame = frame.f_back


def module_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__", ""))


def package_of(module: str) -> str:
    """Return a module's top-level package, also if it runs with `python -m`."""
    return (getattr(sys.modules.get(module), "__package__", None) or module).partition(".")[0]


class ScriptCode:
    """The script's modules: all that are not installed, and the installed projects that now use the worker."""

    def __init__(self) -> None:
        callers = [frame for frame in frames() if package_of(module_of(frame)) not in LIBRARIES]
        modules = {module_of(frame) for frame in [*callers[:1], *filter(_holds_worker, callers)]}
        self._installed = {name for module in modules if _is_installed(module) for name in _project(package_of(module))}
        self._known: dict[str, bool] = {}

    def __contains__(self, module: str) -> bool:
        if module not in self._known:
            package = package_of(str(module))
            self._known[module] = package not in LIBRARIES and (package in self._installed or not _is_installed(module))
        return self._known[module]

    def scopes(self) -> dict[str, Values]:
        """Return the locals and globals of the script's running functions. Changes apply at once."""
        found: dict[str, Values] = {}
        for frame in frames():
            if (module := module_of(frame)) in self:
                if frame.f_code.co_flags & inspect.CO_NEWLOCALS:
                    found.setdefault(f"{module}.{frame.f_code.co_qualname}", frame.f_locals)
                found.setdefault(module, frame.f_globals)
        return found

    def generator_scopes(self) -> list[Values]:
        """Return the locals of the script's running generators, innermost first. Changes apply at once."""
        running = (frame for frame in frames() if module_of(frame) in self)
        return [frame.f_locals for frame in running if frame.f_code.co_flags & inspect.CO_GENERATOR]

    def named_modules(self, scopes: Mapping[str, Values]) -> dict[str, Values]:
        """Return the globals of the script's modules that these variables hold, or take a function or class from."""
        names = {_module_name(value) for values in scopes.values() for value in list(values.values())}
        modules = {name: sys.modules.get(name) for name in sorted(names) if name in self}
        return {name: vars(module) for name, module in modules.items() if hasattr(module, "__file__")}

    def module_globals(self) -> list[Values]:
        """Return the globals of all modules of the script, and of any other project's running functions."""
        running = [frame.f_globals for frame in frames() if package_of(module_of(frame)) not in LIBRARIES]
        modules = [(name, module) for name, module in sys.modules.copy().items() if type(module) is ModuleType]
        return running + [vars(module) for name, module in modules if vars(module).get("__file__") and name in self]


def _module_name(thing: Any) -> str:
    if type(thing) is ModuleType:
        return thing.__name__
    is_definition = issubclass(type(thing), type | FunctionType)
    return str((thing if is_definition else type(thing)).__module__)


def is_read(code: CodeType, name: str) -> bool:
    """Return whether a function's code, or that of a function inside it, uses a variable's value."""
    instructions = (each for each in dis.get_instructions(code) if each.opname not in ("PUSH_NULL", "EXTENDED_ARG"))
    for each, following in itertools.pairwise(instructions):
        names = each.argval if isinstance(each.argval, tuple) else (each.argval,)
        if isinstance(each.argval, CodeType):
            if name not in each.argval.co_varnames and is_read(each.argval, name):
                return True
        elif "LOAD_" in each.opname and each.opname not in NOT_READS:
            loaded = names[1:] if each.opname.startswith("STORE_") else names  # STORE_FAST_LOAD_FAST does both.
            is_bare_vars = "vars" in loaded and "CALL" in following.opname  # `vars(args)` reads no other variable.
            if is_bare_vars or {name, "locals", "globals", "eval"}.intersection(loaded):
                return True
    return False


def _holds_worker(frame: FrameType) -> bool:
    kinds = {base for value in list(frame.f_locals.values()) for base in inspect.getmro(type(value))}
    return any(kind.__name__ == "Worker" and package_of(kind.__module__) == "paceline" for kind in kinds)


def _is_installed(module: str) -> bool:
    file = getattr(sys.modules.get(module), "__file__", None) or ""
    return "site-packages" in file or "dist-packages" in file


@functools.cache
def _project(package: str) -> set[str]:
    """Return the top-level packages that were installed together with `package`."""
    projects = importlib.metadata.packages_distributions()
    return {package, *(name for name, owners in projects.items() if owners == projects.get(package))}
