"""The simulator's entry point and its result."""

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

from paceline.config import combinations
from paceline.errors import JobError
from paceline.job import Job
from paceline.model.spec import ModelSpec, OptimizerSpec, TensorSpec
from paceline.protocol import messages as m
from paceline.protocol.actions import EndRun
from paceline.simulate.driver import Driver
from paceline.simulate.faults import Event


@dataclass(frozen=True)
class Simulation:
    """The result of `simulate`. Times are virtual seconds since the first worker joined.

    Attributes:
        seconds: When the last worker finished.
        log: The coordinator's events, as (seconds, kind, fields).
        compute_s: Each rank's compute time, summed over its restarts.
        wait_s: The rest of each rank's time.
        error: The name of the class in `paceline.errors` that ended the run, or "" on success.
        what: That error's message.
    """

    seconds: float
    log: list[tuple[float, str, dict[str, Any]]]
    compute_s: dict[int, float] = field(default_factory=dict)
    wait_s: dict[int, float] = field(default_factory=dict)
    error: str = ""
    what: str = ""

    @property
    def updates(self) -> int:
        return sum(kind == "update" for _, kind, _ in self.log)

    @property
    def examples(self) -> int:
        """Examples whose gradient is in an update."""
        return round(sum(part[2] for _, kind, fields in self.log if kind == "update" for part in fields["parts"]))

    @property
    def staleness(self) -> dict[int, int]:
        """The number of contributions at each staleness."""
        parts = (part for _, kind, fields in self.log if kind == "update" for part in fields["parts"])
        return dict(sorted(Counter(part[3] for part in parts).items()))


def simulate(
    job: Job,
    examples: int,
    batch: int,
    epochs: int = 1,
    compute_s: float | Sequence[float] | Callable[[int, int], float] = 0.0,
    parameters_bytes: int = 0,
    bandwidth_bits_per_s: float = float("inf"),
    latency_s: float = 0.0,
    events: Sequence[Event] = (),
) -> Simulation:
    """Run a job on virtual time. Work on the servers takes no time.

    Args:
        job: The job's settings.
        examples: The number of examples per epoch.
        batch: Each worker's batch size.
        epochs: The number of epochs.
        compute_s: Seconds per batch: one value, one per worker, or a function of (worker, step). `job.slow` scales it.
        parameters_bytes: The size of the model.
        bandwidth_bits_per_s: The bandwidth of each link. Transfers on the same link queue.
        latency_s: The one-way latency of each message.
        events: Faults and joins to inject.

    Returns:
        The run's timings and event log.

    Raises:
        JobError: If a number is out of range, or the job uses a feature that is not simulated.
        TimedOut: If the run waits for a worker that never joins.

    >>> run = simulate(Job(workers=2, slow={1: 3.0}), examples=8, batch=1, epochs=1, compute_s=1.0)
    >>> run.seconds, run.updates, run.wait_s
    (12.0, 4, {0: 8.0, 1: 0.0})
    """
    at_least = {"examples": (examples, 1), "batch": (batch, 1), "epochs": (epochs, 1)}
    at_least |= {"parameters_bytes": (parameters_bytes, 0)}
    for name, (value, low) in at_least.items():
        if value < low:
            raise JobError(f"{name} = {value}", f"{name} must be {low} or more")
    if not bandwidth_bits_per_s > 0:
        raise JobError(f"bandwidth_bits_per_s = {bandwidth_bits_per_s}", "the bandwidth must be above 0")
    if not latency_s >= 0:
        raise JobError(f"latency_s = {latency_s}", "latency_s must be 0 or more")
    if isinstance(compute_s, Sequence) and len(compute_s) < job.workers:
        raise JobError(f"compute_s has {len(compute_s)} times", f"give one for each of the {job.workers} workers")
    combinations.require("simulation", job)
    driver = Driver(
        job, _register(examples, batch, parameters_bytes), epochs, _timing(compute_s), bandwidth_bits_per_s, latency_s,
        events,
    )  # fmt: skip
    return _result(driver, driver.run())


def _register(examples: int, batch: int, parameters_bytes: int) -> m.Register:
    optimizer = OptimizerSpec("torch.optim.sgd:SGD", ({},), elementwise=True)
    tensor = TensorSpec("parameters", (parameters_bytes,), "uint8", group=0)
    return m.Register(ModelSpec((tensor,), (), (optimizer,)), m.DataSpec(examples, batch))


def _result(driver: Driver, end: EndRun) -> Simulation:
    began_s = next((time_s for time_s, kind, _ in driver.log if kind == "join"), 0.0)
    compute_s: dict[int, float] = {}
    wait_s: dict[int, float] = {}
    for worker, busy_s in driver.busy_s.items():
        alive_s = driver.ended_s.get(worker, driver.now_s) - max(driver.began_s[worker], began_s)
        compute_s[worker.rank] = compute_s.get(worker.rank, 0.0) + busy_s
        wait_s[worker.rank] = wait_s.get(worker.rank, 0.0) + max(0.0, alive_s - busy_s)
    log = [(time_s - began_s, kind, fields) for time_s, kind, fields in driver.log]
    last_s = driver.now_s if end.error else max(driver.ended_s.values())
    return Simulation(last_s - began_s, log, compute_s, wait_s, end.error, end.what)


def _timing(compute_s: float | Sequence[float] | Callable[[int, int], float]) -> Callable[[int, int], float]:
    if callable(compute_s):
        return compute_s
    if isinstance(compute_s, Sequence):
        return lambda worker, step: compute_s[worker]
    return lambda worker, step: compute_s
