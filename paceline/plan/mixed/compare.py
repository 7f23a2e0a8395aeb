"""Compare the ways to use a heterogeneous cluster."""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import combinations

from paceline.plan.estimate.cluster import Cluster
from paceline.plan.estimate.pipeline_stages import make_stages
from paceline.plan.estimate.task import Task
from paceline.plan.goals import Filter, accept_all, by_quality
from paceline.plan.mixed.data_parallel import replicated
from paceline.plan.mixed.device_pools import make_pools
from paceline.plan.mixed.pipeline_parallel import pipelined
from paceline.plan.mixed.plans import MixedPlan, PoolPlan, combined
from paceline.plan.pace import Quality
from paceline.plan.search import SearchResult, by_seconds, search


def compare(
    task: Task, clusters: Sequence[Cluster], quality: Quality | None = None, accepts: Filter = accept_all
) -> SearchResult:
    """Return the best plan for each split mode and each subset of `clusters` (one per device type), so that adding a
    type never hurts. With `quality`, also compare policies by time to a loss."""
    score = by_quality(quality, task.batch) if quality else by_seconds
    found = SearchResult(score=score)
    best = dict[tuple[object, ...], MixedPlan]()
    for plan in _plans(task, clusters, found, quality):
        key = (plan.way, *sorted(part.name for part in plan.parts))
        if (key not in best or score(plan) < score(best[key])) and accepts(plan, task):
            best[key] = plan
    found.plans = sorted(best.values(), key=score)
    return found


def _plans(
    task: Task, clusters: Sequence[Cluster], found: SearchResult, quality: Quality | None
) -> Iterator[MixedPlan]:
    for cluster in clusters:
        yield from _alone(replace(task, cluster=cluster), found)
    for size in range(2, len(clusters) + 1):
        for chosen in combinations(clusters, size):
            together = make_pools(task, chosen)
            yield from replicated(together, task.batch, found, quality)
            if piped := pipelined(together, task.batch, found):
                yield piped


def _alone(task: Task, found: SearchResult) -> Iterator[MixedPlan]:
    """Run the homogeneous search on one device type."""
    own = search(task, keep=1)
    found.looked_at += own.looked_at
    for count, reason, first in own.dropped.values():
        found.drop(reason, first, count)
    for plan in own.plans:
        s = plan.strategy
        cluster = task.cluster
        stages = make_stages(s.pipeline, task.model.depth, s.layers)
        given = (plan.batch // s.data,) * s.data if s.pipeline == 1 else tuple(int(stage.layers) for stage in stages)
        capacity = float(cluster.device.memory_bytes)
        part = PoolPlan(cluster.device.name, cluster.devices, s, given, plan.time.busy_s, plan.memory, capacity)
        yield combined("alone", [part], plan.time, plan.batch, s.micro_batches(plan.batch))
