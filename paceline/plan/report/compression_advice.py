"""Find out whether `--codec auto` would make a plan much faster. It is inexact, so it is advised and never ranked."""

from collections.abc import Iterator, Mapping
from typing import Any

from paceline.costs.codecs import AUTO_CODECS, BITS, HINT_SAVING, most_bits
from paceline.costs.units import Bytes, Seconds
from paceline.plan.estimate.error_band import about
from paceline.plan.estimate.memory_use import memory_use
from paceline.plan.estimate.step_time import StepEstimator
from paceline.plan.estimate.strategy import why_invalid
from paceline.plan.estimate.task import Task
from paceline.plan.pace import Pace
from paceline.plan.report.runnable import is_supported
from paceline.plan.search import Plan, by_seconds, strategies

WHOLE_REPLICAS = {"tensor": 1, "pipeline": 1, "context": 1, "expert": 1, "shard": 0}
"""The strategies whose gradient sum can be compressed, with all-reduce as with `--machines`."""


def advise(best: Plan, task: Task, pinned: Mapping[str, Any]) -> Plan | None:
    """Return the fastest plan under `--codec auto`, if it saves more than `HINT_SAVING` of the `best` plan's step.

    Its pace has the codec that `auto` would take. It respects the `pinned` fields of the strategy.
    """
    if best.efficiency < 1 or best.pace.codec != "none":  # The ranking has already traded exactness for speed.
        return None
    if any(pinned.get(key, value) != value for key, value in WHOLE_REPLICAS.items()):
        return None
    fastest = min(_compressed_plans(task, {**pinned, **WHOLE_REPLICAS}), key=by_seconds, default=None)
    return fastest if fastest is not None and fastest.seconds < (1 - HINT_SAVING) * best.seconds else None


def _compressed_plans(task: Task, pinned: Mapping[str, Any]) -> Iterator[Plan]:
    """Yield the plans that `auto` would compress, that fit with their error feedback, and that paceline runs."""
    estimator = StepEstimator(task)
    for strategy in strategies(task, pinned):
        if why_invalid(strategy, task):
            continue
        times = {codec: estimator.step(strategy, Pace(codec=codec)) for codec in AUTO_CODECS}
        codec = most_bits({name: time.total_s for name, time in times.items()})
        if codec == "none":
            continue
        pace = Pace(codec=codec)
        use = memory_use(task, strategy, pace)
        plan = Plan(strategy, times[codec], use, task.batch, task.cluster.devices, pace)  # type: ignore[index]
        if use.total <= task.cluster.device.memory_bytes and is_supported(plan, task):
            yield plan


def sentences(compressed: Plan, best: Plan, task: Task) -> list[str]:
    """Recommend the result of `advise`."""
    count = compressed.devices
    flags = f"`--workers {count} --via allreduce --codec auto`"
    if task.cluster.per_host == 1:
        flags = f"`--machines {count} --codec auto` or {flags}"
    return [
        f"With a compressed sum, a step could take {about(Seconds(compressed.seconds))} instead of "
        f"{about(Seconds(best.seconds))}. That is inexact: it would sum gradients with "
        f"{BITS[compressed.pace.codec]:g} bits, which changes the result slightly.",
        f"Use {flags}: {compressed.strategy}, {about(Bytes(compressed.memory.total))} on each device.",
    ]
