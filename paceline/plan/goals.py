"""Rank plans by a goal: step time, cost, or time to a target loss."""

import math
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from itertools import takewhile
from typing import Any

from paceline.plan.estimate.choices import Goal
from paceline.plan.estimate.cluster import Cluster
from paceline.plan.estimate.memory_use import memory_use
from paceline.plan.estimate.step_time import StepEstimator
from paceline.plan.estimate.task import Task
from paceline.plan.pace import Pace, Quality, paces
from paceline.plan.search import Plan, SearchResult, by_seconds, divisors, search

Filter = Callable[[Plan, Task], bool]

BATCH_FACTORS = (1 / 8, 1 / 4, 1 / 2, 1, 2, 4, 8)
"""Multiples of the requested batch size that the quality goal tries."""

DEDICATED = Pace(placement="dedicated")

STRATEGIES_PER_BATCH = 6
"""How many of each batch size's fastest strategies are tried with every synchronization scheme."""

SAME_COST = 0.01
"""Costs within this fraction are a tie, which the faster plan wins."""

SERVER_HOST_COST = 2.0
"""The assumed price of a CPU-only server host, in device prices."""


@dataclass(frozen=True)
class Ranking:
    """Plans sorted by `score`. `asked` is the user's task, and `tasks` holds its variants by (devices, batch)."""

    found: SearchResult
    score: Callable[[Plan], float]
    asked: Task
    tasks: dict[tuple[int, int], Task]
    quality: Quality | None = None

    def task(self, plan: Plan) -> Task:
        return self.tasks[plan.devices, plan.batch]

    def training_s(self, plan: Plan, tokens: float) -> float:
        """Return the time to train on `tokens`; for the quality goal, to match that synchronous run's loss."""
        return self.asked.steps(tokens) * (self.score(plan) if self.quality else plan.seconds)


def accept_all(plan: Plan, task: Task) -> bool:
    return True


def best(
    goal: Goal,
    task: Task,
    pinned: Mapping[str, Any] | None = None,
    quality: Quality | None = None,
    accepts: Filter = accept_all,
) -> Ranking:
    """Search for the best plans under a goal.

    `time` minimizes step time. `cost` minimizes device-seconds, and also tries fewer devices and dedicated servers.
    `quality` minimizes time to a loss, and also varies the batch size and synchronization scheme. `accepts`
    filters the plans with such servers and schemes.
    """
    pinned = pinned or {}
    key = (task.cluster.devices, task.batch)
    if goal == "time":
        return Ranking(search(task, pinned), by_seconds, task, {key: task})
    if goal == "cost":
        return _by_cost(task, pinned, accepts)
    return _by_quality(task, pinned, quality or Quality(float(task.batch)), accepts)


def _by_cost(task: Task, pinned: Mapping[str, Any], accepts: Filter) -> Ranking:
    cluster = task.cluster
    tasks = dict[tuple[int, int], Task]()
    results = []

    def score(plan: Plan) -> float:
        return plan.seconds * paid_devices(plan, tasks[plan.devices, plan.batch].cluster)

    for devices in _counts(cluster):
        if devices == cluster.devices or not _is_ruled_out(pinned, devices):
            each = replace(task, cluster=subcluster(cluster, devices))
            tasks[devices, task.batch] = each
            found = search(each, pinned, score=score)
            estimator = StepEstimator(each)
            found.plans += [
                replace(plan, pace=DEDICATED, time=estimator.step(plan.strategy, DEDICATED))
                for plan in found.plans
                if plan.strategy.shard == 1
            ]
            found.plans = [plan for plan in found.plans if accepts(plan, each)]
            results.append(found)
    return Ranking(_merged(results, score, SAME_COST), score, task, tasks)


def _counts(cluster: Cluster) -> list[int]:
    """Return the device counts to try: all, power-of-two host counts in whole groups, and divisors of a host."""
    hosts = [cluster.per_host * 2**i for i in range(20)]
    counts = {cluster.devices, *divisors(cluster.per_host), *hosts}
    group = cluster.group_devices
    return sorted((n for n in counts if n <= cluster.devices and (n <= group or n % group == 0)), reverse=True)


def subcluster(cluster: Cluster, devices: int) -> Cluster:
    per_host = min(cluster.per_host, devices)
    return replace(cluster, devices=devices, per_host=per_host, cards=cluster.cards and min(cluster.cards, per_host))


def _is_ruled_out(pinned: Mapping[str, Any], devices: int) -> bool:
    held = math.prod(int(pinned.get(key, 1)) for key in ("tensor", "pipeline", "data", "context"))
    return bool(devices % held) or "data" in pinned


def by_quality(quality: Quality, batch: int) -> Callable[[Plan], float]:
    """Return a score: the time that a plan needs for the progress of one synchronous step of `batch` examples."""
    one = quality.steps(batch)

    def score(plan: Plan) -> float:
        used = plan.batch * plan.pace.quorum(plan.strategy.data) / plan.strategy.data
        return plan.seconds / plan.efficiency * quality.steps(used) / one

    return score


def _by_quality(task: Task, pinned: Mapping[str, Any], quality: Quality, accepts: Filter) -> Ranking:
    tasks = {}
    results = []
    score = by_quality(quality, task.batch)
    for factor in BATCH_FACTORS:
        batch = round(task.batch * factor)
        if batch < 1 or batch != task.batch * factor:
            continue
        each = replace(task, batch=batch)
        tasks[task.cluster.devices, batch] = each
        found = search(each, pinned, keep=STRATEGIES_PER_BATCH, score=score)
        estimator = StepEstimator(each)
        found.plans = [
            replace(
                plan,
                pace=pace,
                time=estimator.step(plan.strategy, pace),
                memory=memory_use(each, plan.strategy, pace),
                efficiency=quality.efficiency(pace, plan.strategy.data),
            )
            for plan in found.plans
            for pace in (paces(quality, plan.strategy.shard) if plan.strategy.data > 1 else [plan.pace])
        ]
        capacity = task.cluster.device.memory_bytes
        found.plans = [plan for plan in found.plans if plan.memory.total <= capacity and accepts(plan, each)]
        results.append(found)
    return Ranking(_merged(results, score), score, task, tasks, quality)


def sort_with_ties[T](
    items: Iterable[T], score: Callable[[T], float], within: float, then: Callable[[T], Any]
) -> list[T]:
    """Sort by `score`. Items within the fraction `within` of the best remaining one are sorted by `then`.

    >>> sort_with_ties([300, 101, 100, 202, 200], float, 0.01, lambda item: -item)
    [101, 100, 202, 200, 300]
    """
    left = sorted(items, key=score)
    ordered = []
    while left:
        limit = score(left[0]) * (1 + within)
        tie = list(takewhile(lambda item: score(item) <= limit, left))  # noqa: B023
        ordered += sorted(tie, key=then)
        del left[: len(tie)]
    return ordered


def _merged(results: list[SearchResult], score: Callable[[Plan], float], tie: float = 0.0) -> SearchResult:
    """Merge search results, breaking ties by step time."""
    whole = SearchResult()
    for found in results:
        whole.plans += found.plans
        whole.looked_at += found.looked_at
        for count, reason, example in found.dropped.values():
            whole.drop(reason, example, count)
        if found.too_large and (whole.too_large is None or score(found.too_large) < score(whole.too_large)):
            whole.too_large = found.too_large
        if found.smallest and (whole.smallest is None or found.smallest.memory.total < whole.smallest.memory.total):
            whole.smallest = found.smallest
    whole.plans = sort_with_ties(whole.plans, score, tie, by_seconds)[: whole.keep]
    return whole


def server_hosts(plan: Plan, cluster: Cluster) -> int:
    """Count dedicated server hosts: one per worker host, so that the servers can receive at full bandwidth."""
    return cluster.hosts if plan.pace.placement == "dedicated" else 0


def paid_devices(plan: Plan, cluster: Cluster) -> float:
    """Return the plan's devices plus its server hosts, in device prices."""
    price = cluster.server_price_per_hour
    device = cluster.device.price_per_hour
    each = SERVER_HOST_COST if price is None or not device else price / device
    return plan.devices + each * server_hosts(plan, cluster)


def server_cost_note(plan: Plan, cluster: Cluster) -> str:
    hosts = server_hosts(plan, cluster)
    paid = paid_devices(plan, cluster)
    if not hosts:
        return ""
    said = "by their price" if cluster.server_price_per_hour is not None else f"assumed, {SERVER_HOST_COST:g} for each"
    return (
        f"Dedicated servers take {hosts} more {'host' if hosts == 1 else 'hosts'}, paid as "
        f"{paid - plan.devices:.4g} devices ({said}): {1 - plan.devices / paid:.1%} of the cost."
    )
