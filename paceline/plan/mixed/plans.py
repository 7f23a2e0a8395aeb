"""Result types for heterogeneous plans."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

from paceline.plan.estimate.choices import Recompute
from paceline.plan.estimate.memory_use import MemoryUse
from paceline.plan.estimate.step_time import StepTime
from paceline.plan.estimate.strategy import Strategy
from paceline.plan.search import Plan

RECOMPUTE: tuple[Recompute, ...] = ("none", "full")
"""Chosen per pool, because only pools with little memory may need it."""

SplitMode = Literal["examples by speed", "equal shares", "layers by speed", "alone"]
"""Speed-proportional batches, equal batches (as in DDP), speed-proportional pipeline stages, or one pool only."""


@dataclass(frozen=True)
class PoolPlan:
    """One pool's share of a plan. `assigned` is the examples per replica or the layers per stage, and `busy_s` is the
    busiest device's working time per step."""

    name: str
    devices: int
    strategy: Strategy
    assigned: tuple[int, ...]
    busy_s: float
    memory: MemoryUse
    capacity_bytes: float

    @property
    def memory_fraction(self) -> float:
        return self.memory.total / self.capacity_bytes


@dataclass(frozen=True)
class MixedPlan(Plan):
    """A plan with one entry per pool, in pipeline order. `strategy` and `time` come from the slowest pool, and `memory`
    from the fullest."""

    way: SplitMode = "alone"
    parts: tuple[PoolPlan, ...] = ()
    micro_batches: int = 1

    @property
    def fullest(self) -> PoolPlan:
        return max(self.parts, key=_filled)

    def __str__(self) -> str:
        names = " + ".join(part.name for part in self.parts)
        if self.way == "alone":
            return f"{names} alone: {super().__str__()}"
        s = self.strategy
        words = [f"tensor {s.tensor}"] if s.tensor > 1 else []
        words += [f"pipeline {s.pipeline}", f"data {s.data}", s.schedule] if s.pipeline > 1 else [f"data {s.data}"]
        words += [f"ZeRO {s.shard}"] if s.shard else []
        micro = dict.fromkeys(str(part.strategy.micro_batch) for part in self.parts)
        words.append(f"micro-batch {'/'.join(micro)}")
        again = [part.name for part in self.parts if part.strategy.recompute != "none"]
        words += [f"recomputation on {' + '.join(again)}"] if again else []
        return f"{names}, {self.way}: {', '.join(words)}" + (f"; {self.pace}" if self.pace.when != "bsp" else "")


def _filled(part: PoolPlan) -> float:
    return part.memory_fraction


def combined(way: SplitMode, parts: Sequence[PoolPlan], time: StepTime, batch: int, micro_batches: int) -> MixedPlan:
    """Combine pool plans into one synchronous plan."""
    slowest = max(parts, key=lambda part: part.busy_s)
    devices = sum(part.devices for part in parts)
    fullest = max(parts, key=_filled)
    return MixedPlan(
        slowest.strategy, time, fullest.memory, batch, devices, way=way, parts=tuple(parts),
        micro_batches=micro_batches,
    )  # fmt: skip
