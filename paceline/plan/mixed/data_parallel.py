"""Heterogeneous data parallelism, with equal or speed-proportional shares of the batch."""

import bisect
import functools
import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate, pairwise, product

from paceline.costs.units import Bytes
from paceline.plan.estimate.memory_use import MemoryUse, memory_use
from paceline.plan.estimate.partition import split_items
from paceline.plan.estimate.step_time import StepTime
from paceline.plan.estimate.strategy import Strategy, why_invalid_split
from paceline.plan.mixed.device_pools import DevicePool
from paceline.plan.mixed.plans import RECOMPUTE, MixedPlan, PoolPlan, SplitMode, combined
from paceline.plan.pace import SYNCHRONOUS, Pace, Quality
from paceline.plan.search import SearchResult, divisors, nearly_equal

POLICIES = (Pace("quorum"), Pace("ssp"), Pace("asp"))
"""Tried only for the quality goal with speed-proportional shares. The straggler model assumes random delays, and with
equal shares a quorum would drop the same slow devices in every step."""


def replicated(
    pools: Sequence[DevicePool], batch: int, found: SearchResult, quality: Quality | None = None
) -> Iterator[MixedPlan]:
    """Yield data-parallel plans over all pools, with ZeRO and tensor parallelism."""
    shape = pools[0].estimator.task.model.shape
    for tensor in divisors(math.gcd(*(pool.devices for pool in pools))) if shape else [1]:
        data = sum(pool.devices // tensor for pool in pools)
        parallel = pools[0].estimator.task.splits_sequence(tensor)
        for shard in range(4):
            for again in product(RECOMPUTE, repeat=len(pools)):
                each = [Strategy(tensor, 1, data, shard=shard, sequence_parallel=parallel, recompute=r) for r in again]
                found.looked_at += 1
                replicas = Replicas(tuple(pools), tuple(each), batch)
                if reason := replicas.why_invalid():
                    found.drop(reason, each[0])
                    continue
                times = 1
                short = True
                while short and times * data <= batch:
                    plans, short = replicas.plans(times)
                    yield from plans
                    if quality and shard == 1 and plans and plans[0].way == "examples by speed":
                        yield from (replicas.paced(plans[0], pace, quality) for pace in POLICIES)
                    times *= 2
                if not short and times == 2:
                    break  # memory is not the limit, so recomputation cannot help


@dataclass(frozen=True)
class Replicas:
    """Data-parallel replicas with one strategy per pool and the micro-batch size still open. All run the same number of
    micro-batches, so that they can communicate in each."""

    pools: tuple[DevicePool, ...]
    strategies: tuple[Strategy, ...]
    batch: int

    def why_invalid(self) -> str | None:
        if self.strategies[0].data > self.batch:
            return f"a batch of {self.batch} for {self.strategies[0].data} replicas"
        for i, pool in enumerate(self.pools):
            if reason := why_invalid_split(self.strategies[i], pool.estimator.task):
                return reason
            if not self.max_micro_batch[i]:
                return f"more memory than {Bytes(pool.memory_bytes)} on {pool.name}"
        return None

    def memory(self, pool: int, micro_batch: int) -> MemoryUse:
        return memory_use(self.pools[pool].estimator.task, replace(self.strategies[pool], micro_batch=micro_batch))

    @functools.cached_property
    def max_micro_batch(self) -> list[int]:
        """The largest micro-batch that fits in each pool, or 0."""
        sizes = range(1, self.batch + 1)
        return [
            bisect.bisect_right(sizes, pool.memory_bytes, key=lambda n, i=i: self.memory(i, n).total)  # type: ignore[misc]
            for i, pool in enumerate(self.pools)
        ]

    def plans(self, times: int) -> tuple[list[MixedPlan], bool]:
        """Return the plans with `times` micro-batches, and whether memory limited them, so that more might help."""
        capacities = [times * largest for largest in self.max_micro_batch]
        owners = [i for i, pool in enumerate(self.pools) for _ in range(pool.devices // self.strategies[i].tensor)]
        costs = [self._example_s(i, times) for i in range(len(self.pools))]
        each_s, own_s = ([costs[i][part] for i in owners] for part in range(2))

        def fits(replica: int, count: int) -> bool:
            return count <= capacities[owners[replica]]

        best = split_items(self.batch, each_s, own_s)
        equal = nearly_equal(self.batch, len(owners))
        free = best is not None and all(map(fits, range(len(owners)), best))
        by_speed = best if free else split_items(self.batch, each_s, own_s, fits)
        found = [self._plan("examples by speed", by_speed, times)] if by_speed else []
        if equal_fits := all(map(fits, range(len(owners)), equal)):
            found.append(self._plan("equal shares", equal, times))
        return found, not (free and equal_fits)

    def _example_s(self, pool: int, times: int) -> tuple[float, float]:
        """Fit a linear cost model: the time per example, and the fixed time per step."""
        estimator = self.pools[pool].estimator
        some = max(1, self.batch // self.strategies[pool].data // times)
        once_s, twice_s = (
            estimator.slowest(replace(self.strategies[pool], micro_batch=n * some)).total_s for n in (1, 2)
        )
        each_s = (twice_s - once_s) / some
        return each_s, times * max(0.0, once_s - some * each_s)

    def paced(self, plan: MixedPlan, pace: Pace, quality: Quality) -> MixedPlan:
        """Re-estimate a plan under another policy, with colocated servers."""
        given = tuple(count for part in plan.parts for count in part.assigned)
        time = self._plan(plan.way, given, plan.micro_batches, pace).time
        return replace(plan, time=time, pace=pace, efficiency=quality.efficiency(pace, plan.strategy.data))

    def _plan(self, way: SplitMode, given: tuple[int, ...], times: int, pace: Pace = SYNCHRONOUS) -> MixedPlan:
        """Build a plan from the slowest compute, the slowest overlapped communication and the slowest update."""
        ends = accumulate((pool.devices // self.strategies[0].tensor for pool in self.pools), initial=0)
        parts = []
        steps = []
        for i, (start, end) in enumerate(pairwise(ends)):
            pool = self.pools[i]
            own = given[start:end]
            micro_batch = max(1, math.ceil(max(own) / times))
            strategy = replace(self.strategies[i], micro_batch=micro_batch)
            step = step_time(pool, strategy, max(own), times, pace)
            steps.append(step)
            memory = self.memory(i, micro_batch)
            parts.append(PoolPlan(pool.name, pool.devices, strategy, own, step.busy_s, memory, pool.memory_bytes))
        slowest = max(range(len(steps)), key=lambda i: steps[i].busy_s)
        behind = self.pools[slowest].estimator.slowest(parts[slowest].strategy)
        exchange_s = max(
            pool.estimator.total_step(part.strategy, times, behind, 0.0, pace).data_s
            for pool, part in zip(self.pools, parts, strict=True)
        )
        update_s = max(step.optimizer_s for step in steps)
        whole = steps[slowest]._replace(data_s=exchange_s, optimizer_s=update_s)
        return combined(way, parts, whole, self.batch, times)


def step_time(pool: DevicePool, strategy: Strategy, examples: int, times: int, pace: Pace) -> StepTime:
    """Estimate a replica's step, with `examples` split as evenly as possible into `times` micro-batches."""
    estimator = pool.estimator
    few, more = divmod(examples, times)
    sizes = (replace(strategy, micro_batch=n) for n in (few, few + 1))
    less, most = (estimator.total_step(each, times, estimator.slowest(each), 0.0, pace) for each in sizes)
    return StepTime(*(a + (b - a) * more / times for a, b in zip(less, most, strict=True)))
