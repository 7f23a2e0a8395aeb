"""Time the units on a real micro-batch, and move blocks from slow stages to fast ones."""

from __future__ import annotations

import time
from collections import defaultdict
from typing import Any

import torch
from torch import nn

from paceline.parallel.pipeline import huggingface
from paceline.parallel.pipeline.interception import Interceptor, Invocation
from paceline.parallel.pipeline.messages import Channel
from paceline.parallel.pipeline.micro_batches import take_rows
from paceline.parallel.pipeline.partition import best_cuts, longest_time
from paceline.parallel.pipeline.placement import Placement, Unit
from paceline.parallel.pipeline.plan import Plan
from paceline.parallel.pipeline.probe import without_side_effects
from paceline.parallel.pipeline.workload import Workload

REPEATS = 3
MIN_GAIN, MIN_GAIN_S = 0.05, 0.002
"""Blocks move only if the busiest rank saves this fraction and this time per micro-batch. Less may be noise."""

LOSS = ""
"""The key of the time after the last unit. No unit has this name."""


class Balancer:
    """Balances a pipeline that is not combined with FSDP or tensor parallelism. All ranks call it together."""

    def __init__(self, placement: Placement, interceptor: Interceptor, channel: Channel) -> None:
        self._placement, self._interceptor, self._channel = placement, interceptor, channel

    def balance(self, work: Workload, plan: Plan) -> bool:
        """Measure, and move blocks if that is worthwhile. Return True if any has moved."""
        placement = self._placement
        # Every rank times one common block, which tells a slow device from an expensive block.
        reference = max(placement.blocks, key=lambda unit: unit.cost)
        times = self._measure(work, plan, reference)
        slowdowns = [each[reference.name] / times[0][reference.name] for each in times]
        costs, fixed = {}, [0.0] * placement.size
        for unit in placement.units.values():
            rank = unit.rank or 0
            costs[unit] = times[rank].get(unit.name, 0.0) / slowdowns[rank]
            if unit not in placement.blocks and unit.rank is not None:
                fixed[rank] += times[rank].get(unit.name, 0.0)
        if work.is_loss:
            rank = plan.stages()[-1].rank
            fixed[rank] += times[rank][LOSS]
        block_costs = [costs[unit] / placement.blocks.count(unit) for unit in placement.blocks]
        cuts = best_cuts(block_costs, len(placement.cuts) + 1, fixed, slowdowns)
        before_s, after_s = (longest_time(block_costs, each, fixed, slowdowns) for each in (placement.cuts, cuts))
        if before_s - after_s < max(MIN_GAIN * before_s, MIN_GAIN_S):
            return False
        self._move(cuts)
        for unit, cost in costs.items():
            unit.cost = cost * slowdowns[unit.rank or 0]
        return True

    def _measure(self, work: Workload, plan: Plan, reference: Unit) -> list[dict[str, float]]:
        """Return each rank's shortest forward time of its own units, the reference block and the loss."""
        channel, parameters = self._channel, self._parameters(reference)
        values = channel.broadcast([parameter.data for parameter in parameters], reference.rank or 0)
        for parameter, value in zip(parameters, values, strict=True):
            parameter.data = value
        passes = [self._time_pass(work, plan, reference) for _ in range(REPEATS)]
        self._placement.release_foreign_parameters(channel.rank)
        shortest = {name: min(each[name] for each in passes) for name in passes[0]}
        return channel.mesh.all_gather("pipeline times", shortest)

    def _time_pass(self, work: Workload, plan: Plan, reference: Unit) -> dict[str, float]:
        channel = self._channel
        times: dict[str, float] = defaultdict(float)
        end_s = 0.0

        def timed(invocation: Invocation) -> Any:
            nonlocal end_s
            unit, output = invocation.unit, None
            for rank in range(self._placement.size) if unit is reference else [unit.rank or 0]:
                if rank == channel.rank:
                    start_s = read_clock(channel.device)
                    with huggingface.without_recording(unit.module):
                        output = invocation.compute()
                    times[unit.name] += read_clock(channel.device) - start_s
                output = channel.broadcast(output, rank)
            huggingface.record_output(invocation, output)
            end_s = read_clock(channel.device)
            return output

        with without_side_effects(self._placement.model, channel.device), self._interceptor.routed_to(timed):
            # Code after the blocks, such as a batch norm, may need more rows than a micro-batch has.
            rows = work.parts[0] if work.is_loss else slice(0, max(2, work.parts[0].stop))
            work.function(take_rows(work.batch, plan.batched, rows))
            times[LOSS] = read_clock(channel.device) - end_s
        return times

    def _move(self, cuts: tuple[int, ...]) -> None:
        placement, channel = self._placement, self._channel
        sources = {unit: unit.rank for unit in placement.blocks}
        placement.assign(cuts)
        for unit, source in sources.items():
            if source is None or unit.rank is None or source == unit.rank:
                continue
            parameters, buffers = self._parameters(unit), dict(unit.module.named_buffers())
            if channel.rank == source:
                channel.send(([(parameter.data, parameter.grad) for parameter in parameters], buffers), unit.rank)
            elif channel.rank == unit.rank:
                values, received = channel.receive(source)
                for parameter, value in zip(parameters, values, strict=True):
                    parameter.data, parameter.grad = value
                for name, buffer in buffers.items():
                    buffer.data = received[name]
        placement.release_foreign_parameters(channel.rank)

    def _parameters(self, unit: Unit) -> list[nn.Parameter]:
        owned = set(self._placement.parameters(replicated=False).values())
        return [parameter for parameter in unit.module.parameters() if parameter in owned]


def read_clock(device: torch.device) -> float:
    """Return the time in seconds, after the device has finished its queued work."""
    if device.type != "cpu":
        torch.accelerator.synchronize(device)
    return time.perf_counter()
