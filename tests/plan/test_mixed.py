"""Invariants and CLI output of plans for heterogeneous clusters."""

import json
import tomllib
from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from paceline import cli
from paceline import job as jobs
from paceline.errors import JobError
from paceline.plan import describe
from paceline.plan.estimate.cluster import Cluster, cluster
from paceline.plan.estimate.memory_use import memory_use
from paceline.plan.estimate.step_time import StepEstimator
from paceline.plan.estimate.strategy import Strategy
from paceline.plan.estimate.task import Task
from paceline.plan.mixed.compare import compare
from paceline.plan.mixed.data_parallel import step_time
from paceline.plan.mixed.device_pools import make_pools, parse
from paceline.plan.mixed.plans import MixedPlan
from paceline.plan.models.description import Description, Layer
from paceline.plan.pace import SYNCHRONOUS, Quality
from paceline.plan.report.plots import memory_rows

GPT = describe("12,1024,16,1024,51200")


def plans(places: list[Cluster], batch: int, quality: Quality | None = None) -> list[MixedPlan]:
    found = compare(Task(GPT, batch, places[0]), places, quality).plans
    assert all(isinstance(plan, MixedPlan) for plan in found)
    return found  # type: ignore[return-value]


machines = st.lists(
    st.tuples(st.sampled_from(["a100", "h100", "l4", "v100"]), st.integers(1, 6)),
    min_size=2, max_size=3, unique_by=lambda kind: kind[0],
)  # fmt: skip


@settings(deadline=None, max_examples=8)
@given(machines, st.sampled_from([24, 64, 96]))
def test_another_kind_never_makes_the_best_plan_slower(counts: list[tuple[str, int]], batch: int) -> None:
    places = [cluster(name, count) for name, count in counts]
    seconds = [plans(places[:n], batch)[0].seconds for n in range(1, len(places) + 1)]
    assert seconds == sorted(seconds, reverse=True)


@settings(deadline=None, max_examples=8)
@given(machines, st.sampled_from([24, 64, 96]))
def test_all_work_is_given_out_and_fits(counts: list[tuple[str, int]], batch: int) -> None:
    for plan in plans([cluster(name, count) for name, count in counts], batch):
        work = batch if plan.strategy.pipeline == 1 else GPT.depth
        assert sum(sum(part.assigned) for part in plan.parts) == work
        assert all(part.memory.total <= part.capacity_bytes for part in plan.parts)
        assert plan.devices == sum(part.devices for part in plan.parts)


@settings(deadline=None, max_examples=8)
@given(machines, st.integers(100, 400))
def test_shares_by_speed_end_within_one_example_of_each_other(counts: list[tuple[str, int]], batch: int) -> None:
    places = [cluster(name, count) for name, count in counts]
    plan = next(plan for plan in plans(places, batch) if plan.way == "examples by speed" and len(plan.parts) > 1)
    by_name = {kind.name: kind for kind in make_pools(Task(GPT, batch, places[0]), places)}
    slowest_s = max(part.busy_s for part in plan.parts)
    for part in plan.parts:
        one_more = step_time(by_name[part.name], part.strategy, min(part.assigned) + 1, plan.micro_batches, SYNCHRONOUS)
        room_for_more = memory_use(
            by_name[part.name].estimator.task, replace(part.strategy, micro_batch=part.strategy.micro_batch + 1)
        )
        assert one_more.busy_s >= slowest_s * (1 - 1e-9) or room_for_more.total > part.capacity_bytes


def test_the_fullest_is_the_same_everywhere() -> None:
    places = [cluster("a100", 8), cluster("l4", 16)]
    for plan in plans(places, 96):
        name, use, filled = max(memory_rows(plan, Task(GPT, 96, places[0])), key=lambda place: place[2])
        assert name.startswith(plan.fullest.name)
        assert use == plan.fullest.memory == plan.memory
        assert filled == max(part.memory.total / part.capacity_bytes for part in plan.parts)


def test_two_halves_of_one_kind_are_as_fast_as_the_whole() -> None:
    """To the last bits that a sum has."""
    half, whole = cluster("a100", 8), cluster("a100", 16)
    together = [plan for plan in plans([half, half], 128) if len(plan.parts) == 2 and plan.strategy.pipeline == 1]
    assert {plan.way for plan in together} == {"examples by speed", "equal shares"}
    for plan in together:
        step = StepEstimator(Task(GPT, 128, whole)).step(plan.strategy)
        assert plan.seconds == pytest.approx(step.total_s, rel=1e-12)


def test_the_order_of_kinds_does_not_matter_and_faster_devices_get_more() -> None:
    fast, slow = cluster("h100", 4), cluster("l4", 4)
    one, other = (plans(places, 96) for places in ([fast, slow], [slow, fast]))
    assert [plan.seconds for plan in one] == pytest.approx([plan.seconds for plan in other])
    for plan in one:
        if plan.way in ("examples by speed", "layers by speed") and len(plan.parts) == 2:
            means = {part.name: sum(part.assigned) / len(part.assigned) for part in plan.parts}
            assert means["h100"] > means["l4"]


def test_a_micro_batch_above_an_even_share_needs_its_memory() -> None:
    """A fast replica's may be larger than the batch divided by the replicas."""
    task = Task(GPT, 16, cluster("a100", 8))
    uses = [memory_use(task, Strategy(data=8, micro_batch=n)).activations for n in (2, 4)]
    assert uses[1] == 2 * uses[0] > 0


def test_policies_are_compared_for_quality_where_replicas_end_together() -> None:
    places = [cluster("a100", 8, jitter=0.5), cluster("l4", 8, jitter=0.5)]
    free = Quality(0.0, per_stale_update=0.0)
    found = {plan.way: plan for plan in plans(places, 128, free) if len(plan.parts) == 2}
    assert found["examples by speed"].pace.when == "asp"
    assert found["equal shares"].pace == found["layers by speed"].pace == SYNCHRONOUS
    assert {plan.pace for plan in plans(places, 128)} == {SYNCHRONOUS}


def test_a_slow_kind_behind_a_slow_link_is_left_out() -> None:
    link = replace(cluster("l4", 1, "home uplink").outer, latency_s=1.0)
    fast, slow = (replace(cluster(name, count), outer=link) for name, count in (("h100", 8), ("l4", 1)))
    assert str(plans([fast, slow], 32)[0]).startswith("h100 alone")


@pytest.mark.parametrize(
    ("on", "said"),
    [
        ("a100:8,l4", "devices 'l4'"),
        ("a100:8,a100:8", "a100 appears twice"),
        ("a100:-1", "devices 'a100:-1'"),
        ("a:1,b:1,c:1,d:1,e:1", "5 kinds"),
    ],
)
def test_wrong_kinds_are_refused(on: str, said: str) -> None:
    with pytest.raises(JobError, match=said):
        parse(on)


def test_the_command(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    picture, out = tmp_path / "plan.svg", tmp_path / "job.toml"
    words = ["plan", "12,1024,16,1024,51200", "--on", "a100:2,l4:2", "--batch", "64"]
    assert cli.run([*words, "--picture", str(picture), "--out", str(out), "--tokens", "1B"]) == 0
    shown = capsys.readouterr().out
    for said in ("a100 + l4, examples by speed", "equal shares", "layers by speed", "a100 alone", "of the step is"):
        assert said in shown
    assert "the fullest is l4" in picture.read_text()
    assert jobs.load(out).via == "allreduce"
    table = tomllib.loads(out.read_text())
    assert len(table["args"]["micro_batch"]) == table.get("workers", 2)
    assert cli.run([*words, "--json", "--top", "2"]) == 0
    table = json.loads(capsys.readouterr().out)
    assert [part["device"] for part in table["plans"][0]["parts"]] == ["a100", "l4"]
    assert table["plans"][0]["step_s"] <= table["plans"][1]["step_s"]
    for wrong, said in (
        (["--for", "cost"], "--for cost on several kinds"),
        (["--tensor", "2"], "tensor = 2 for several kinds"),
        (["--price", "0"], "price = 0.0 for several kinds"),
        (["--devices", "4"], "devices = 4 for a100:2,l4:2"),
    ):
        assert cli.run([*words, *wrong]) == 2
        assert said in capsys.readouterr().err.replace("\n", " ")


def test_an_oversized_model_gets_a_reason(capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.run(["plan", "96,12288,96,2048,51200", "--on", "l4:4,v100:4", "--batch", "64"]) == 2
    assert "more memory than" in capsys.readouterr().err


unlike = st.builds(
    lambda parameters, flops, kept, sent: Layer("part", "Part", parameters, flops, kept, sent_bytes=sent),
    st.integers(0, 10**8), st.just(0.0) | st.floats(1, 1e12), st.floats(0, 1e8), st.floats(0, 1e8),
)  # fmt: skip


@given(st.lists(unlike, min_size=2, max_size=8).filter(lambda layers: any(layer.flops for layer in layers)))
@settings(max_examples=50, deadline=None)
def test_any_chain_of_layers_has_its_plans(layers: list[Layer]) -> None:
    """Also where sending takes the slowest stage longer than computing takes the others."""
    places = [cluster("a100", 2, "ethernet 10"), cluster("l4", 2, "ethernet 10")]
    found = compare(Task(Description("chain", tuple(layers)), 16, places[0]), places).plans
    assert {"alone", "examples by speed"} <= {plan.way for plan in found}  # type: ignore[attr-defined]
    assert all(seconds >= 0 for plan in found for seconds in plan.time)
