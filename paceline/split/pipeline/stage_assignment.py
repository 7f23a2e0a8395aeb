"""Choose which blocks form each stage: first by parameter count, then by a checkpoint or by measured time and memory.

Every rank still has all initial weights, so it times the whole model by itself, and only changed weights travel.
"""

import logging
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from itertools import accumulate
from typing import Any

import torch
from torch import Tensor

from paceline.config.parallel import Parallel
from paceline.errors import ModelError
from paceline.model import trees
from paceline.model.passes.micro_batches import Workload, take_rows
from paceline.model.passes.trials import read_clock, trial_pass, undone
from paceline.split.link_mesh import LinkMesh
from paceline.split.pipeline.link_stages import StageQueue
from paceline.split.pipeline.plan import Plan
from paceline.split.sharing import randomness, saved_tensors
from paceline.split.sharing.dataflow import END
from paceline.split.sharing.interception import Invocation
from paceline.split.sharing.memory import (
    LOSS_COPIES,
    MemoryPlan,
    Room,
    describe_machines,
    overflow_bytes,
)
from paceline.split.sharing.placement import Placement, Unit, sum_by_rank
from paceline.split.sharing.shared_model import SharedModel

logger = logging.getLogger(__name__)


INTERLEAVED_STAGES = 2
"""The number of stages per rank under the interleaved schedule, unless `cuts` gives more."""

REPEATS = 3
SAME_SPEED = 1.15
"""Ranks whose times differ by less than this factor count as equally fast."""

CONFIRM_PASSES = 40
CONFIRM_S = 6.0
"""Other work can slow a machine down for seconds, so a difference is measured for up to this long before it counts."""

MIN_GAIN = 0.05
MIN_GAIN_S = 0.002
"""Blocks move only if the busiest rank saves this fraction and this time per micro-batch. Less may be noise."""

LOSS = ""
"""The key of the time after the last unit. No unit has this name."""


def assign_first_cuts(placement: Placement, parallel: Parallel, memory: MemoryPlan | None) -> None:
    """Take the job's cuts, or else balance the parameter counts.

    Raises:
        ModelError: The blocks do not fit the settings or the machines' memory.
    """
    stages = _count_stages(len(placement.blocks), parallel)
    slowdowns = [1.0] * placement.size
    fixed = _outer_costs(placement, lambda unit: unit.cost, slowdowns)
    costs = [unit.cost for unit in placement.blocks]
    rooms = memory.rooms(placement) if memory is not None else []
    placement.assign(parallel.cuts or best_cuts(costs, stages, fixed, slowdowns, rooms))
    if memory is not None:
        memory.check(placement, placement.cuts, bool(parallel.cuts))


def assign_by_memory(placement: Placement, memory: MemoryPlan) -> None:
    """Fill the same share of each machine, which leaves the most room for trial passes.

    Raises:
        ModelError: The blocks do not fit the machines' memory.
    """
    weights, _ = memory.bytes_by_unit(placement)
    scales = [1 / max(1.0, limit) for limit in memory.limits]
    fixed = _outer_costs(placement, weights.__getitem__, scales)
    sizes = [weights[unit] / placement.blocks.count(unit) for unit in placement.blocks]
    placement.assign(best_cuts(sizes, placement.size, fixed, scales, memory.rooms(placement)))
    memory.check(placement, placement.cuts, has_own_cuts=False)


def _outer_costs(placement: Placement, cost_of: Callable[[Unit], float], slowdowns: Sequence[float]) -> list[float]:
    """Return by rank the cost of its units outside the blocks, such as the embedding."""
    outer = [unit for unit in placement.units.values() if unit not in placement.blocks]
    return [scale * sum(cost_of(unit) for unit in outer if unit.rank == rank) for rank, scale in enumerate(slowdowns)]


def _count_stages(blocks: int, parallel: Parallel) -> int:
    stages = parallel.pipeline * (INTERLEAVED_STAGES if parallel.schedule == "interleaved" else 1)
    if blocks < stages:
        raise ModelError(
            f"parallel = {parallel} has {stages} stages, but the model has {blocks} blocks",
            "use fewer stages, put the layers in an nn.ModuleList or nn.Sequential, or name them in parallel.blocks",
        )
    if parallel.cuts and parallel.cuts[-1] >= blocks:
        what = f"parallel.cuts = {list(parallel.cuts)}, but the model has {blocks} blocks"
        raise ModelError(what, f"give block indices from 1 to {blocks - 1}")
    return stages


class StageAssignment:
    """All ranks call it together. Blocks can move only before they have graphs, so `settle` is the last chance.

    Attributes:
        may_move: Whether the blocks may leave their first cuts.
    """

    def __init__(self, shared: SharedModel, parallel: Parallel, memory: MemoryPlan | None) -> None:
        self.may_move = False
        self._placement = shared.placement
        self._moves = shared.moves
        self._parallel = parallel
        self._memory = memory
        self._balancer = Balancer(shared, memory)
        self.is_settled = self._is_restored = False

    def restore_cuts(self, cuts: tuple[int, ...]) -> bool:
        """Return to the cuts of a checkpoint, and return whether the settings and the memory allow that."""
        placement = self._placement
        is_possible = len(cuts) == len(placement.cuts) and cuts[-1] < len(placement.blocks) and self.may_move
        if is_possible and cuts != placement.cuts and (self._memory is None or self._memory.fits(placement, cuts)):
            self._moves.move(lambda: placement.assign(cuts))
        self._is_restored = True
        return cuts == placement.cuts

    def settle(self, work: Workload, plan: Plan) -> bool:
        """Choose the final cuts if this is the first training pass through blocks, and return whether it was.

        Raises:
            ModelError: The stages do not fit in the machines' memory.
        """
        placement = self._placement
        memory = self._memory
        called = {call.unit for call in plan.calls}
        if self.is_settled or called.isdisjoint(placement.blocks):
            return False
        self.is_settled = True
        cuts = placement.cuts
        has_own_cuts = bool(self._parallel.cuts)
        if memory is not None:
            self._balancer.measure_activations(work, plan, not work.is_loss or self._parallel.schedule == "gpipe")
            self.may_move |= self._is_restored and not has_own_cuts and not memory.fits(placement, cuts)
        if self.may_move and called.issuperset(placement.blocks):
            cuts = self._balancer.choose_cuts(work, plan)
        if memory is not None:
            memory.check(placement, cuts, has_own_cuts)
        self.may_move = False
        placement.keeps_spares = placement.keeps_spares and placement.spares.are_lasting
        if cuts != placement.cuts:
            self._moves.move(lambda: placement.assign(cuts))
        placement.spares.release()
        return True

    def spend_spare_memory(self, queue: StageQueue, mesh: LinkMesh) -> None:
        """Divide what the stages leave free among the ways of hiding the link, and describe the machines."""
        if (memory := self._memory) is None:
            return
        placement = self._placement
        spare_bytes = memory.spare_bytes(placement)
        held_bytes = sum(p.nbytes for p in placement.model.parameters())
        queue.spend(spare_bytes, memory.micro_batch_bytes(), held_bytes)
        if spare_bytes > memory.needs(placement, placement.cuts)[mesh.rank]:
            memory.set_ample()
        for line in describe_machines(placement, memory, self._balancer.slowdowns, mesh):
            logger.info(line)


class Balancer:
    """Measures a pipeline that is not combined with FSDP or tensor parallelism. All ranks call it together.

    Attributes:
        slowdowns: Each rank's time for a block, relative to rank 0's. It is empty until they are measured.
    """

    def __init__(self, shared: SharedModel, memory: MemoryPlan | None) -> None:
        self.slowdowns: list[float] = []
        self._shared = shared
        self._placement = shared.placement
        self._mesh = shared.mesh
        self._memory = memory

    def choose_cuts(self, work: Workload, plan: Plan) -> tuple[int, ...]:
        """Measure, and return better cuts, or the current ones if moving blocks is not worthwhile."""
        placement = self._placement
        with undone(placement.model, work.function):
            costs, slowdowns = self._measure(work, plan)
        self.slowdowns = slowdowns
        fixed = _outer_costs(placement, lambda unit: costs.get(unit.name, 0.0), slowdowns)
        if work.is_loss:
            rank = plan.stages()[-1].rank
            fixed[rank] += costs[LOSS] * slowdowns[rank]
        block_costs = [costs.get(unit.name, 0.0) / placement.blocks.count(unit) for unit in placement.blocks]
        rooms = self._memory.rooms(placement) if self._memory is not None else []
        cuts = best_cuts(block_costs, len(placement.cuts) + 1, fixed, slowdowns, rooms)
        before_s, after_s = (longest_time(block_costs, each, fixed, slowdowns) for each in (placement.cuts, cuts))
        is_tight = any(max(overflow_bytes(placement.cuts, room)) > 0 for room in rooms)
        if before_s - after_s < max(MIN_GAIN * before_s, MIN_GAIN_S) and not is_tight:
            return placement.cuts
        for unit, owner in placement.ranks_under(cuts).items():
            unit.cost = costs.get(unit.name, 0.0) * slowdowns[owner or 0]
        return cuts

    def _measure(self, work: Workload, plan: Plan) -> tuple[dict[str, float], list[float]]:
        """Return each unit's time on rank 0, and each rank's slowdown. Noise only adds time, so the shortest counts."""
        passes: list[dict[str, float]] = []
        began_s = time.monotonic()
        while True:
            for _ in range(REPEATS):
                passes.append(self._time_pass(work, plan, is_warm_up=not passes))
            shortest = {name: min(each[name] for each in passes) for name in passes[0]}
            own = shortest, min(sum(each.values()) for each in passes), time.monotonic() - began_s
            times, totals, spent_s = zip(*self._mesh.all_gather("pipeline times", own), strict=True)
            ratios = [total / (totals[0] or 1) or 1.0 for total in totals]
            slowdowns = [1.0 if 1 / SAME_SPEED < ratio < SAME_SPEED else ratio for ratio in ratios]
            is_clear = set(slowdowns) == {1.0} or max(totals) < MIN_GAIN_S
            if is_clear or len(passes) >= CONFIRM_PASSES or max(spent_s) > CONFIRM_S:
                break
        # A unit's share comes from its own shortest time, and a rank's speed from whole passes, with any throttling.
        scales = [totals[0] / (sum(each.values()) or 1) / len(times) for each in times]
        pairs = list(zip(times, scales, strict=True))
        return {name: sum(each[name] * scale for each, scale in pairs) for name in times[0]}, slowdowns

    def measure_activations(self, work: Workload, plan: Plan, holds_whole_batch: bool) -> None:
        """Tell the memory plan what autograd keeps for one micro-batch, and how many each rank holds."""
        memory = self._memory
        mesh = self._mesh
        stages = plan.stages()
        assert memory is not None
        kept: dict[str, float] = defaultdict(float)
        outputs: list[int] = []

        def counted(invocation: Invocation) -> Any:
            with torch.enable_grad():
                output, nbytes = saved_tensors.count_saved_bytes(
                    invocation.compute, invocation.unit.module.parameters()
                )
            output = trees.map_tensors(Tensor.detach, output)
            kept[invocation.unit.name] += nbytes
            outputs.append(sum(each.nbytes for each in trees.tensors(plan.calls[len(outputs)].prune(output, END))))
            return output

        with undone(self._placement.model, work.function):
            share = (work.parts[0].stop - work.parts[0].start) / self._run(work, plan, counted)[0]
        found = mesh.all_gather("pipeline activations", (kept, sum(outputs)))
        units = self._placement.units.values()
        memory.activations = {unit: share * max(each.get(unit.name, 0) for each, _ in found) for unit in units}
        count = len(work.parts)
        memory.in_flight = [
            count if holds_whole_batch else min(count, max(1, len(stages) - rank)) for rank in range(mesh.size)
        ]
        output_bytes = share * max(nbytes for _, nbytes in found)
        memory.loss_bytes[stages[-1].rank] = LOSS_COPIES * output_bytes * (1 if work.is_loss else count)

    def _time_pass(self, work: Workload, plan: Plan, is_warm_up: bool) -> dict[str, float]:
        device = self._mesh.device
        times: dict[str, float] = defaultdict(float)
        end_s = 0.0

        def timed(invocation: Invocation) -> Any:
            nonlocal end_s
            start_s = read_clock(device)
            output = invocation.compute()
            end_s = read_clock(device)
            times[invocation.unit.name] += end_s - start_s
            return output

        times[LOSS] = self._run(work, plan, timed, is_timed=not is_warm_up)[1] - end_s
        return times

    def _run(
        self, work: Workload, plan: Plan, handler: Callable[[Invocation], Any], is_timed: bool = False
    ) -> tuple[int, float]:
        """Run the whole model on this rank. Return the number of rows that it got, and the time at which it ended."""
        placement = self._placement
        device = self._mesh.device
        # Code after the blocks, such as a batch norm, may need more rows than a micro-batch has.
        rows = work.parts[0] if work.is_loss else slice(0, min(max(2, work.parts[0].stop), work.parts[-1].stop))
        with (
            trial_pass(placement.model, device, carries_over=True, is_timed=is_timed),
            randomness.own_draws(device),
            self._shared.borrowing(handler),
        ):
            work.function(take_rows(work.batch, plan.batched, rows))
            return int(rows.stop - rows.start), read_clock(device)


def best_cuts(
    costs: Sequence[float], stages: int, fixed: Sequence[float], slowdowns: Sequence[float], rooms: Sequence[Room] = ()
) -> tuple[int, ...]:
    """Return the first block of each stage after the first. Stages go to the ranks in turn, and none is empty.

    Args:
        costs: Each block's time on a rank whose slowdown is 1.
        stages: The number of stages, a multiple of the number of ranks.
        fixed: Each rank's time outside the blocks.
        slowdowns: Each rank's time for a block that costs 1.
        rooms: The memory limits to try, in order. If none can be met, the cuts exceed the last by the least.

    >>> best_cuts([1] * 6, 2, fixed=[0, 0], slowdowns=[1, 2])
    (4,)
    >>> best_cuts([1] * 6, 2, [0, 0], [1, 2], [Room([[10] * 6] * 2, free=[25, 100])])
    (2,)
    """
    ranks = len(fixed)
    sums = [0.0, *accumulate(costs)]
    # A room that is too small in total is not worth a search.
    rooms = [*(x for x in rooms[:-1] if sum(map(min, zip(*x.sizes, strict=True))) <= sum(x.free)), *rooms[-1:]]
    for room in rooms or [Room([[0.0] * len(costs)] * ranks, [0.0] * ranks)]:
        held = [[0.0, *accumulate(sizes)] for sizes in room.sizes]
        # By the number of blocks placed: the bytes that do not fit, the longest time, the sum of squared times to
        # break ties, and the stages' starts.
        best: dict[int, tuple[float, float, float, tuple[int, ...]]] = {0: (0.0, 0.0, 0.0, ())}
        for stage in range(stages):
            rank = stage % ranks
            previous = best
            best = {}
            for start, (excess, longest, squares, starts) in previous.items():
                for end in range(start + 1, len(sums)):
                    time = (sums[end] - sums[start]) * slowdowns[rank] + fixed[rank] * ranks / stages
                    over = max(0.0, held[rank][end] - held[rank][start] - room.free[rank] * ranks / stages)
                    option = excess + over, max(longest, time), squares + time**2, (*starts, start)
                    best[end] = min(option, best.get(end, option))
        if not best[len(costs)][0]:
            break
    return best[len(costs)][3][1:]


def longest_time(
    costs: Sequence[float], cuts: Sequence[int], fixed: Sequence[float], slowdowns: Sequence[float]
) -> float:
    """Return the busiest rank's time for one micro-batch. The arguments are those of `best_cuts`."""
    return max(sum_by_rank([[cost * slowdown for cost in costs] for slowdown in slowdowns], cuts, fixed))
