"""Compare a run's measured step time, traffic and memory with the prediction."""

from collections.abc import Iterable, Mapping
from pathlib import Path

import msgspec
from msgspec import Struct

from paceline.config.local_sgd import Every
from paceline.store.events import event_types as ev
from paceline.store.events.downsampling import Downsampled
from paceline.store.events.reader import replay

WARM_UP = 2
"""Each worker's first steps are excluded, because they import, allocate and fill caches."""


class StepTimes(Struct, frozen=True):
    """Timings of one step. `others_s` lasts from the last byte sent to the release. Byte counts are cumulative."""

    worker: int
    step: int
    compute_s: float
    others_s: float
    total_s: float
    bytes_in: int
    bytes_out: int


class StepProfile(Struct, frozen=True):
    """The average step. `step_s` is the sum of computation, non-overlapped communication, waiting for other workers and
    the server's update. Traffic is per worker and step. Peak memory is the largest process's, or 0 if unknown."""

    step_s: float
    compute_s: float
    exchange_s: float
    others_s: float
    update_s: float
    bytes_in: int = 0
    bytes_out: int = 0
    worker_peak_bytes: int = 0
    server_peak_bytes: int = 0


class Calibration(Struct, frozen=True):
    """A prediction and its measurement. `errors` holds `predicted / measured - 1` wherever both are nonzero.
    `computing` is "profile" if compute time was predicted, or "run" if the hardware profile lacks this model."""

    computing: str
    predicted: StepProfile
    measured: StepProfile
    errors: dict[str, float]


def _mean_step(
    steps: list[StepTimes], update_s: float, worker_peak_bytes: int, server_peak_bytes: int
) -> StepProfile | None:
    """Return the interquartile mean of the steps after warm-up, if any. `update_s` is a server's mean update time."""
    settled = sorted((step for step in steps if step.step >= WARM_UP), key=lambda step: step.total_s)
    trim = len(settled) // 4
    kept = settled[trim : len(settled) - trim]
    if not kept:
        return None
    step_s, compute_s, others_s = (
        sum(getattr(step, key) for step in kept) / len(kept) for key in ("total_s", "compute_s", "others_s")
    )
    update_s = min(update_s, max(0.0, step_s - compute_s - others_s))
    bytes_in, bytes_out = (_step_bytes(settled, key) for key in ("bytes_in", "bytes_out"))
    exchange_s = max(0.0, step_s - compute_s - others_s - update_s)
    return StepProfile(
        step_s, compute_s, exchange_s, others_s, update_s, bytes_in, bytes_out, worker_peak_bytes, server_peak_bytes
    )


def measured(events: Mapping[str, Iterable[ev.TypedEvent]], every: int = 1) -> StepProfile | None:
    """Return a run's average step, or None if it made too few steps. With local steps, each `every` steps are averaged
    first, so that the ones with an exchange do not count as outliers."""
    steps: list[StepTimes] = []
    workers: list[ev.End] = []
    servers: list[ev.End] = []
    for name, rows in events.items():
        if name.startswith("worker-"):
            mine = Downsampled[StepTimes]()
            cycle = list[ev.Step]()
            for event in rows:
                if isinstance(event, ev.Step):
                    cycle.append(event)
                    if len(cycle) == every:
                        mine.add(_times(int(name[7:]), cycle))
                        cycle = []
                elif isinstance(event, ev.End):
                    workers.append(event)
            steps += mine
        elif name.startswith("server-"):
            servers += [event for event in rows if isinstance(event, ev.End)]
    update_s = max((end.apply_s / end.updates for end in servers if end.updates), default=0.0)
    peaks = (max((end.peak_bytes for end in ends), default=0) for ends in (workers, servers))
    return _mean_step(steps, update_s / every, *peaks)


def calibrate(files: Mapping[str, Path]) -> Calibration | None:
    """Compare a run with its logged prediction. Return None if it has none, or made too few steps."""
    logged = next(replay(files["launcher"], ev.Prediction), None) if "launcher" in files else None
    if logged is None:
        return None
    every = Every.parse(next((job.every for job in replay(files["launcher"], ev.Job)), 1)).most
    found = measured({name: replay(path, ev.Step, ev.End) for name, path in files.items()}, every)
    if found is None:
        return None
    return compare(logged.computing, msgspec.convert(logged.account, StepProfile), found)


def compare(computing: str, predicted: StepProfile, found: StepProfile) -> Calibration:
    errors = {key: _error(getattr(predicted, key), getattr(found, key)) for key in StepProfile.__struct_fields__}
    return Calibration(computing, predicted, found, {k: e for k, e in errors.items() if e is not None})


def _times(worker: int, events: list[ev.Step]) -> StepTimes:
    """Return the mean times of consecutive steps, with the first one's number and byte counts."""

    def mean_s(*keys: str) -> float:
        return float(sum(getattr(event, key) for event in events for key in keys) / len(events))

    times = mean_s("compute_s"), mean_s("others_s"), mean_s("compute_s", "send_s", "wait_s", "idle_s")
    first = events[0]
    return StepTimes(worker, first.step, *times, first.bytes_in, first.bytes_out)


def _step_bytes(steps: list[StepTimes], key: str) -> int:
    """Return the mean bytes per step, from the workers' cumulative counters."""
    count = total = 0
    for worker in {step.worker for step in steps}:
        mine = sorted((step for step in steps if step.worker == worker), key=lambda step: step.step)
        count += mine[-1].step - mine[0].step
        total += getattr(mine[-1], key) - getattr(mine[0], key)
    return round(total / count) if count else 0


def _error(predicted: float, found: float) -> float | None:
    return round(predicted / found - 1, 4) if predicted and found else None
