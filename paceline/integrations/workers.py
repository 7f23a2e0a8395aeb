"""Find the worker on which a library trains, and check that the library can run its job."""

import functools
import os

from paceline.config import combinations
from paceline.errors import ScriptError
from paceline.launching.program.channel import Channel
from paceline.run.api.join import join
from paceline.train.base_worker import BaseWorker
from paceline.train.lockstep import Lockstep
from paceline.utils import advice

lightning_package = "lightning.pytorch"
"""The package that the Lightning integration builds on. `paceline run` sets the one that its program uses."""

_joined = functools.cache(join)
_locksteps: dict[BaseWorker, Lockstep] = {}


def lockstep_for(front_end: str, worker: BaseWorker | None) -> Lockstep:
    """Return the worker's one `Lockstep`, which all of a script's trainers share.

    Args:
        front_end: The library's row in the table of combinations.
        worker: The train function's argument. By default, the process joins a run, once.

    Raises:
        ScriptError: `worker` is not a worker.
        JobError: The library does not support one of the job's settings.
    """
    worker = _joined() if worker is None else worker
    if not isinstance(worker, BaseWorker):
        fix = "pass the train function's argument, or the result of paceline.join()"
        raise ScriptError(f"Expected a paceline worker, but got a {type(worker).__name__}", fix)
    combinations.require(front_end, worker.job)
    if worker not in _locksteps:
        _locksteps[worker] = Lockstep(worker)
        _locksteps[worker].loop.cleanup.callback(_locksteps.pop, worker)
    return _locksteps[worker]


def adopted_worker(front_end: str) -> BaseWorker:
    """Return the worker for a library that a program of `paceline run` uses without knowing of paceline."""
    if (channel := Channel.of_this_process()) is not None:
        advice.has_worker = False
        channel.report_unmodified()
    lockstep = lockstep_for(front_end, None)
    if (channel := Channel.of_this_process()) is not None:
        lockstep.on_training = lambda is_training: channel.report_training(is_training, lockstep.loop.has_only_copy)
    return lockstep.worker


def report_output(folder: str | os.PathLike[str] | None) -> None:
    """Tell `paceline run` where the program's library saves its files."""
    if folder and (channel := Channel.of_this_process()) is not None:
        channel.report_output(folder)
