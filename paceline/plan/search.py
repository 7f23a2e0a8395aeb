"""Enumerate parallelism strategies, reject invalid or oversized ones, and rank the rest."""

import bisect
import functools
import math
import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field, fields, replace
from itertools import product
from typing import Any

from paceline.costs.units import Bytes
from paceline.errors import JobError, nearest
from paceline.plan.estimate.memory_use import MemoryUse, memory_use
from paceline.plan.estimate.step_time import StepEstimator, StepTime
from paceline.plan.estimate.strategy import Strategy, why_invalid
from paceline.plan.estimate.task import Task
from paceline.plan.pace import SYNCHRONOUS, Pace

LONG_SEQUENCE = 8192
"""The shortest sequence for which context parallelism is tried."""

MAX_MICRO_BATCH = 1024


@dataclass(frozen=True)
class Plan:
    """A strategy with its estimates. `efficiency` is progress per step relative to uncompressed synchronous SGD."""

    strategy: Strategy
    time: StepTime
    memory: MemoryUse
    batch: int
    devices: int
    pace: Pace = SYNCHRONOUS
    efficiency: float = 1.0

    @property
    def seconds(self) -> float:
        """The step time."""
        return self.time.total_s

    def __str__(self) -> str:
        return str(self.strategy) + ("" if self.pace == SYNCHRONOUS else f"; {self.pace}")


def by_seconds(plan: Plan) -> float:
    return plan.seconds


@dataclass
class SearchResult:
    """The `keep` best plans by `score`, best first. `dropped` maps each type of rejection to (count, first reason,
    first strategy). `too_large` and `smallest` are the best and smallest plans that exceed device memory."""

    plans: list[Plan] = field(default_factory=list)
    looked_at: int = 0
    dropped: dict[str, tuple[int, str, str]] = field(default_factory=dict)
    too_large: Plan | None = None
    smallest: Plan | None = None
    keep: int = 20
    score: Callable[[Plan], float] = by_seconds

    limit: float = math.inf
    """A plan must score below this to be kept."""

    def add(self, plan: Plan) -> None:
        if self.score(plan) < self.limit:
            bisect.insort(self.plans, plan, key=self.score)
            del self.plans[self.keep :]
            self.limit = self.score(self.plans[-1]) if len(self.plans) == self.keep else math.inf

    def drop(self, reason: str, plan: Strategy | str, times: int = 1) -> None:
        kind = _without_numbers(reason)
        count, first, example = self.dropped.get(kind) or (0, reason, str(plan))
        self.dropped[kind] = (count + times, first, example)


@functools.cache
def _without_numbers(reason: str) -> str:
    return re.sub(r"[\d.]+", "#", reason)


def check_pinned(pinned: Mapping[str, Any], devices: int) -> None:
    """Raise JobError for an invalid pinned field, or for degrees that contradict the device count."""
    names = [f.name for f in fields(Strategy)]
    for key in pinned:
        if key not in names:
            raise JobError(f"{key!r} is not a strategy field", nearest(key, names))
    for key in ("tensor", "pipeline", "data", "context", "expert", "micro_batch", "chunks"):
        if key in pinned and pinned[key] < 1:
            raise JobError(f"{key} = {pinned[key]}", "give 1 or more")
    if not 0 <= pinned.get("shard", 0) <= 3:
        raise JobError(f"shard = {pinned['shard']}", "ZeRO has stages 1 to 3; 0 is none")
    degrees = {key: int(pinned.get(key, 1)) for key in ("tensor", "pipeline", "data", "context")}
    held = math.prod(degrees.values())
    shown = " x ".join(f"{key} {value}" for key, value in degrees.items() if key in pinned)
    if "data" in pinned and all(key in pinned for key in ("tensor", "pipeline")) and held != devices:
        raise JobError(f"{shown} is {held}, not the {devices} devices", f"give devices = {held}, or another degree")
    if devices % held:
        raise JobError(f"{shown} does not divide {devices} devices", "give degrees whose product does")


def strategies(task: Task, pinned: Mapping[str, Any]) -> Iterator[Strategy]:
    """Yield candidate strategies. Tensor parallelism implies sequence parallelism, which saves memory for free."""
    n = task.cluster.devices
    shape = task.model.shape

    def values(key: str, options: list[Any]) -> list[Any]:
        return [pinned[key]] if key in pinned else options

    tensors = values("tensor", [t for t in divisors(n) if t <= task.cluster.per_host] if shape else [1])
    contexts = values("context", [1, 2, 4, 8, 16] if shape and shape.sequence >= LONG_SEQUENCE else [1])
    experts = values("expert", divisors(shape.experts) if shape else [1])
    depth = task.model.depth
    for t, c in product(tensors, contexts):
        stages = [p for p in divisors(n // (t * c)) if p <= depth] if n % (t * c) == 0 else []
        for p in values("pipeline", stages or [1]):
            data = n // (t * c * p) if n % (t * c * p) == 0 else 0
            for d in values("data", [data] if data else []):
                micro = [b for b in divisors(task.batch // d) if b <= MAX_MICRO_BATCH] if task.batch % d == 0 else [1]
                schedules = _schedules(task, p, pinned)
                shards = [0, 1, 2, 3] if d * c > 1 else [0]
                parallel = values("sequence_parallel", [task.splits_sequence(t)])
                again = (
                    ["none", "selective", "full"] if task.practice.attention == "plain" and shape else ["none", "full"]
                )
                axes = (
                    experts, values("micro_batch", micro), schedules, values("shard", shards), parallel,
                    values("recompute", again),
                )  # fmt: skip
                cut = pinned.get("layers", nearly_equal(depth, p) if depth % p or (p > 1 and not shape) else ())
                for e, b, (schedule, chunks), shard, sp, recompute in product(*axes):
                    own = () if schedule == "interleaved" else cut
                    yield Strategy(t, p, d, c, e, b, schedule, chunks, shard, sp, recompute, own)


def nearly_equal(layers: int, stages: int) -> tuple[int, ...]:
    """Split layers as evenly as possible. Earlier stages get fewer, because they hold more micro-batches.

    >>> nearly_equal(10, 4)
    (2, 2, 3, 3)
    """
    each, more = divmod(layers, stages)
    return (each,) * (stages - more) + (each + 1,) * more


def _schedules(task: Task, stages: int, pinned: Mapping[str, Any]) -> list[tuple[Any, int]]:
    """Return (schedule, chunks) pairs. GPipe is tried only if pinned: 1F1B is as fast and needs no more memory."""
    if stages == 1:
        return [(pinned.get("schedule", "1f1b"), pinned.get("chunks", 1))]
    layers = task.model.depth // stages if task.model.shape else 1
    chunks = [v for v in divisors(layers) if v > 1]
    found: list[tuple[Any, int]] = [("1f1b", 1), ("zero-bubble", 1), *(("interleaved", v) for v in chunks)]
    if "chunks" in pinned:
        found = [pair for pair in found if pair[1] == pinned["chunks"]] or [("interleaved", pinned["chunks"])]
    if "schedule" in pinned:
        found = [pair for pair in found if pair[0] == pinned["schedule"]] or [
            (pinned["schedule"], pinned.get("chunks", 1))
        ]
    return found


def search(
    task: Task,
    pinned: Mapping[str, Any] | None = None,
    keep: int = 20,
    score: Callable[[Plan], float] = by_seconds,
) -> SearchResult:
    """Find the best parallelism strategies for a task.

    Args:
        task: The model, batch size and cluster.
        pinned: `Strategy` fields to fix, such as `{"tensor": 8}`.
        keep: The number of plans to return.
        score: The value to minimize. It must be proportional to the step time.

    Returns:
        The best `plans`. If there are none, `dropped` holds the reasons.

    Raises:
        JobError: `pinned` is invalid or contradicts the device count.
    """
    pinned = pinned or {}
    check_pinned(pinned, task.cluster.devices)
    estimator = StepEstimator(task)
    found = SearchResult(keep=keep, score=score)
    capacity = float(task.cluster.device.memory_bytes)
    too_large = f"more memory than {Bytes(capacity)}"
    pipelines: list[tuple[float, Plan]] = []
    fastest = least = math.inf  # among plans that exceed memory
    for strategy in strategies(task, pinned):
        found.looked_at += 1
        reason = why_invalid(strategy, task)
        if reason is not None:
            found.drop(reason, strategy)
            continue
        use = memory_use(task, strategy)
        plan = Plan(strategy, estimator.step(strategy), use, task.batch, task.cluster.devices)
        needed = use.total
        reached = score(plan)
        if strategy.pipeline > 1 and strategy.schedule != "interleaved" and "layers" not in pinned:
            saved_s = estimator.unevenness_s(strategy) * strategy.micro_batches(task.batch)
            if saved_s:  # rebalancing may also shrink communication and the update
                saved_s += plan.time.data_s + plan.time.optimizer_s
            at_best = reached * (1 - saved_s / plan.seconds)
            if at_best < found.limit and (saved_s or needed > capacity):
                pipelines.append((at_best, plan))
        if needed <= capacity:
            found.add(plan)
            continue
        found.drop(f"{too_large} on the {use.stage} stage", strategy)
        if reached < fastest:
            found.too_large = plan
            fastest = reached
        if needed < least:
            found.smallest = plan
            least = needed
    for at_best, plan in sorted(pipelines, key=lambda each: each[0]):
        if at_best >= found.limit:
            break
        _balance(found, plan, estimator)
    return found


def _balance(found: SearchResult, plan: Plan, estimator: StepEstimator) -> None:
    """Replace a pipeline plan with its rebalanced version if that is better."""
    from paceline.plan.estimate.uneven_stages import balanced  # lazy, because most searches skip it

    strategy = balanced([estimator] * plan.strategy.pipeline, plan.strategy)
    if strategy is None or strategy == plan.strategy or why_invalid(strategy, estimator.task):
        return
    found.looked_at += 1
    better = replace(
        plan, strategy=strategy, time=estimator.step(strategy), memory=memory_use(estimator.task, strategy)
    )
    if better.seconds < plan.seconds or plan.memory.total > estimator.cluster.device.memory_bytes:
        found.plans = [each for each in found.plans if each is not plan]
        found.add(better)


def divisors(n: int) -> list[int]:
    """Return the divisors in ascending order.

    >>> divisors(12)
    [1, 2, 3, 4, 6, 12]
    """
    low = [i for i in range(1, int(n**0.5) + 1) if n % i == 0]
    return low + [n // i for i in reversed(low) if i * i != n]
