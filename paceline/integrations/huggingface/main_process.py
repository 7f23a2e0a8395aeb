"""Let only the first machine pass the main-process guards of accelerate and Transformers, and start the trackers."""

import socket
import weakref
from typing import Any

from accelerate import Accelerator
from accelerate.state import PartialState
from accelerate.tracking import GeneralTracker

from paceline.integrations import guards
from paceline.train.lockstep import Lockstep

_applied = weakref.WeakSet[Lockstep]()


def apply(lockstep: Lockstep) -> None:
    """Close the guards on the further machines until the worker leaves. All of its processes call this.

    The ranks of other split workers all pass them, because none of those can use the model alone.
    """
    if not lockstep.worker.job.is_pooled or lockstep in _applied:
        return
    _applied.add(lockstep)
    rank = lockstep.worker.process_rank
    hosts = lockstep.loop.from_all_ranks(socket.gethostname())
    if rank:
        cleanup = lockstep.loop.cleanup
        if not lockstep.worker.job.command:  # `paceline run` closes this guard only when the program imports it.
            from transformers import TrainingArguments

            guards.close(TrainingArguments, "should_save", cleanup)
        guards.close(Accelerator, "is_last_process", cleanup)
        guards.close_in_state(PartialState, is_first_on_host=hosts.index(hosts[rank]) == rank, cleanup=cleanup)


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
