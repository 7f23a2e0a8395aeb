"""The settings that only a simulation has: where clients run, and how slow or unreliable they are."""

import math
from dataclasses import dataclass

from paceline.config import values
from paceline.errors import JobError

PLACEMENT = ("processes", "ray", "gpus", "process_timeout_s")
"""The options that describe the machine. A resumed run restores all others."""


@dataclass(frozen=True, kw_only=True)
class Options:
    """The keywords of `simulate` besides those of `Settings`.

    Raises:
        JobError: A value has the wrong type, is out of range, or contradicts another option.
    """

    processes: int = 1
    """The number of processes that run clients. It does not change the result."""
    ray: bool = False
    """Run these processes as actors on a Ray cluster."""
    gpus: float = 0.0
    """The GPUs that each Ray actor reserves."""
    process_timeout_s: float = 86400.0
    """The longest real time that another process or actor may take for its share of a round."""
    threads: int = 1
    """The number of PyTorch threads in each process. It can change the rounding of sums."""
    dropout: float = 0.0
    """The probability that a sampled client disconnects during a training round."""
    stragglers: float = 0.0
    """The probability that a client is a straggler, which it then is in every round."""
    slowdown: float = 10.0
    """How many times longer a straggler trains."""
    client_s: float = 1.0
    """The virtual time that a client trains for in a round. `deadline_s` is measured on the same clock."""
    jitter: float = 0.0
    """The sigma of a log-normal factor on each training time."""
    client_logs: bool = False
    """Write each client's `worker.log` values and errors to `clients/INDEX/events.jsonl` in the run folder."""

    def __post_init__(self) -> None:
        for name, kind in values.field_types(Options).items():
            value = values.convert(name, kind, getattr(self, name))
            least = int(name in ("processes", "process_timeout_s", "threads", "slowdown"))
            most = {"dropout": 1, "stragglers": 1, "jitter": 10}.get(name, math.inf)
            if not (least <= value <= most and math.isfinite(value)):
                bounds = f"from {least} to {most}" if most < math.inf else f"of at least {least}"
                raise JobError(f"{name} = {value}", f"give a finite number {bounds}")
            object.__setattr__(self, name, value)
        if self.gpus and not self.ray:
            raise JobError(f"gpus = {self.gpus} needs ray = true", "leave it out: local clients use worker.device")
        if self.client_logs and self.ray:
            raise JobError("Ray actors cannot write client_logs to the run folder", "simulate without Ray to get them")
        if self.threads > 1 and self.processes > 1 and not self.ray:  # OpenMP's thread pool hangs after a fork.
            what = f"threads = {self.threads} conflicts with processes = {self.processes}"
            raise JobError(what, "set one of them to 1, or use Ray")
