"""Say which of a worker's processes pass the main-process guards of accelerate and Transformers.

Both libraries derive the guards from `process_index`. That must stay 0 on all machines, because programs also use it
to select their rows and seeds. So `main_process = "first"` replaces the guards themselves.
"""

from __future__ import annotations

import contextlib
import inspect
import socket
import weakref
from collections.abc import Callable, Iterator
from typing import Any

from accelerate.state import PartialState, do_nothing
from accelerate.tracking import GeneralTracker
from transformers import TrainingArguments

from paceline.log import notice
from paceline.train.lockstep import Lockstep

ON_EVERY_MACHINE = (
    "is_main_process is true on every machine, so each runs the code under it. If that code uploads, deletes or logs "
    "something, add --main-process first"
)

_applied = weakref.WeakSet[Lockstep]()
_suspensions = 0


def apply(lockstep: Lockstep) -> None:
    """Give the guards the job's meaning until the worker leaves. All of its processes call this."""
    if lockstep.worker.job.main_process != "first" or lockstep in _applied:
        return
    _applied.add(lockstep)
    rank = lockstep.worker.process_rank
    hosts = lockstep.loop.from_all_ranks(socket.gethostname())
    cleanup = lockstep.loop.cleanup
    if rank:
        _close_guard(TrainingArguments, "should_save", cleanup)
        _close_guard(PartialState, "is_main_process", cleanup)
        _replace(PartialState, "on_main_process", _skipped, cleanup)
    if hosts.index(hosts[rank]) != rank:
        _close_guard(PartialState, "is_local_main_process", cleanup)
        _replace(PartialState, "on_local_main_process", _skipped, cleanup)


@contextlib.contextmanager
def following_index() -> Iterator[None]:
    """Let `process_index` decide again, which paceline sets while a library saves."""
    global _suspensions
    _suspensions += 1
    try:
        yield
    finally:
        _suspensions -= 1


def mention_setting(lockstep: Lockstep) -> None:
    """Name the setting once, if an unchanged program reads `is_main_process`. Only that property calls this."""
    job = lockstep.worker.job
    is_repeated = job.command and job.machines > 1 and job.main_process == "auto"
    frame: Any = inspect.currentframe()
    reader = frame.f_back.f_back.f_globals.get("__name__", "")
    if is_repeated and lockstep.is_writer and reader.partition(".")[0] not in ("accelerate", "paceline"):
        notice(ON_EVERY_MACHINE)


class SilentTracker:
    """Stands for a tracker and for its client, such as TensorBoard's writer. It accepts any call, and logs nothing."""

    def __init__(self, given: Any) -> None:
        self.name = given.name if isinstance(given, GeneralTracker) else str(given)

    def __getattr__(self, name: str) -> SilentTracker:
        if name.startswith("_") or name == "state_dict":  # Checkpoints and copies must find nothing in it.
            raise AttributeError(name)
        return self

    def __call__(self, *args: Any, **kwargs: Any) -> SilentTracker:
        return self

    def __setitem__(self, key: Any, value: Any) -> None:
        """Programs assign to a run's summary."""


def _close_guard(owner: type, name: str, cleanup: contextlib.ExitStack) -> None:
    read = vars(owner)[name].fget
    _replace(owner, name, property(lambda self: _suspensions > 0 and read(self)), cleanup)


def _replace(owner: type, name: str, value: object, cleanup: contextlib.ExitStack) -> None:
    cleanup.callback(setattr, owner, name, vars(owner)[name])
    setattr(owner, name, value)


def _skipped(_state: PartialState, function: Callable[..., Any] | None = None) -> Any:
    return do_nothing
