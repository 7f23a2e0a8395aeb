"""Invariants, input errors and CLI output of the strategy search."""

import json
import math
import re
import subprocess
import sys
from dataclasses import replace
from itertools import pairwise
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from paceline import cli
from paceline import job as jobs
from paceline.config import combinations
from paceline.costs import collectives, hardware
from paceline.costs.pipeline import time_s
from paceline.costs.units import BitsPerSecond, Bytes, Count, Seconds
from paceline.errors import JobError
from paceline.plan import Transformer, describe, transformer
from paceline.plan.commands.plan import check_tables, default_batch
from paceline.plan.estimate import communication_time as network
from paceline.plan.estimate.cluster import Cluster, cluster, exposed_s, find_link
from paceline.plan.estimate.error_band import relative_error
from paceline.plan.estimate.memory_use import by_stage, memory_use
from paceline.plan.estimate.step_time import StepEstimator
from paceline.plan.estimate.strategy import Strategy, why_invalid
from paceline.plan.estimate.task import PRACTICES, Task, practice
from paceline.plan.goals import SAME_COST, best, sort_with_ties
from paceline.plan.models.description import Description, Layer
from paceline.plan.pace import Pace, Quality, paces
from paceline.plan.report.explain import UPGRADES, explain, upgrade_gains, utilisation
from paceline.plan.report.job_file import to_toml
from paceline.plan.report.runnable import features, runner, unsupported
from paceline.plan.search import divisors, search, strategies

GPT = "24,2048,16,2048,51200"
MOE = Transformer(
    16, 2048, 16, 2048, 32000, kv_heads=4, ffn=4096, gated=True, experts=8, experts_per_token=2, qkv_bias=False,
    out_bias=False, mlp_bias=False, norm_bias=False,
)  # fmt: skip
PLAIN = Description("mlp", (Layer("first", "linear", 1000, 2e6, 4e3), Layer("second", "linear", 500, 1e6, 2e3)))

degrees = st.sampled_from([1, 2, 4, 8])


@st.composite
def tasks(draw: st.DrawFn) -> tuple[Task, Strategy]:
    """A task, and a strategy that can be."""
    shape = draw(
        st.sampled_from(
            [Transformer(24, 2048, 16, 2048, 51200), MOE, Transformer(32, 4096, 32, 8192, 32000, kv_heads=8)]
        )
    )
    tensor, pipeline, data = draw(degrees), draw(degrees), draw(degrees)
    context = draw(st.sampled_from([1, 2])) if shape.sequence >= 8192 else 1
    expert = draw(st.sampled_from([e for e in (1, 2, 4) if shape.experts % e == 0 and data % e == 0]))
    micro, times = draw(st.sampled_from([1, 2])), draw(st.sampled_from([1, 2, 4, 8])) * pipeline
    schedules = [("1f1b", 1)] if pipeline == 1 else [("gpipe", 1), ("1f1b", 1), ("zero-bubble", 1)]
    if pipeline > 1 and shape.layers % (2 * pipeline) == 0:
        schedules.append(("interleaved", 2))
    schedule, chunks = draw(st.sampled_from(schedules))
    shard = draw(st.sampled_from([0, 1, 2, 3] if pipeline == 1 else [0, 1, 3])) if data * context > 1 else 0
    does = draw(st.sampled_from(list(PRACTICES.values())))
    strategy = Strategy(
        tensor, pipeline, data, context, expert, micro, schedule, chunks, shard, tensor > 1,
        draw(st.sampled_from(["none", "selective", "full"] if does.attention == "plain" else ["none", "full"])),
    )  # fmt: skip
    place = cluster(
        draw(st.sampled_from(["a100", "h100", "l4"])),
        strategy.devices,
        draw(st.sampled_from(["rdma 400", "ethernet 10", "home uplink"])),
        per_host=draw(st.sampled_from([strategy.tensor, 8])),
        jitter=draw(st.sampled_from([0, 0.1])),
    )
    task = Task(transformer(shape), data * micro * times, place, does)
    assert why_invalid(strategy, task) is None
    return task, strategy


def step_s(task: Task, strategy: Strategy, place: Cluster | None = None) -> float:
    return StepEstimator(replace(task, cluster=place or task.cluster)).step(strategy).total_s


def faster(link: hardware.Link) -> hardware.Link:
    return replace(link, curve=tuple((nbytes, 2 * rate) for nbytes, rate in link.curve))


@settings(deadline=None)
@given(tasks())
def test_more_bandwidth_never_slows_a_step(case: tuple[Task, Strategy]) -> None:
    task, strategy = case
    place = task.cluster
    before = step_s(task, strategy)
    for better in (
        replace(place, outer=faster(place.outer)),
        replace(place, inner=faster(place.inner)),
        replace(place, device=replace(place.device, memory_bytes_per_s=2 * (place.device.memory_bytes_per_s or 1e12))),
        replace(place, sustained=False),
        UPGRADES["twice the matmul throughput"](place),
    ):
        assert step_s(task, strategy, better) <= before * (1 + 1e-4)  # a greedy pipeline may come to another order


@settings(deadline=None)
@given(tasks())
def test_a_higher_zero_stage_never_takes_more_memory(case: tuple[Task, Strategy]) -> None:
    task, strategy = case
    if strategy.data * strategy.context == 1:
        return
    stages = range(4 if strategy.pipeline == 1 else 3)  # In a pipeline, ZeRO 3 leaves the embedding whole.
    uses = [memory_use(task, replace(strategy, shard=s)).total for s in stages]
    assert all(more <= less * (1 + 1e-12) for less, more in pairwise(uses)), uses


@settings(deadline=None)
@given(tasks(), st.integers(2, 4))
def test_more_micro_batches_never_more_bubble(case: tuple[Task, Strategy], times: int) -> None:
    task, strategy = case
    few, many = (StepEstimator(replace(task, batch=task.batch * n)).step(strategy) for n in (1, times))
    assert many.bubble_s / many.total_s <= few.bubble_s / few.total_s * (1 + 1e-9)
    assert many.total_s >= few.total_s


@settings(deadline=None)
@given(tasks())
def test_parts_add_up_and_none_is_negative(case: tuple[Task, Strategy]) -> None:
    task, strategy = case
    times = StepEstimator(task).step(strategy)
    assert sum(times.by_kind().values()) == pytest.approx(times.total_s)
    assert all(seconds > 0 for seconds in times.by_kind().values())
    use = memory_use(task, strategy)
    assert all(nbytes >= 0 for nbytes in use.by_kind().values())
    assert use.margin == pytest.approx(0.1 * (use.total - use.context))


@settings(deadline=None)
@given(tasks())
def test_recomputing_takes_time_and_saves_memory(case: tuple[Task, Strategy]) -> None:
    task, strategy = case
    kept, again = replace(strategy, recompute="none"), replace(strategy, recompute="full")
    assert step_s(task, kept) < step_s(task, again)
    uses = [memory_use(task, each) for each in (kept, again)]
    assert uses[1].activations < uses[0].activations


STATES = ("weights", "gradients", "master", "optimizer")

REFUSED = {
    "tensor 3 does not divide 16 heads": Strategy(tensor=3, data=8),
    "tensor 16 is more than the 8 devices of a host": Strategy(tensor=16),
    "pipeline 5 x 1 chunks does not divide 24 layers": Strategy(pipeline=5),
    "data 3 x micro-batch 1 does not divide a batch of 64": Strategy(data=3),
    "data 2 x micro-batch 64 does not divide a batch of 64": Strategy(data=2, micro_batch=64),
    "expert 2 does not divide 1 experts": Strategy(data=2, expert=2),
    "sequence parallelism without tensor parallelism": Strategy(sequence_parallel=True),
    "interleaved with 1 chunks": Strategy(pipeline=2, schedule="interleaved"),
    "gpipe without a pipeline": Strategy(schedule="gpipe"),
    "1 micro-batches are not a multiple of 2 interleaved stages": Strategy(
        pipeline=2, chunks=2, schedule="interleaved", micro_batch=64
    ),
    "ZeRO 1 without data parallelism": Strategy(shard=1),
    "ZeRO 2 under a pipeline: gradients would move for each micro-batch": Strategy(pipeline=2, data=2, shard=2),
}


@pytest.mark.parametrize("reason", REFUSED)
def test_invalid_strategies_have_a_reason(reason: str) -> None:
    strategy = REFUSED[reason]
    devices = strategy.devices
    place = cluster("a100", devices, per_host=8 if devices % 8 == 0 else devices)
    assert why_invalid(strategy, Task(describe(GPT), 64, place)) == reason


def test_fsdp_within_a_pipeline_follows_the_formulas() -> None:
    """Two stages of 16 blocks, each sharded four ways, with 8 micro-batches and a link of 100 GB/s."""
    model, strategy = describe("32,4096,32,2048,32000"), Strategy(pipeline=2, data=4, shard=3)
    place = cluster("a100", 8)
    place = replace(place, inner=replace(place.inner, curve=((1, 8e11),), latency_s=0.0, switch=None))
    task = Task(model, 32, place, replace(practice("modern"), data_overlap=False))
    block, embedding = model.block_parameters, (32000 + model.shape.positions) * 4096

    use, owned = by_stage(task, strategy)[0], 16 * block / 4 + embedding
    assert [getattr(use, name) for name in STATES] == pytest.approx([2 * owned, 4 * owned, 4 * owned, 8 * owned])
    assert use.buffers == pytest.approx((2 + 2 + 4) * block)
    assert use.activations == by_stage(task, replace(strategy, shard=0))[0].activations

    link = Count(4), BitsPerSecond(8e11)
    gathers_s = 2 * collectives.all_gather(Bytes(2 * 16 * block), *link)
    each_s = gathers_s + collectives.reduce_scatter(Bytes(4 * 16 * block), *link)
    times, unsharded = (StepEstimator(task).step(replace(strategy, shard=shard)) for shard in (3, 0))
    assert times.data_s == pytest.approx(8 * each_s + collectives.ring_all_reduce(Bytes(4 * embedding), *link))
    filling_s = time_s(Count(2), Count(8), Seconds(each_s)) - 8 * each_s
    assert times.bubble_s == pytest.approx(unsharded.bubble_s + filling_s)
    assert times.compute_s == unsharded.compute_s


@pytest.mark.parametrize(
    ("pinned", "lacking"),
    [
        ({"shard": 0, "pipeline": 1, "tensor": 1}, ()),
        ({"shard": 0, "pipeline": 2, "data": 4}, ("compression between split workers with all-reduce",)),
        ({"shard": 1}, ("servers on 2 hosts",)),
        ({"shard": 3, "pipeline": 2}, ("compression between FSDP ranks",)),
    ],
)
def test_a_plan_is_filtered_by_the_features_of_its_job(
    pinned: dict[str, int], lacking: tuple[str, ...], tmp_path: Path
) -> None:
    task = Task(describe(GPT), 64, cluster("a100", 8), is_for_train=True)
    found, verdicts = search(task, pinned, keep=1).plans[0], set()
    for pace in paces(Quality(64.0, codec_loss=(("int8", 0.0),)), pinned["shard"]):
        plan = replace(found, pace=pace)
        if not (missing := unsupported(plan, task)):
            (tmp_path / "job.toml").write_text(to_toml(plan, [task], "a.py:train"))
            assert set(features(plan)) <= combinations.features(jobs.load(tmp_path / "job.toml"))
        verdicts.add(tuple(missing))
    assert verdicts == {(), lacking}


def test_degrees_that_contradict_the_devices_are_refused() -> None:
    """One row of the published table of a 405 B model multiplies to twice its GPUs."""
    model = transformer(Transformer(126, 16384, 128, 131072, 128256, kv_heads=8, ffn=53248, gated=True))
    task = Task(model, 128, cluster("h100", 16384))
    with pytest.raises(
        JobError, match=r"tensor 8 x pipeline 16 x data 16 x context 16 is 32768, not the 16384 devices"
    ):
        search(task, {"tensor": 8, "pipeline": 16, "data": 16, "context": 16})
    with pytest.raises(JobError, match="does not divide 16384 devices"):
        search(task, {"tensor": 6})
    with pytest.raises(JobError, match="shard = 7"):
        search(task, {"shard": 7})
    for key in ("micro_batch", "expert", "chunks", "context"):
        with pytest.raises(JobError, match=f"{key} = 0"):
            search(task, {key: 0})
    with pytest.raises(JobError, match="'tensors' is not a strategy field"):
        search(task, {"tensors": 8})
    with pytest.raises(JobError, match="give 1 or more"):
        search(task, {"tensor": 0})


def test_bad_clusters_are_refused() -> None:
    with pytest.raises(JobError, match="12 devices in hosts of 8"):
        cluster("a100", 12)
    with pytest.raises(JobError, match="devices = 0"):
        cluster("a100", 0)
    with pytest.raises(JobError, match="matches 4 links"):
        cluster("a100", 8, "rdma")
    with pytest.raises(JobError, match="has no device"):
        cluster("links", 8)
    with pytest.raises(JobError, match="practice = 'fspd' is not known"):
        practice("fspd")
    with pytest.raises(JobError, match="batch = 0"):
        Task(PLAIN, 0, cluster("a100", 8))
    for margin in (1.0, -1.0, math.nan):
        with pytest.raises(JobError, match="margin"):
            Task(PLAIN, 8, cluster("a100", 8), margin=margin)
    for jitter in (math.inf, math.nan, -1.0):
        with pytest.raises(JobError, match="jitter"):
            cluster("a100", 8, jitter=jitter)
    with pytest.raises(JobError, match="cards = 1000"):
        cluster("a100", 8, cards=1000)
    with pytest.raises(JobError, match=r"sustained = 1.5"):
        replace(cluster("a100", 8).device, sustained=1.5)
    assert find_link("between regions").kind == "wan"


def test_every_plan_that_is_kept_fits_and_comes_in_order() -> None:
    task = Task(describe(GPT), 64, cluster("a100", 16))
    found = search(task, keep=50)
    assert [plan.seconds for plan in found.plans] == sorted(plan.seconds for plan in found.plans)
    assert all(plan.memory.total <= task.cluster.device.memory_bytes for plan in found.plans)
    assert all(why_invalid(plan.strategy, task) is None for plan in found.plans)
    dropped = sum(count for count, _, _ in found.dropped.values())
    assert found.looked_at >= dropped + len(found.plans)


@pytest.mark.parametrize("network", ["rdma 400", "ethernet 10"])
@pytest.mark.parametrize("shape", [Transformer(13, 2048, 16, 2048, 128000), MOE], ids=["dense", "experts"])
def test_a_better_cluster_never_has_a_worse_best_plan(shape: Transformer, network: str) -> None:
    """Twice the memory, half the latency, and all that `explain` says would help."""
    place = cluster("a100", 8, network, per_host=4, jitter=0.1)
    device, inner, outer = place.device, place.inner, place.outer
    better = [improved(place) for improved in UPGRADES.values()]
    better.append(replace(place, device=replace(device, memory_bytes=2 * device.memory_bytes)))
    better.append(replace(place, inner=replace(inner, latency_s=inner.latency_s / 2)))
    better.append(replace(place, outer=replace(outer, latency_s=outer.latency_s / 2)))
    task = Task(transformer(shape), 16, place)
    before = search(task, keep=1).plans[0].seconds
    for each in better:
        assert search(replace(task, cluster=each), keep=1).plans[0].seconds <= before * (1 + 1e-12)


def test_the_search_finds_what_looking_at_every_strategy_finds() -> None:
    """Against plain loops over all degrees, on a small cluster."""
    task = Task(describe(GPT), 32, cluster("a100", 8))
    clock = StepEstimator(task)
    least = min(
        clock.step(strategy).total_s
        for t in divisors(8)
        for p in divisors(8 // t)
        for b in (1, 2, 4, 8, 16, 32)
        for shard in range(4)
        for schedule, chunks in [("1f1b", 1), ("zero-bubble", 1), *(("interleaved", v) for v in (2, 3, 4, 6, 12))]
        for recompute in ("none", "full")
        for strategy in [Strategy(t, p, 8 // (t * p), 1, 1, b, schedule, chunks, shard, t > 1, recompute)]  # type: ignore[arg-type]
        if why_invalid(strategy, task) is None and memory_use(task, strategy).total <= task.cluster.device.memory_bytes
    )
    assert search(task, keep=1).plans[0].seconds == least


@pytest.mark.parametrize("shape", [MOE, Transformer(8, 1024, 8, 8192, 32000)], ids=["experts", "long sequence"])
def test_caching_does_not_change_estimates(shape: Transformer) -> None:
    task = Task(transformer(shape), 16, cluster("a100", 16, per_host=4), practice("megatron-2021"))
    clock, paced = StepEstimator(task), Pace("asp", codec="int8", placement="dedicated")
    for strategy in strategies(task, {}):
        if why_invalid(strategy, task) is None:
            assert clock.step(strategy) == StepEstimator(task).step(strategy), strategy
            assert clock.step(strategy, paced) == StepEstimator(task).step(strategy, paced), strategy


def test_pinned_parts_stay() -> None:
    task = Task(describe(GPT), 64, cluster("a100", 8))
    found = search(task, {"tensor": 2, "micro_batch": 2, "recompute": "full", "schedule": "gpipe", "shard": 1})
    for plan in found.plans:
        s = plan.strategy
        assert (s.tensor, s.micro_batch, s.recompute, s.schedule, s.shard) == (2, 2, "full", "gpipe", 1)


def test_a_model_of_another_kind_has_replicas_and_stages_alone() -> None:
    task = Task(PLAIN, 64, cluster("a100", 8))
    splits = {(plan.strategy.data, plan.strategy.layers) for plan in search(task, keep=100).plans}
    assert splits == {(8, ()), (4, (1, 1))}
    assert why_invalid(Strategy(tensor=2, data=4), task) == (
        "only a transformer supports tensor, context or expert parallelism"
    )


def test_expert_parallelism_shards_parameters() -> None:
    model = transformer(MOE)
    task = Task(model, 64, cluster("a100", 8))
    one, shared = Strategy(data=8, shard=1), Strategy(data=8, shard=1, expert=8)
    held = [memory_use(task, each).weights for each in (one, shared)]
    assert held[1] < held[0] / 3
    assert step_s(task, shared) != step_s(task, one)
    states = [
        sum(getattr(memory_use(task, Strategy(data=8, shard=3, expert=e)), kind) for kind in STATES)
        for e in (1, 2, 4, 8)
    ]
    assert states == pytest.approx([states[0]] * 4)  # whoever holds them, there are so many
    assert 8 * states[0] == pytest.approx(18 * model.parameters, rel=1e-3)


def test_what_leaves_a_host_goes_over_one_card_a_device() -> None:
    near, far = (cluster("h100", 16, per_host=n) for n in (16, 8))
    payload = 268e6
    inside, apart = (network.strided(place, 16) for place in (near, far))
    assert network.all_to_all_s(far, payload, apart) > 0.9 * payload / 2 / (50e9 * 0.97)
    assert network.all_to_all_s(near, payload, inside) < network.all_to_all_s(far, payload, apart) / 3
    assert network.ring_pass_s(far, payload, apart) > 0.9 * payload / (50e9 * 0.97)
    assert network.ring_pass_s(near, payload, inside) < network.ring_pass_s(far, payload, apart) / 3


def test_gradients_between_hosts_feel_the_network_however_a_host_is_filled() -> None:
    model = transformer(Transformer(32, 4096, 32, 65536, 32000, kv_heads=8))
    strategy = Strategy(tensor=8, context=8, shard=3, sequence_parallel=True, recompute="full")
    slow, fast = (
        StepEstimator(Task(model, 4, cluster("h100", 64, network))).step(strategy).data_s
        for network in ("ethernet 25", "rdma 400")
    )
    assert slow > 4 * fast


def test_jitter_is_felt_without_replicas_too() -> None:
    """A replica's devices wait for each other in every layer."""
    for strategy in (
        Strategy(tensor=8, sequence_parallel=True),
        Strategy(data=8),
        Strategy(tensor=2, data=4, sequence_parallel=True),
    ):
        calm, shaky = (
            StepEstimator(Task(describe(GPT), 64, cluster("a100", 8, jitter=jitter))).step(strategy)
            for jitter in (0.0, 0.2)
        )
        assert 0.2 < shaky.wait_s / calm.total_s < 0.4


def test_zero_bubble_defers_only_weight_gradients() -> None:
    task = Task(describe("32,4096,32,4096,32000"), 16, cluster("h100", 64))
    bubbles = {
        (schedule, recompute): StepEstimator(task)
        .step(Strategy(8, 8, schedule=schedule, sequence_parallel=True, recompute=recompute))
        .bubble_s
        for schedule in ("1f1b", "zero-bubble")
        for recompute in ("none", "full")
    }
    assert bubbles["zero-bubble", "none"] < bubbles["zero-bubble", "full"] < bubbles["1f1b", "full"]


def test_a_script_is_counted_in_the_precision_that_is_planned() -> None:
    model = replace(PLAIN, width=4)
    half, single = (Task(model, 64, cluster("a100", 8), precision=p) for p in ("mixed16", "fp32"))  # type: ignore[arg-type]
    strategy = Strategy(data=8, micro_batch=8)
    uses = [memory_use(task, strategy).activations for task in (half, single)]
    assert uses[1] == 2 * uses[0] == 8 * model.kept
    assert why_invalid(replace(strategy, recompute="selective"), half) is not None


def test_utilisation_counts_what_the_mask_leaves() -> None:
    model = describe("24,2048,16,1048576,51200")
    task = Task(model, 64, cluster("a100", 64))
    used = utilisation(search(task, keep=1).plans[0], task)
    assert used is not None
    assert 0.1 < used[0] < 0.75


def test_a_device_that_nobody_trained_on_is_said_to_be_a_guess() -> None:
    task = Task(describe(GPT), 64, cluster("b200", 8))
    found = search(task)
    assert "No published training on b200" in " ".join(explain(found.plans[0], task, found))


@pytest.mark.parametrize("devices", [1, 8, 24, 100, 1000])
def test_the_default_batch_divides_well(devices: int) -> None:
    batch = default_batch(describe(GPT), devices)
    each = batch // devices
    assert batch == each * devices
    assert each & (each - 1) == 0
    assert default_batch(PLAIN, devices) == 32 * devices


@pytest.mark.parametrize(("rows", "refused"), [(10, False), (93, False), (94, True), (0, True)])  # 0: any id
def test_models_that_are_mostly_tables_are_refused(rows: int, refused: bool) -> None:
    model = replace(PLAIN, tables={"users": (rows, 16)})  # beside 1,500 parameters
    if refused:
        with pytest.raises(JobError, match="users"):
            check_tables(model)
    else:
        check_tables(model)


def test_a_device_without_16_bits_in_bfloat_plans_in_float16() -> None:
    assert Task(describe(GPT), 64, cluster("v100", 8)).dtype == "float16"
    assert Task(describe(GPT), 64, cluster("a100", 8), precision="tf32").dtype == "tfloat32"


def test_attention_in_32_bits_is_no_faster_than_products() -> None:
    place = cluster("a100", 8)
    for dtype in ("float32", "tfloat32"):
        assert place.attention_flops_per_s("flash-2", dtype) < place.flops_per_s(dtype)


def test_cheaper_is_on_fewer_devices_when_they_wait_for_a_slow_network() -> None:
    task = Task(describe(GPT), 64, cluster("a100", 64, "ethernet 10", cards=1))
    cheap, fast = best("cost", task), best("time", task)
    assert cheap.found.plans[0].devices < 64
    assert fast.found.plans[0].devices == 64
    least = min(plan.seconds * plan.devices for plan in fast.found.plans)
    assert cheap.score(cheap.found.plans[0]) <= least * (1 + SAME_COST)
    assert cheap.task(cheap.found.plans[0]).cluster.devices == cheap.found.plans[0].devices


def test_of_plans_that_cost_the_same_the_faster_is_first() -> None:
    answer = best("cost", Task(describe(GPT), 2048, cluster("a100", 64)))
    first, *others = answer.found.plans
    least = min(answer.score(plan) for plan in answer.found.plans)
    assert answer.score(first) <= least * (1 + SAME_COST)
    assert all(plan.seconds >= first.seconds for plan in others if answer.score(plan) <= least * (1 + SAME_COST))


@given(st.lists(st.floats(1.0, 2.0)), st.floats(0.0, 0.5))
def test_ties_lose_nothing_and_never_pass_a_clearly_better_one(scores: list[float], within: float) -> None:
    ordered = sort_with_ties(scores, float, within, lambda score: -score)
    assert sorted(ordered) == sorted(scores)
    assert all(one <= later * (1 + within) for i, one in enumerate(ordered) for later in ordered[i:])


def test_the_training_for_quality_is_what_plans_are_ranked_by() -> None:
    task, tokens = Task(describe(GPT), 256, cluster("a100", 16, "ethernet 10", cards=1)), 1e9
    answer = best("quality", task, {"micro_batch": 2}, Quality(512.0))
    seconds = [answer.training_s(plan, tokens) for plan in answer.found.plans]
    assert seconds == sorted(seconds)
    same = best(
        "quality", task, {"micro_batch": 2}, Quality(0.0, per_stale_update=0.0, per_local_step=0.0, codec_loss=())
    )
    for plan in same.found.plans:  # every step teaches the same: the fewest seconds a step
        assert same.training_s(plan, tokens) == pytest.approx(plan.seconds * task.steps(tokens))
    synchronous = replace(answer.found.plans[0], batch=256, pace=Pace(), efficiency=1.0)
    assert answer.training_s(synchronous, tokens) == pytest.approx(synchronous.seconds * task.steps(tokens))


def test_quality_prefers_larger_batches_as_the_noise_grows() -> None:
    task = Task(describe(GPT), 64, cluster("a100", 8))
    quiet, noisy = (best("quality", task, quality=Quality(noise)).found.plans[0].batch for noise in (1.0, 1e4))
    assert quiet < noisy


@pytest.mark.parametrize("devices", [1, 2, 4])
def test_quality_on_a_part_of_a_host(devices: int) -> None:
    found = best("quality", Task(describe(GPT), 32, cluster("a100", devices))).found
    assert found.plans[0].devices == devices


def test_slow_networks_make_local_steps_and_codecs_worth_it() -> None:
    slow = Task(describe(GPT), 64, cluster("a100", 64, "home uplink", cards=1))
    plan = best("quality", slow, {"tensor": 1, "pipeline": 1}, Quality(64.0)).found.plans[0]
    assert plan.pace.every > 1
    assert plan.efficiency < 1
    assert "every" in str(plan)


def test_jitter_makes_a_quorum_or_asynchronous_updates_worth_it() -> None:
    task = Task(describe(GPT), 64, cluster("a100", 16, jitter=0.5))
    free = Quality(0.0, per_stale_update=0.0, per_local_step=1.0)
    assert best("quality", task, {"data": 16}, free).found.plans[0].pace.when == "asp"
    dear = Quality(0.0, per_stale_update=10.0, per_local_step=10.0)
    assert best("quality", task, {"data": 16}, dear).found.plans[0].pace.when in ("bsp", "quorum")


@settings(deadline=None)
@given(st.floats(0.1, 10), st.floats(0.01, 0.5), st.integers(2, 32))
def test_waiting_shrinks_from_all_to_a_quorum_to_slack_to_nobody(step: float, jitter: float, replicas: int) -> None:
    waits = [Pace(when).wait_s(step, jitter, replicas) for when in ("bsp", "quorum", "asp")]  # type: ignore[arg-type]
    assert waits[0] >= waits[1] >= waits[2] == 0
    assert Pace("ssp", slack=0).wait_s(step, jitter, replicas) == waits[0]
    assert Pace("ssp", slack=3).wait_s(step, jitter, replicas) <= waits[0]
    assert Pace(every=4).wait_s(step, jitter, replicas) <= waits[0]


def test_every_pace_is_worth_at_most_a_synchronous_one() -> None:
    quality = Quality(1.0)
    by_shard = [list(paces(quality, shard)) for shard in range(4)]
    found = [pace for each in by_shard for pace in each]
    assert all(len(each) == len(set(each)) and Pace() in each for each in by_shard)
    assert {pace.when for pace in by_shard[1]} == {"bsp", "quorum", "ssp", "asp"}
    assert all(pace.every == 1 for each in by_shard[1:] for pace in each)  # drifting replicas cannot divide their state
    assert all(0 < quality.efficiency(pace, 8) <= 1 for pace in found)
    assert quality.efficiency(Pace(), 8) == 1
    with pytest.raises(JobError, match="noise_scale"):
        Quality(-1.0)


def test_exposed_time_lies_between_full_and_no_overlap() -> None:
    assert exposed_s(0.0, 1.0) == 0
    assert exposed_s(2.0, 0.0) == 2
    assert 1.0 < exposed_s(2.0, 1.0) < 2.0


def test_the_best_plan_is_explained() -> None:
    task = Task(describe("96,12288,96,2048,51200"), 1536, cluster("a100", 1024, "rdma 200"))
    found = search(task)
    words = " ".join(explain(found.plans[0], task, found))
    assert "of the step is computing" in words
    assert "twice the matmul throughput" in words
    assert "stage needs most memory" in words
    gains = upgrade_gains(found.plans[0], task)
    assert all(0 <= gain < 1 for gain in gains.values())
    used = utilisation(found.plans[0], task)
    assert used is not None
    assert 0.3 < used[0] < 0.8


def test_a_plan_as_a_job_that_train_accepts(tmp_path: Path) -> None:
    task = Task(PLAIN, 64, cluster("a100", 8))
    plan = search(task, {"micro_batch": 2, "shard": 1}).plans[0]
    path = tmp_path / "job.toml"
    path.write_text(to_toml(plan, [task], "train.py:fit"))
    job = jobs.load(path)
    assert (job.workers, job.accumulate, job.servers.placement, job.script) == (8, 4, "colocated", "train.py:fit")
    whole = replace(plan, strategy=replace(plan.strategy, shard=0))
    path.write_text(to_toml(whole, [task], "train.py:fit"))
    assert jobs.load(path).via == "allreduce", "each replica keeps the optimizer's state whole"
    paced = replace(plan, pace=Pace("quorum"), strategy=replace(plan.strategy, recompute="full"))
    text = to_toml(paced, [task], "train.py:fit")
    assert "recompute = 1" in text
    path.write_text(text)
    assert jobs.label(jobs.load(path).when) == "quorum:7"


BEYOND = {
    "schedule": "zero-bubble", "recompute": "selective", "context": 2, "expert": 2, "shard": 2, "codec": "int8",
    "placement": "dedicated", "devices": 16,
}  # fmt: skip


@pytest.mark.parametrize("key", BEYOND)
def test_train_refuses_each_part_of_a_plan_that_it_lacks(key: str, tmp_path: Path) -> None:
    """By name, with the nearest job that it runs; nothing of a plan is ever left out without a word."""
    task = Task(transformer(MOE), 64, cluster("a100", 16 if key == "devices" else 8))
    plan = search(task, {"data": task.cluster.devices, "shard": 1, "expert": 1}, keep=1).plans[0]
    if key in ("codec", "placement"):
        whole = replace(plan.strategy, shard=3 if key == "codec" else 1)
        plan = replace(plan, pace=replace(plan.pace, **{key: BEYOND[key]}), strategy=whole)
    elif key != "devices":
        plan = replace(plan, strategy=replace(plan.strategy, **{key: BEYOND[key]}))
    assert len(unsupported(plan, task)) == 1
    assert runner(plan, task) != "train"
    path = tmp_path / "job.toml"
    path.write_text(to_toml(plan, [task], "train.py:fit"))
    with pytest.raises(JobError, match=re.escape(unsupported(plan, task)[0])) as caught:
        jobs.load(path, ("workers=2",))
    assert f"--devices {task.cluster.devices} --data " in caught.value.fix


@pytest.mark.parametrize("devices", [4, 64])
@pytest.mark.parametrize("on", ["a100", "b200"])
def test_the_first_choice_says_whether_train_runs_it(
    on: str, devices: int, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "job.toml"
    words = ["plan", GPT, "--on", on, "--devices", str(devices), "--out", str(path), "--all"]
    assert cli.run(words) == 0
    shown = capsys.readouterr().out
    assert ("cannot run the best plan yet" in shown) == ("refuses it" in shown) == ("not_yet" in path.read_text())
    assert cli.run([*words, "--json"]) == 0
    table = json.loads(capsys.readouterr().out)
    first = table["plans"][0]
    assert (first["runs_in"] == "train") == (not first["not_in_train"]) == ("refuses it" not in shown)
    assert table["step_error"] == {"a100": 0.07, "b200": 0.3}[on]
    assert "Assumes Megatron-Core" in shown


def test_models_that_nothing_was_published_of_have_no_band() -> None:
    assert relative_error([Task(PLAIN, 64, cluster("a100", 8))]) is None
    known, other = (Task(describe(GPT), 64, cluster(name, 8)) for name in ("h100", "l4"))
    assert relative_error([known]) < relative_error([known, other]) == relative_error([other])  # type: ignore[operator]


def test_the_command(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    picture, out = tmp_path / "plan.svg", tmp_path / "job.toml"
    words = ["plan", GPT, "--on", "a100", "--devices", "16", "--batch", "64", "--top", "3"]
    assert cli.run([*words, "--picture", str(picture), "--out", str(out), "--tokens", "1B", "--price", "2"]) == 0
    shown = capsys.readouterr().out
    assert "of the step is computing" in shown
    assert "strategies were dropped" in shown
    assert picture.read_text().startswith("<?xml")
    assert jobs.load(out).parallel.fsdp == 16
    assert cli.run([*words, "--data", "16", "--shard", "0", "--out", str(out)]) == 0
    assert "needs 2 hosts: `paceline serve`" in capsys.readouterr().out
    assert (jobs.load(out).workers, jobs.load(out).via) == (16, "allreduce")
    assert cli.run([*words, "--for", "quality", "--jitter", "0.2", "--json"]) == 0
    table = json.loads(capsys.readouterr().out)
    assert len(table["plans"]) == 3
    assert table["plans"][0]["step_s"] > 0
    assert table["looked_at"] >= len(table["plans"])
    for wrong, said in (
        (["--tensor", "3"], "does not divide"),
        (["--top", "0"], "top = 0"),
        (["--tokens", "0"], "tokens = 0"),
        (["--micro-batch", "0"], "micro_batch = 0"),
        (["--picture", str(tmp_path / "x.pdf")], ".svg or .png"),
        (["--picture", str(tmp_path / "no" / "x.svg")], "No such file or directory"),
        (["--out", str(tmp_path / "no" / "job.toml")], "No such file or directory"),
        (["--sequence", "0"], "sequence = 0"),
    ):
        assert cli.run(["plan", GPT, "--on", "a100", "--devices", "16", *wrong]) == 2
        assert said in capsys.readouterr().err.replace("\n", " ")


def test_an_oversized_model_gets_a_reason(capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.run(["plan", "96,12288,96,2048,51200", "--on", "l4", "--devices", "8", "--batch", "64"]) == 2
    error = capsys.readouterr().err
    assert "no strategy of" in error
    assert "more memory than 24 GB" in error
    assert "give more or larger devices" in error


@pytest.mark.parametrize("on", ["h100", "a100:2,l4:2"])
def test_planning_needs_no_torch(on: str) -> None:
    code = f"import sys; from paceline import cli; cli.run(['plan', '{GPT}', '--on', '{on}']); "
    code += "assert 'torch' not in sys.modules"
    subprocess.run([sys.executable, "-c", code], check=True, capture_output=True, timeout=60)
