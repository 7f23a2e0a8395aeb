"""Uneven pipeline stages: optimality against exhaustive search, and per-stage memory."""

from collections.abc import Iterator
from dataclasses import replace
from itertools import accumulate, combinations, pairwise, product

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn

from paceline.errors import JobError
from paceline.plan import Transformer, describe, transformer
from paceline.plan.estimate.cluster import cluster
from paceline.plan.estimate.memory_use import memory_use, stage_memory
from paceline.plan.estimate.partition import split_chain, split_items
from paceline.plan.estimate.pipeline_stages import make_stages
from paceline.plan.estimate.step_time import StepEstimator
from paceline.plan.estimate.strategy import Strategy, why_invalid
from paceline.plan.estimate.task import Task
from paceline.plan.search import search
from tests.support.traced_modules import from_module

LLAMA = transformer(Transformer(126, 16384, 128, 8192, 128256, kv_heads=8, ffn=53248, gated=True, tied=False))
"""Llama 3 405B."""


def cuts(layers: int, stages: int) -> Iterator[tuple[int, ...]]:
    """All ways to divide so many layers, one or more for each stage."""
    for ends in combinations(range(1, layers), stages - 1):
        yield tuple(end - start for start, end in pairwise((0, *ends, layers)))


@st.composite
def chains(draw: st.DrawFn) -> tuple[list[int], list[int], list[int], list[int], list[int]]:
    """Seconds, bytes and what is sent, by layer; the slowness and the memory of each stage's device."""
    layers = draw(st.integers(1, 8))
    stages = draw(st.integers(1, min(4, layers)))
    numbers = [draw(st.lists(st.integers(0, 9), min_size=n, max_size=n)) for n in (layers, layers, layers)]
    slowness = draw(st.lists(st.integers(1, 5), min_size=stages, max_size=stages))
    return (*numbers, slowness, draw(st.lists(st.integers(5, 60), min_size=stages, max_size=stages)))  # type: ignore[return-value]


@settings(deadline=None)
@given(chains())
def test_split_chain_is_optimal(chain: tuple[list[int], ...]) -> None:
    seconds, nbytes, sent, slowness, room = chain

    def time(stage: int, start: int, end: int) -> float:
        return slowness[stage] * sum(seconds[start:end]) + sent[end - 1]

    def fits(stage: int, start: int, end: int) -> bool:
        return sum(nbytes[start:end]) <= room[stage]

    def slowest(layers: tuple[int, ...]) -> float:
        spans = list(enumerate(pairwise((0, *accumulate(layers)))))
        return max(time(i, *span) for i, span in spans) if all(fits(i, *span) for i, span in spans) else float("inf")

    spans = [lambda start, end, stage=stage: time(stage, start, end) for stage in range(len(slowness))]
    found = split_chain(len(seconds), spans, fits)  # type: ignore[arg-type]
    least = min(map(slowest, cuts(len(seconds), len(slowness))))
    assert (slowest(found) if found else float("inf")) == least


@settings(deadline=None)
@given(st.integers(0, 10), st.lists(st.tuples(*[st.integers(0, 9)] * 3), min_size=1, max_size=4))
def test_equal_pieces_are_shared_as_well_as_can_be(pieces: int, devices: list[tuple[int, int, int]]) -> None:
    seconds, own, room = ([device[i] + (i == 0) for device in devices] for i in range(3))
    found = split_items(pieces, seconds, own, lambda device, count: count <= room[device])

    def slowest(counts: tuple[int, ...]) -> int:
        return max(busy + count * each for busy, count, each in zip(own, counts, seconds, strict=True))

    options = [counts for counts in product(*(range(most + 1) for most in room)) if sum(counts) == pieces]
    assert (found is None) == (not options)
    if found:
        assert found in options
        assert slowest(found) == min(map(slowest, options))


@pytest.mark.parametrize("device", ["a100", "l4"])
def test_the_search_finds_the_best_of_all_cuts_that_fit(device: str) -> None:
    """A large vocabulary on few layers, on devices with plenty of memory and on such that some cuts do not fit."""
    task = Task(transformer(Transformer(7, 4096, 32, 4096, 128000, tied=False)), 32, cluster(device, 4, per_host=4))
    pinned = {"pipeline": 4, "schedule": "1f1b", "micro_batch": 1, "recompute": "none"}
    times = {}
    for ends in cuts(9, 4):  # with the embedding and the head
        strategy = Strategy(pipeline=4, layers=(ends[0] - 1, *ends[1:-1], ends[-1] - 1))
        assert why_invalid(strategy, task) is None
        if memory_use(task, strategy).total <= task.cluster.device.memory_bytes:
            times[strategy] = StepEstimator(task).slowest(strategy).total_s
    found = search(task, pinned).plans[0].strategy
    assert times[found] == min(times.values())
    assert (len(times) < len(list(cuts(9, 4)))) == (device == "l4")


def test_stages_of_llama_3_are_the_published_ones() -> None:
    """Meta took a layer each from the first and the last of 16 stages (Grattafiori et al. 2024, arXiv 2407.21783)."""
    task = Task(LLAMA, 8192, cluster("h100", 8192))
    found = search(task, {"pipeline": 16})
    assert found.plans[0].strategy.layers == (7, *[8] * 14, 7)
    assert found.plans[0].memory.stage == "2nd"
    assert any("an interleaved schedule needs equal ones" in reason for _, reason, _ in found.dropped.values())


@pytest.mark.parametrize("schedule", ["gpipe", "1f1b", "zero-bubble"])
def test_equal_layers_are_equal_stages(schedule: str) -> None:
    """To the last bit, whether they are given or not."""
    task = Task(describe("24,2048,16,2048,51200"), 64, cluster("a100", 8))
    equal = Strategy(pipeline=4, data=2, shard=1, schedule=schedule)  # type: ignore[arg-type]
    given_ = replace(equal, layers=(6, 6, 6, 6))
    assert StepEstimator(task).step(given_) == StepEstimator(task).step(equal)
    assert memory_use(task, given_) == memory_use(task, equal)


@settings(deadline=None)
@given(st.integers(2, 8), st.data())
def test_the_stage_that_is_named_needs_most_of_all(stages: int, data: st.DataObject) -> None:
    layers = tuple(data.draw(st.lists(st.integers(1, 9), min_size=stages, max_size=stages)))
    task = Task(transformer(Transformer(sum(layers), 2048, 16, 2048, 51200)), 16, cluster("a100", stages))
    strategy = Strategy(pipeline=stages, layers=layers)
    all_ = [stage_memory(task, strategy, stage) for stage in make_stages(stages, sum(layers), layers)]
    assert memory_use(task, strategy).total == max(use.total for use in all_)
    clock = StepEstimator(task)
    slowest_s = max(clock.stage(strategy, stage).total_s for stage in make_stages(stages, sum(layers), layers))
    assert clock.slowest(strategy).total_s == slowest_s


def test_invalid_stages_have_a_reason() -> None:
    task = Task(describe("24,2048,16,2048,51200"), 64, cluster("a100", 4))
    for layers, reason in (
        ((6, 6, 6), "stages of 3 x 6 layers are not 24 layers on 4 stages"),
        ((6, 6, 6, 7), "stages of 3 x 6, 7 layers are not 24 layers on 4 stages"),
    ):
        assert why_invalid(Strategy(pipeline=4, layers=layers), task) == reason
    uneven = Strategy(pipeline=4, schedule="interleaved", chunks=2, layers=(5, 6, 6, 7))
    assert why_invalid(uneven, task) == "an interleaved schedule needs equal stages"
    with pytest.raises(JobError, match="'layer' is not a strategy field"):
        search(task, {"layer": (6, 6, 6, 6)})


class Residual(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.first, self.second = nn.Conv2d(8, 8, 3, padding=1), nn.Conv2d(8, 8, 3, padding=1)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return x + self.second(self.first(x))


def test_a_cnn_is_split_into_balanced_stages() -> None:
    wide = [nn.Conv2d(64, 64, 3, padding=1) for _ in range(3)]
    model = nn.Sequential(nn.Conv2d(3, 64, 3, padding=1), *wide, nn.Flatten(), nn.Linear(64 * 32 * 32, 10))
    found = from_module(model, torch.randn(2, 3, 32, 32))
    task = Task(found, 64, cluster("a100", 2, per_host=2))
    plan = search(task, {"pipeline": 2, "micro_batch": 8}).plans[0]
    times = {
        layers: StepEstimator(task).slowest(replace(plan.strategy, layers=layers)).total_s
        for layers in cuts(found.depth, 2)
    }
    assert times[plan.strategy.layers] == min(times.values()) < max(times.values())


def test_what_later_layers_need_is_sent() -> None:
    """Within a residual block its input goes along, behind it only its output."""
    found = from_module(nn.Sequential(Residual(), nn.Conv2d(8, 4, 1)), torch.randn(2, 8, 16, 16))
    one = 4 * 8 * 16 * 16
    assert {layer.name: layer.sent_bytes for layer in found.layers} == {"0.first": 2 * one, "0.second": 2 * one, "1": 0}
