"""Python imports this at the start of each process of a command, because `copies.py` has put it on PYTHONPATH.

A command may start helpers in any Python, so a process needs paceline only if it imports PyTorch.
"""

from __future__ import annotations

import contextlib
import gc
import importlib
import importlib.util
import io
import itertools
import os
import sys
from collections.abc import Callable, Iterator
from typing import Any

FOLDER = "PACELINE_PROGRAM"
SEED = "PACELINE_PROGRAM_SEED"
CHECK = "check"
RANK = "rank"
"""As in `channel.py`."""

FILES = "files"
"""As in `files/place.py`."""

STANDBY = "standby"
"""As in `standby.py`."""

UNREAD = "PACELINE_UNREAD"
"""As in `project/host_environ.py`."""

LARGE_IMPORTS = (
    "accelerate", "datasets", "diffusers", "lightning", "peft", "pytorch_lightning", "sentence_transformers",
    "torch._dynamo", "transformers", "transformers.modeling_utils", "paceline.integrations.huggingface",
    "paceline.integrations.workers", "paceline.run.session.split_worker_parts",
)  # fmt: skip
"""These are watched only to pause garbage collection, which takes a seventh of their import time."""


@contextlib.contextmanager
def _collection_paused() -> Iterator[None]:
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            if not gc.get_freeze_count():
                # This pair moves the new objects to the oldest generation, which saves two scans of them.
                gc.freeze()
                gc.unfreeze()
            gc.enable()


class ImportWatcher:
    """An entry of `sys.meta_path` that calls functions, in their order, once a module has been imported.

    Garbage collection pauses during such an import, because nearly all of a library's objects stay alive.
    """

    def __init__(self) -> None:
        self._callbacks: dict[str, list[Callable[[Any], object]]] = {}

    def after_import(self, name: str, callback: Callable[[Any], object]) -> None:
        if name in sys.modules:
            callback(sys.modules[name])
        else:
            self._callbacks.setdefault(name, []).append(callback)

    def find_spec(self, name: str, *_: Any) -> Any:
        callbacks = self._callbacks.pop(name, None)
        if callbacks is None:
            return None
        try:
            spec: Any = importlib.util.find_spec(name)
        finally:
            self._callbacks[name] = callbacks  # A library may only be asking whether the module exists.
        if spec is not None and spec.loader is not None:
            execute = spec.loader.exec_module

            def execute_and_call(module: Any) -> None:
                with _collection_paused():
                    execute(module)
                if module.__name__ == name and self._callbacks.pop(name, None):
                    for callback in callbacks:
                        callback(module)

            spec.loader.exec_module = execute_and_call
        return spec


def _sibling_index(folder: str) -> int:
    """Number the Python processes of one parent. With equal seeds, helpers that generate data would repeat it."""
    for index in itertools.count():
        mark = os.path.join(folder, f"child-{os.getppid()}-{index}")
        with contextlib.suppress(FileExistsError):
            os.symlink(str(os.getpid()), mark)
        if os.readlink(mark) == str(os.getpid()):
            break
    return index


def _child_seed(parent_seed: int, folder: str) -> int:
    # multiprocessing starts its tracker together with the first helper, whose number must not depend on that race.
    is_tracker = any("resource_tracker import main" in word for word in getattr(sys, "orig_argv", ()))
    index = 0 if is_tracker else _sibling_index(folder)
    return (parent_seed * 1_000_003 + index if index else parent_seed) % 2**32


class ProcessSeed:
    """The seed of this process. Each fork gets another, because it may be the first to import a library.

    The parent numbers its forks, so their seeds do not depend on which of them runs first.
    """

    def __init__(self, value: int) -> None:
        self.value = value
        self._forks = 0
        os.register_at_fork(before=self._count_fork, after_in_child=self._derive)

    def _count_fork(self) -> None:
        self._forks += 1

    def _derive(self) -> None:
        self.value = (self.value * 1_000_003 - self._forks) % 2**32  # `_child_seed` counts upward.
        self._forks = 0


def _import_paceline(name: str) -> Any:
    try:
        return importlib.import_module(name)
    except (ImportError, SyntaxError) as error:
        sys.exit(f"error: {sys.executable} cannot import paceline: {error}\n  fix: install it in that environment")


def _start_rank(folder: str) -> None:
    """With `--ddp`, the program gets paceline's process group, and no seed or integration."""
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            # An unbuffered `print` writes word by word, so the lines of the ranks would mix.
            stream.reconfigure(line_buffering=True, write_through=False)
    watcher = ImportWatcher()
    sys.meta_path.insert(0, watcher)
    watcher.after_import("torch", lambda _: _import_paceline("paceline.ddp.rank").prepare_rank())
    if os.path.exists(os.path.join(folder, CHECK)):
        _start_check(watcher)


def _start(folder: str) -> None:
    if os.path.exists(os.path.join(folder, RANK)):
        _start_rank(folder)
        return
    seed = int(os.environ[SEED].lstrip("="))
    if not os.environ[SEED].startswith("="):  # That marks a repetition of the training process.
        seed = _child_seed(seed, folder)
    os.environ[SEED] = str(seed)
    environment = {**os.environ, SEED: f"={seed}"}
    working_folder = os.getcwd()
    own_seed = ProcessSeed(seed)

    def on_torch(_torch: Any) -> None:
        _import_paceline("paceline.launching.program.preparation").prepare_process(environment, working_folder)

    watcher = ImportWatcher()
    sys.meta_path.insert(0, watcher)
    for name in LARGE_IMPORTS:
        watcher.after_import(name, lambda _: None)
    for name in ("random", "numpy.random"):  # All copies must split their data alike. The program's own seeds follow.
        watcher.after_import(name, lambda module: module.seed(own_seed.value))
    watcher.after_import("torch", lambda torch: torch.manual_seed(own_seed.value))
    if os.path.exists(os.path.join(folder, CHECK)) and _start_check(watcher):
        return
    watcher.after_import("torch", on_torch)
    with contextlib.suppress(ImportError, SyntaxError):  # `on_torch` reports that.
        unmodified = importlib.import_module("paceline.integrations.unmodified")

        for name, patch in unmodified.PATCHES.items():
            watcher.after_import(name, patch)


def _start_check(watcher: ImportWatcher) -> bool:
    """Prepare the process for `paceline check`, and return whether it trains without paceline."""
    try:
        program_side = importlib.import_module("paceline.check.program_side")
        checked = importlib.import_module("paceline.integrations.checked")
    except (ImportError, SyntaxError):  # `on_torch` reports that.
        return False
    for name, patch in checked.PATCHES.items():
        watcher.after_import(name, patch)
    return bool(program_side.start(watcher.after_import))


def _fetch_settings_when_read() -> None:
    """On a host of `--hosts`, install `project/host_environ.py`. This Python may have no paceline to import it from."""
    path = os.path.join(os.path.dirname(__file__), os.pardir, os.pardir, "project", "host_environ.py")
    spec: Any = importlib.util.spec_from_file_location("paceline_host_environ", path)
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    module.install()


def _record_files(folder: str) -> None:
    """This comes last, because what the script finds counts only from its start."""
    try:
        file_calls = importlib.import_module("paceline.launching.program.files.file_calls")
    except (ImportError, SyntaxError):  # A helper of the command may run in a Python without paceline.
        return
    watcher = ImportWatcher()
    sys.meta_path.insert(0, watcher)
    file_calls.start(folder, watcher.after_import, repeating={SEED: f"={os.environ[SEED].lstrip('=')}"})


def _import_hidden_sitecustomize() -> None:
    """Run the environment's own module of this name, if it has one."""
    sys.path[:] = [each for each in sys.path if each != os.path.dirname(__file__)]
    own = sys.modules.pop(__name__)
    try:
        if importlib.util.find_spec(__name__) is not None:
            importlib.import_module(__name__)
    finally:
        sys.modules.setdefault(__name__, own)


if os.path.isdir(os.environ.get(FOLDER, "")):
    _start(os.environ[FOLDER])
    if os.environ.get(UNREAD):
        _fetch_settings_when_read()
    _import_hidden_sitecustomize()
    if os.path.exists(os.path.join(os.environ[FOLDER], STANDBY)):
        importlib.import_module("paceline.launching.program.standby").import_and_wait(os.environ[FOLDER])
    if os.path.exists(os.path.join(os.environ[FOLDER], FILES)):
        _record_files(os.environ[FOLDER])
