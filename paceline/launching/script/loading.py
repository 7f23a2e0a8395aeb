"""Locate the train function, and load its script in a child process.

As in multiprocessing, the script becomes the main module under the name `__mp_main__`. Its `__main__` block is skipped,
and its classes can be unpickled. A script without that guard runs up to its call of `launch()`.
"""

import functools
import importlib
import importlib.util
import inspect
import multiprocessing
import os
import sys
from collections.abc import Callable, Sequence
from importlib.machinery import PathFinder, SourceFileLoader
from pathlib import Path
from types import ModuleType
from typing import Any

import msgspec

from paceline.errors import ScriptError, nearest
from paceline.launching.script import globals_transfer, pickling
from paceline.launching.script.static_analysis import GlobalNames, takes_one_argument

SCRIPT_MODULE = "__mp_main__"

TrainFunction = Callable[[Any], Any]


class LaunchReached(BaseException):
    """Stops loading a script at an unguarded `launch()`."""


class Script(msgspec.Struct, frozen=True):
    """A reference to a train function: `name` in `module`, or else `pickled`. The main module is the file `path`, or
    `package` under `python -m`. Globals created by the `__main__` block are in `pickled`, and modified ones in `state`.
    """

    module: str = ""
    name: str = ""
    path: str = ""
    package: str = ""
    pickled: bytes = b""
    state: bytes = b""

    def __str__(self) -> str:
        """Return the form that `parse` reads, or "" if the function is not importable."""
        place = (self.path or self.package) if self.module == SCRIPT_MODULE else self.module
        return f"{place}:{self.name}" if place else ""

    @property
    def file(self) -> str:
        """The file that is loaded first, or "" where there is none."""
        if self.path or not (self.package or self.module):
            return self.path
        try:
            found = importlib.util.find_spec(self.package or self.module)
        except ImportError, ValueError:
            return ""
        return found.origin or "" if found is not None else ""

    def search_path(self, path: Sequence[str]) -> list[str]:
        """Return the `sys.path` that the script would have if run directly, given the launcher's `path`."""
        here = os.path.dirname(self.path) if self.path else os.getcwd()
        others = [folder or os.getcwd() for folder in path]
        return [here, *(folder for folder in others if folder != here)] if self.path or here not in others else others


def parse(text: str) -> Script:
    """Parse `script.py:function` or `package.module:function`. The default is `train`. Raises ScriptError.

    >>> str(parse("package.module:fit"))
    'package.module:fit'
    """
    place, _, name = text.partition(":")
    if not place:
        raise ScriptError("the job names no script", 'set script = "path/to/script.py:train"')
    if place.endswith(".py"):
        path = Path(place)
        if not path.is_file():
            others = [str(p) for p in path.parent.glob("*.py")] if path.parent.is_dir() else []
            raise ScriptError(
                f"no script {place!r}", nearest(place, others) if others else "give the path of a .py file"
            )
        return Script(SCRIPT_MODULE, name or "train", str(path.resolve()))
    return Script(place, name or "train")


def from_function(function: TrainFunction) -> Script:
    """Refer to a function by name if it is importable, and otherwise pickle it. Raises ScriptError."""
    check(function)
    main = sys.modules["__main__"]
    module = str(getattr(function, "__module__", ""))
    script = main_script(module)
    names = GlobalNames.of(script.file)
    late = {key: value for key, value in vars(main).items() if key in names.read - names.loaded}
    name = getattr(function, "__qualname__", "")
    found = pickling.lookup(module, name) is function
    if module == "__main__":
        module = SCRIPT_MODULE
        found = found and name.partition(".")[0] in names.loaded
    pickled = pickling.dumps(None if found else function, late, names.loaded) if late or not found else b""
    where = {"module": module, "name": name} if found else {}
    return msgspec.structs.replace(script, **where, pickled=pickled, state=globals_transfer.collect(main, names))


def main_script(module: str = "__main__") -> Script:
    """Refer to the running main module. A package's `__main__` is omitted if the function is in another `module`."""
    main = sys.modules["__main__"]
    spec = getattr(main, "__spec__", None)
    path = getattr(main, "__file__", None) or ""
    if spec is None or spec.name == "__main__":
        return Script(path=os.path.abspath(path) if os.path.isfile(path) else "")
    return Script(package=spec.name if module == "__main__" or not spec.name.endswith(".__main__") else "")


def verify(script: Script) -> None:
    """Raise ScriptError unless the function exists and takes a worker. Runs the script only if parsing cannot tell."""
    before = {name: sys.modules[name] for name in ("__main__", SCRIPT_MODULE) if name in sys.modules}, sys.path[:]
    try:
        sys.path[:] = script.search_path(sys.path)
        if not takes_one_argument(script.file, script.name):
            load.__wrapped__(script)
    finally:
        sys.modules.update(before[0])
        sys.path[:] = before[1]


@functools.cache
def load(script: Script) -> TrainFunction:
    """Run the script and return its train function. Raises ScriptError, or any exception of the script."""
    _fork_helpers_by_default()
    is_whole = run_as_main(script) if script.path or script.package else True
    function: Any = pickling.loads(script.pickled) if script.pickled else None
    if script.module:
        function = _find(script, is_whole)
    if script.state:
        globals_transfer.restore(script.state)
    if script.module or script.pickled:  # Otherwise only the script's classes are needed.
        check(function)
    return function


def _fork_helpers_by_default() -> None:
    """Let helpers, such as a DataLoader's processes, see the script as this process has loaded it.

    A fork server would read the file again. It would miss the transferred globals, reach an unguarded `launch()`, and
    run code that a site has not approved. Unlike after `set_start_method`, the script can still choose a method.
    """
    if sys.platform == "linux":
        defaults: Any = multiprocessing.context._default_context
        defaults._default_context = multiprocessing.get_context("fork")


def check(function: Any) -> None:
    """Raise ScriptError unless `function` can be called with one worker."""
    if not callable(function):
        raise ScriptError(f"{function!r} is not callable", "give a function of one argument, the worker")
    try:
        signature = inspect.signature(function)
    except ValueError:
        return
    try:
        signature.bind(None)
    except TypeError:
        name = getattr(function, "__name__", repr(function))
        raise ScriptError(
            f"{name}{signature} cannot be called with one worker",
            f"write it as def {name}(worker): and read other settings from worker.args",
        ) from None


def _find(script: Script, is_whole: bool) -> Any:
    try:
        found: Any = importlib.import_module(script.module)
    except ModuleNotFoundError as error:
        if error.name is None or not f"{script.module}.".startswith(f"{error.name}."):
            raise
        what = f"no module {script.module!r}"
        raise ScriptError(what, "give a script's path, or a module that can be imported here") from None
    for part in script.name.split("."):
        names = [key for key, value in vars(found).items() if callable(value) and not key.startswith("_")]
        found = getattr(found, part, None)
        if found is None:
            where = script.path or script.package or script.module
            what = f"no function {script.name!r} in {where}"
            fix = nearest(script.name, names)
            if script.module == SCRIPT_MODULE and not is_whole:
                what += " above the line where it starts or joins a run itself"
                fix = "run such a script with python (`paceline serve` then needs no script), or name a train function"
            raise ScriptError(what, fix)
    return found


def run_as_main(script: Script, source: bytes | None = None) -> bool:
    """Run the script as the main module, and return whether it ran to its end. With `source`, its file is not read."""
    module = ModuleType(SCRIPT_MODULE)
    if script.package:
        module.__spec__ = spec = importlib.util.find_spec(script.package)
        if spec is None or not isinstance(spec.loader, SourceFileLoader):
            raise ScriptError(f"no module {script.package!r}", "run a module that can be imported here")
        module.__package__ = spec.parent
        module.__loader__ = spec.loader
    else:
        module.__loader__ = SourceFileLoader(SCRIPT_MODULE, script.path)
        _evict_shadowed(os.path.dirname(script.path))
    module.__file__ = path = script.file
    sys.modules["__main__"] = sys.modules[SCRIPT_MODULE] = module
    try:
        code = compile(Path(path).read_bytes() if source is None else source, path, "exec", dont_inherit=True)
    except SyntaxError as error:
        raise ScriptError(f"{path} does not compile: {error}", "fix the script") from None
    _loading.append(path)
    try:
        exec(code, vars(module))
    except LaunchReached:
        return False  # The rest runs only in the launcher.
    finally:
        _loading.pop()
    return True


_loading: list[str] = []


def stop_loading() -> None:
    """Raise LaunchReached while a script is being loaded."""
    if _loading:
        raise LaunchReached


def _evict_shadowed(folder: str) -> None:
    """Unload modules that a file next to the script would shadow in a fresh interpreter."""
    for name in {path.stem for path in Path(folder).glob("*.py")} & set(sys.modules):
        found = PathFinder.find_spec(name, [folder])
        known = getattr(sys.modules[name], "__spec__", None)
        if found is not None and known is not None and known.origin not in (found.origin, "frozen", "built-in"):
            del sys.modules[name]
