"""Pipelines: time, speed-up, utilisation and bubble of a schedule, with equal and with uneven stages."""

from typing import Literal

from paceline.costs.units import ONE, Count, Ratio, Seconds, Share, checked
from paceline.errors import JobError

Schedule = Literal["gpipe", "1f1b", "interleaved", "zero-bubble"]


def _check(stages: Count, micro_batches: Count) -> None:
    if stages < 1 or micro_batches < 1:
        raise JobError(f"{stages} stages and {micro_batches} micro-batches", "give 1 or more of each")


@checked
def time_s(stages: Count, micro_batches: Count, stage_time: Seconds) -> Seconds:
    """Seconds of `micro_batches` through equal `stages`: (m + s − 1) t. Source: Huang et al. 2019, arXiv 1811.06965.

    >>> time_s(4, 8, "10 ms")
    Seconds('110 ms')
    """
    _check(stages, micro_batches)
    return Seconds((micro_batches + stages - 1) * stage_time)


@checked
def uneven_time(micro_batches: Count, stage_times: tuple[Seconds, ...]) -> Seconds:
    """Time of a pipeline with uneven stages: Σ t + (m − 1) max t.

    >>> uneven_time(8, ("10 ms", "10 ms", "20 ms", "10 ms"))
    Seconds('190 ms')
    """
    _check(Count(len(stage_times)), micro_batches)
    return Seconds(sum(stage_times) + (micro_batches - 1) * max(stage_times))


@checked
def uneven_utilisation(micro_batches: Count, stage_times: tuple[Seconds, ...]) -> Share:
    """Mean utilisation of uneven stages: m Σ t/(s T).

    >>> uneven_utilisation(8, ("10 ms", "10 ms", "20 ms", "10 ms"))
    Share('52.6%')
    """
    whole = uneven_time(micro_batches, stage_times)
    return Share(min(1.0, micro_batches * sum(stage_times) / (len(stage_times) * whole)))


@checked
def speedup(stages: Count, micro_batches: Count) -> Ratio:
    """Speed-up over a single device: m s / (m + s − 1).

    >>> speedup(4, 8)
    Ratio('2.91 ×')
    """
    _check(stages, micro_batches)
    return Ratio(micro_batches * stages / (micro_batches + stages - 1))


@checked
def utilisation(stages: Count, micro_batches: Count) -> Share:
    """The fraction of time that a stage is busy: m / (m + s − 1).

    >>> utilisation(4, 8)
    Share('72.7%')
    """
    _check(stages, micro_batches)
    return Share(micro_batches / (micro_batches + stages - 1))


@checked
def bubble(
    stages: Count,
    micro_batches: Count,
    schedule: Schedule = "1f1b",
    chunks: Count = ONE,
    forward: Seconds = Seconds(1),  # noqa: B008 - quantities do not change
    backward: Seconds = Seconds(2),  # noqa: B008
    weight: Seconds | None = None,
) -> Ratio:
    """A stage's idle time relative to its compute time.

    GPipe and 1F1B: (p − 1)/m. Interleaved over v `chunks`: (p − 1)/(v m).
    Zero-bubble (ZB-H1): max(0, (p − 1)(f + b) − (min(m, p) − 1) w)/(m (f + b + w)), where `backward` is b + w and the
    weight-gradient time w defaults to half of it. Sources: Narayanan et al. 2021, arXiv 2104.04473, section 2.2; Qi et
    al. 2024, arXiv 2401.10241, table 2 (for m ≥ p). Raises JobError if the arguments do not suit the schedule.

    >>> bubble(4, 8), bubble(4, 8, "interleaved", 2)
    (Ratio('0.38 ×'), Ratio('0.19 ×'))
    """
    _check(stages, micro_batches)
    if chunks < 1 or (chunks > 1 and schedule != "interleaved"):
        raise JobError(f"{chunks} chunks of a stage in {schedule}", "give 1, or the schedule interleaved")
    ratio = (stages - 1) / micro_batches
    if schedule == "interleaved":
        if micro_batches % stages:
            raise JobError(
                f"{micro_batches} micro-batches over {stages} interleaved stages",
                "give a number of micro-batches that the stages divide",
            )
        return Ratio(ratio / chunks)
    if schedule == "zero-bubble":
        w = backward / 2 if weight is None else weight
        if w > backward:
            raise JobError(f"weight = {weight} of a backward of {backward}", "give at most the backward time")
        idle = (stages - 1) * (forward + backward - w) - (min(micro_batches, stages) - 1) * w
        return Ratio(max(0.0, idle) / (micro_batches * (forward + backward)))
    return Ratio(ratio)
