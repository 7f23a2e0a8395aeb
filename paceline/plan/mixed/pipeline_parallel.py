"""Heterogeneous pipelines: each pool holds consecutive stages, and faster stages get more layers."""

import math
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import permutations, product
from statistics import mean

from paceline.plan.estimate.choices import Schedule
from paceline.plan.estimate.memory_use import stage_memory
from paceline.plan.estimate.pipeline_stages import LocalParams, local_params, make_stages
from paceline.plan.estimate.step_time import StageTime, StepTime
from paceline.plan.estimate.strategy import Strategy, why_invalid_split
from paceline.plan.estimate.uneven_stages import balanced
from paceline.plan.mixed.device_pools import DevicePool
from paceline.plan.mixed.plans import RECOMPUTE, MixedPlan, PoolPlan, combined
from paceline.plan.search import MAX_MICRO_BATCH, SearchResult, divisors, nearly_equal

SCHEDULES: tuple[Schedule, ...] = ("1f1b", "zero-bubble")


def pipelined(pools: Sequence[DevicePool], batch: int, found: SearchResult) -> MixedPlan | None:
    """Return the fastest pipeline over all orders of the pools, or None if none fits."""
    depth = pools[0].estimator.task.model.depth
    best = None
    best_s = math.inf
    for plan, order in product(_strategies(pools, batch), permutations(pools)):
        found.looked_at += 1
        reason = why_invalid_split(plan, pools[0].estimator.task)
        if reason or plan.pipeline > depth:
            found.drop(reason or f"{plan.pipeline} stages of {depth} layers", plan)
            continue
        owners = [pool for pool in order for _ in range(pool.devices // plan.tensor // plan.data)]
        if _lower_bound_s(owners, plan, batch) >= best_s:
            continue
        cut = balanced([pool.estimator for pool in owners], plan)
        if cut is None:
            found.drop("more memory than the stages have", plan)
            continue
        for schedule in SCHEDULES:
            scheduled = replace(cut, schedule=schedule)
            if why_invalid_split(scheduled, pools[0].estimator.task):
                continue
            step = _step_time(owners, scheduled, batch)
            if step.total_s < best_s:
                best = (order, owners, scheduled, step)
                best_s = step.total_s
    return _as_plan(*best, batch) if best else None


def _strategies(pools: Sequence[DevicePool], batch: int) -> Iterator[Strategy]:
    """Yield strategies whose tensor and data degrees divide every pool."""
    model = pools[0].estimator.task.model
    common = math.gcd(*(pool.devices for pool in pools))
    total = sum(pool.devices for pool in pools)
    for tensor in divisors(common) if model.shape else [1]:
        parallel = pools[0].estimator.task.splits_sequence(tensor)
        for data in divisors(common // tensor):
            stages = total // tensor // data
            layers = nearly_equal(model.depth, stages)
            micro = [n for n in divisors(batch // data) if n <= MAX_MICRO_BATCH] if batch % data == 0 else []
            for n, recompute, shard in product(micro, RECOMPUTE, (0, 1) if data > 1 else (0,)):
                yield Strategy(
                    tensor, stages, data, micro_batch=n, shard=shard, sequence_parallel=parallel, recompute=recompute,
                    layers=layers,
                )  # fmt: skip


def _lower_bound_s(owners: Sequence[DevicePool], plan: Strategy, batch: int) -> float:
    """Return the step time with perfectly divisible blocks, or 0 for a non-transformer."""
    model = owners[0].estimator.task.model
    if model.shape is None:
        return 0.0
    blocks_a_second = sum(1 / pool.estimator.blocks(plan)[0].total_s for pool in owners)
    return plan.micro_batches(batch) * model.depth / blocks_a_second


def _times(owners: Sequence[DevicePool], plan: Strategy) -> list[StageTime]:
    stages = make_stages(plan.pipeline, owners[0].estimator.task.model.depth, plan.layers)
    return [pool.estimator.stage(plan, stage) for pool, stage in zip(owners, stages, strict=True)]


def _step_time(owners: Sequence[DevicePool], plan: Strategy, batch: int) -> StepTime:
    """Return Σ t + (m − 1) max t, plus the slowest gradient synchronization and update."""
    times = _times(owners, plan)
    model = owners[0].estimator.task.model
    slowest = max(range(plan.pipeline), key=lambda i: times[i].total_s)
    others = [time for i, time in enumerate(times) if i != slowest]
    hop_s = mean(time.hop_s for time in others)
    mean_s = mean(time.total_s - time.hop_s for time in others)
    most: dict[DevicePool, LocalParams] = {}
    for pool, stage in zip(owners, make_stages(plan.pipeline, model.depth, plan.layers), strict=True):
        own = local_params(model, plan, stage)
        most[pool] = max(most.get(pool, own), own, key=lambda each: each.total)
    m = plan.micro_batches(batch)
    most_s = times[slowest]
    steps = {
        pool: pool.estimator.total_step(plan, m, most_s, mean_s, held=own, mean_hop_s=hop_s)
        for pool, own in most.items()
    }
    return steps[owners[slowest]]._replace(
        data_s=max(step.data_s for step in steps.values()), optimizer_s=max(step.optimizer_s for step in steps.values())
    )


def _as_plan(
    order: Sequence[DevicePool], owners: Sequence[DevicePool], plan: Strategy, step: StepTime, batch: int
) -> MixedPlan:
    stages = make_stages(plan.pipeline, owners[0].estimator.task.model.depth, plan.layers)
    times = _times(owners, plan)
    m = plan.micro_batches(batch)
    parts = []
    for pool in order:
        own = [i for i, owner in enumerate(owners) if owner is pool]
        memory = max((stage_memory(pool.estimator.task, plan, stages[i]) for i in own), key=lambda use: use.total)
        layers = tuple(int(stages[i].layers) for i in own)
        busy_s = m * max(times[i].total_s for i in own)
        parts.append(PoolPlan(pool.name, pool.devices, plan, layers, busy_s, memory, pool.memory_bytes))
    return combined("layers by speed", parts, step, batch, m)
