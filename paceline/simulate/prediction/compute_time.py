"""Estimate the forward and backward time of a batch from a hardware profile."""

from __future__ import annotations

from dataclasses import dataclass

from paceline.costs.hardware import InRun, Model, Profile
from paceline.errors import JobError
from paceline.model.spec import ModelSpec
from paceline.simulate.cores import relative_speed
from paceline.simulate.step_costs import BACKWARD


@dataclass(frozen=True)
class ComputeTime:
    """A batch takes `seconds` on an idle host with `threads` threads (0: the job's setting).

    `backward` is the backward pass's share, and `jitter` the relative standard deviation. `together` is the relative
    speed when all cores are busy (None: as for communication). `exchange` is the factor by which interleaved compute
    slows communication. The `aside` times are background CPU time per step. Negative `seconds` raise JobError.
    """

    seconds: float
    threads: int = 0
    backward: float = BACKWARD
    jitter: float = 0.0
    together: float | None = None
    exchange: float = 1.0
    worker_aside_s: float = 0.0
    server_aside_s: float = 0.0

    def __post_init__(self) -> None:
        if not self.seconds >= 0:
            raise JobError(f"computing takes {self.seconds} s", "the time per batch must be 0 or more")


def find_model(profile: Profile, spec: ModelSpec, threads: int) -> Model | None:
    """Return a profiled model with the same parameter count, preferably measured with the same thread count."""
    numel = sum(tensor.numel for tensor in spec.tensors)
    alike = [model for model in profile.models if model.parameters == numel]
    return next((model for model in alike if model.threads == threads), alike[0] if alike else None)


CROWDED_PROCESSES = 3
"""The number of processes per core in the benchmark that measures `Model.crowded`."""


def crowding(model: Model, processes: int, cores: int) -> float:
    """Return the slowdown from oversubscription: a fraction 1 - cores / processes of time slices has cold caches.

    >>> round(crowding(Model("m", "cpu", 1, 4, 1, 0.1, 0.2, 0.1, crowded=1.4), processes=4, cores=2), 3)
    1.3
    """
    alone = cores / max(processes, cores)
    return 1 + ((model.crowded or 1.0) - 1) * (1 - alone) / (1 - 1 / CROWDED_PROCESSES)


def estimate_compute_time(model: Model, profile: Profile, threads: int, processes: int = 1) -> ComputeTime:
    """Scale a model's measured times to this number of threads and processes."""
    cores, in_run = profile.host.cores or 1, model.in_run or InRun()
    crowded = crowding(model, processes, cores)
    together = model.together if model.together is not None else profile.serving.together if profile.serving else 1.0

    def power(count: int) -> float:
        return count * relative_speed(count, cores, together)

    alone_s = model.forward_s + model.backward_s
    return ComputeTime(
        seconds=crowded * in_run.computing * alone_s * power(model.threads) / power(threads),
        threads=threads,
        backward=model.backward_s / alone_s if alone_s else BACKWARD,
        jitter=model.jitter,
        together=together,
        exchange=crowded * in_run.exchange,
        worker_aside_s=crowded * in_run.worker_s,
        server_aside_s=crowded * in_run.server_s,
    )
