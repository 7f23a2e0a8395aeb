"""Time the units on a real micro-batch, and move blocks from slow or full stages to others.

Every rank still has all initial weights, so it times the whole model by itself, and only changed weights travel.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from paceline.parallel.pipeline import trees
from paceline.parallel.pipeline.interception import Interceptor, Invocation
from paceline.parallel.pipeline.memory import MemoryPlan
from paceline.parallel.pipeline.messages import Channel
from paceline.parallel.pipeline.micro_batches import take_rows
from paceline.parallel.pipeline.partition import best_cuts, longest_time, overflow_bytes
from paceline.parallel.pipeline.placement import Placement
from paceline.parallel.pipeline.plan import END, Plan
from paceline.parallel.pipeline.probe import without_side_effects
from paceline.parallel.pipeline.workload import Workload

REPEATS = 3
SAME_SPEED = 1.15
"""Ranks whose times differ by less than this factor count as equally fast."""

CONFIRM_PASSES, CONFIRM_S = 40, 6.0
"""Other work can slow a machine down for seconds, so a difference is measured for up to this long before it counts."""

MIN_GAIN, MIN_GAIN_S = 0.05, 0.002
"""Blocks move only if the busiest rank saves this fraction and this time per micro-batch. Less may be noise."""

LOSS = ""
"""The key of the time after the last unit. No unit has this name."""

LOSS_COPIES = 3
"""A loss such as cross-entropy keeps about this many tensors of the size of the model's output."""


class Balancer:
    """Balances a pipeline that is not combined with FSDP or tensor parallelism. All ranks call it together.

    Attributes:
        slowdowns: Each rank's time for a block, relative to rank 0's. It is empty until they are measured.
    """

    def __init__(
        self, placement: Placement, interceptor: Interceptor, channel: Channel, memory: MemoryPlan | None
    ) -> None:
        self._placement, self._interceptor, self._channel, self._memory = placement, interceptor, channel, memory
        self.slowdowns: list[float] = []

    def choose_cuts(self, work: Workload, plan: Plan) -> tuple[int, ...]:
        """Measure, and return better cuts, or the current ones if moving blocks is not worthwhile."""
        placement = self._placement
        costs, slowdowns = self._measure(work, plan)
        self.slowdowns = slowdowns
        fixed = [0.0] * placement.size
        for unit in placement.units.values():
            if unit not in placement.blocks and unit.rank is not None:
                fixed[unit.rank] += costs.get(unit.name, 0.0) * slowdowns[unit.rank]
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
            passes += [self._time_pass(work, plan) for _ in range(REPEATS)]
            shortest = {name: min(each[name] for each in passes) for name in passes[0]}
            own = shortest, min(sum(each.values()) for each in passes), time.monotonic() - began_s
            times, totals, spent_s = zip(*self._channel.mesh.all_gather("pipeline times", own), strict=True)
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
        memory, mesh, stages = self._memory, self._channel.mesh, plan.stages()
        assert memory is not None
        kept: dict[str, float] = defaultdict(float)
        outputs: list[int] = []

        def counted(invocation: Invocation) -> Any:
            saved: dict[int, Tensor] = {}
            weights = {each.untyped_storage().data_ptr() for each in invocation.unit.module.parameters()}

            def pack(tensor: Tensor) -> Tensor:
                if type(tensor) is Tensor and tensor.layout is torch.strided:
                    saved[tensor.untyped_storage().data_ptr()] = tensor.detach()
                return tensor.detach()

            with torch.enable_grad(), torch.autograd.graph.saved_tensors_hooks(pack, lambda tensor: tensor):
                output = trees.map_tensors(Tensor.detach, invocation.compute())
            sizes = (each.untyped_storage().nbytes() for address, each in saved.items() if address not in weights)
            kept[invocation.unit.name] += sum(sizes)
            outputs.append(sum(each.nbytes for each in trees.tensors(plan.calls[len(outputs)].prune(output, END))))
            return output

        share = (work.parts[0].stop - work.parts[0].start) / self._run(work, plan, counted)
        found = mesh.all_gather("pipeline activations", (kept, sum(outputs)))
        units = self._placement.units.values()
        memory.activations = {unit: share * max(each.get(unit.name, 0) for each, _ in found) for unit in units}
        count = len(work.parts)
        memory.in_flight = [
            count if holds_whole_batch else min(count, max(1, len(stages) - rank)) for rank in range(mesh.size)
        ]
        output_bytes = share * max(nbytes for _, nbytes in found)
        memory.loss_bytes[stages[-1].rank] = LOSS_COPIES * output_bytes * (1 if work.is_loss else count)

    def _time_pass(self, work: Workload, plan: Plan) -> dict[str, float]:
        device = self._channel.device
        times: dict[str, float] = defaultdict(float)
        end_s = 0.0

        def timed(invocation: Invocation) -> Any:
            nonlocal end_s
            start_s = read_clock(device)
            output = invocation.compute()
            end_s = read_clock(device)
            times[invocation.unit.name] += end_s - start_s
            return output

        self._run(work, plan, timed)
        times[LOSS] = read_clock(device) - end_s
        return times

    def _run(self, work: Workload, plan: Plan, handler: Callable[[Invocation], Any]) -> int:
        """Run the whole model on this rank, and return the number of rows that it got."""
        placement, device = self._placement, self._channel.device

        def borrowing(invocation: Invocation) -> Any:
            with placement.borrowed(invocation.unit, device):
                return handler(invocation)

        # Code after the blocks, such as a batch norm, may need more rows than a micro-batch has.
        rows = work.parts[0] if work.is_loss else slice(0, min(max(2, work.parts[0].stop), work.parts[-1].stop))
        with without_side_effects(placement.model, device), self._interceptor.routed_to(borrowing):
            work.function(take_rows(work.batch, plan.batched, rows))
        return int(rows.stop - rows.start)

    def move(self, reassign: Callable[[], object]) -> None:
        """Call `reassign`, which changes the placement, and bring the tensors to their new holders."""
        placement, channel = self._placement, self._channel
        named = {**dict(placement.model.named_parameters()), **dict(placement.model.named_buffers())}
        before = {name: placement.holders(name) for name in named}
        reassign()
        gained = {name: sorted({*placement.holders(name)} - {*before[name]}) for name in named}
        moved: Sequence[tuple[str, Tensor, int]] = [(n, named[n], before[n][0]) for n in named if gained[n]]
        for (name, tensor, source), known in zip(moved, placement.spares.compare("moving blocks", moved), strict=True):
            for target in gained[name]:
                if channel.rank == source:
                    channel.send((None if target in known else tensor.data, tensor.grad), target)
                elif channel.rank == target:
                    values, gradient = channel.receive(source)
                    tensor.data = (
                        placement.spares.copy(name, tensor.dtype, channel.device) if values is None else values
                    )
                    tensor.grad = gradient
        placement.release_foreign_parameters(channel.rank)


def read_clock(device: torch.device) -> float:
    """Return the time in seconds, after the device has finished its queued work."""
    if device.type != "cpu":
        torch.accelerator.synchronize(device)
    return time.perf_counter()
