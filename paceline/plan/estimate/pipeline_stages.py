"""The layer range and per-device parameter count of each pipeline stage."""

import functools
import operator
from dataclasses import dataclass
from itertools import accumulate, pairwise
from typing import NamedTuple

from paceline.plan.estimate.strategy import Strategy
from paceline.plan.models.description import Description


class Stage(NamedTuple):
    """Pipeline stage `number` (from 0) out of `of`, holding layers [start, end). For a transformer these are blocks;
    the first stage also holds the embedding and the last holds the head."""

    number: int
    of: int
    start: float
    end: float
    name: str = ""

    @property
    def layers(self) -> float:
        return self.end - self.start

    @property
    def first(self) -> bool:
        return self.number == 0

    @property
    def last(self) -> bool:
        return self.number == self.of - 1


def _ordinal(number: int, count: int) -> str:
    if number in (1, count):
        return "first" if number == 1 else "last"
    return f"{number}{ {1: 'st', 2: 'nd', 3: 'rd'}.get(number % 10, 'th') if number // 10 != 1 else 'th' }"


@functools.cache
def make_stages(count: int, layers: int, own: tuple[int, ...] = ()) -> tuple[Stage, ...]:
    """Split layers into `count` stages: evenly, or by the sizes in `own`."""
    ends = [0, *accumulate(own)] if own else [index * layers / count for index in range(count + 1)]
    return tuple(Stage(i, count, *span, _ordinal(i + 1, count)) for i, span in enumerate(pairwise(ends)))


@functools.cache
def extreme_stages(count: int, layers: int, own: tuple[int, ...] = (), dense: int = 0) -> tuple[Stage, ...]:
    """Return the transformer stages that could be the slowest or fullest: the first, the last, and each with more
    layers or expert layers than all before it. Earlier stages hold more micro-batches in flight."""

    def sizes(stage: Stage) -> tuple[float, float]:
        return stage.layers, stage.end - max(stage.start, min(dense, stage.end))

    first, *others = make_stages(count, layers, own)
    found = [first]
    most = sizes(first)
    for stage in others:
        if stage.last or any(map(operator.gt, sizes(stage), most)):
            found.append(stage)
            most = tuple(map(max, most, sizes(stage)))  # type: ignore[assignment]
    return tuple(found)


def peak_stages(model: Description, plan: Strategy) -> tuple[Stage, ...]:
    """Return the candidates for the fullest stage."""
    if model.shape is None:
        return make_stages(plan.pipeline, model.depth, plan.layers)
    return extreme_stages(plan.pipeline, model.depth, plan.layers, model.shape.dense_layers)


@dataclass(frozen=True)
class LocalParams:
    """Parameter counts on one device before ZeRO sharding. `trained` is the fraction that is not frozen, and
    `replicated` counts those that stay whole on every replica."""

    dense: float
    expert: float = 0.0
    trained: float = 1.0
    replicated: float = 0.0

    @property
    def total(self) -> float:
        return self.dense + self.expert + self.replicated

    def sharded(self, plan: Strategy) -> float:
        """Return the count after sharding over all replicas. Experts have fewer replicas."""
        ways = plan.data * plan.context
        return self.dense / ways + self.expert * plan.expert / ways + self.replicated


def local_params(model: Description, plan: Strategy, stage: Stage) -> LocalParams:
    """Count a stage's parameters per device. A tied head on another stage is a copy of the embedding."""
    shape = model.shape
    if shape is None:
        part = model.part(stage.start, stage.end) if plan.pipeline > 1 else model.chain
        parameters = float(sum(layer.parameters for layer in part))
        return LocalParams(parameters, trained=1 - sum(layer.frozen for layer in part) / max(1.0, parameters))
    t = plan.tensor
    kinds = model.by_kind
    plain = max(0.0, min(shape.dense_layers, stage.end) - stage.start)
    all_, own = (sum(inputs * outputs for inputs, outputs in shape.projections(ways)) for ways in (1, t))
    dense = stage.layers * (own + (kinds["attention"].parameters - all_) / t)
    if "mlp" in kinds:
        dense += (plain if shape.experts > 1 else stage.layers) * kinds["mlp"].parameters / t
    expert = 0.0
    if shape.experts > 1:
        experts = shape.matrices * shape.hidden * shape.inner * shape.experts
        dense += (stage.layers - plain) * (kinds["experts"].parameters - experts) / t
        expert = (stage.layers - plain) * experts / t / plan.expert
    rows = (shape.vocabulary + shape.positions) * stage.first
    rows += shape.vocabulary * (stage.last and not (stage.first and shape.tied))
    ends = rows * shape.hidden / t
    return (
        LocalParams(dense, expert, replicated=ends) if plan.is_sharded_pipeline else LocalParams(dense + ends, expert)
    )


def max_local_params(model: Description, plan: Strategy) -> LocalParams:
    return max((local_params(model, plan, stage) for stage in peak_stages(model, plan)), key=lambda each: each.total)
