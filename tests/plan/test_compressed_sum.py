"""The planner's time and memory of a compressed gradient sum, and its advice to use `--codec auto`."""

import json
import re
from dataclasses import replace

import pytest

from paceline import cli
from paceline import job as jobs
from paceline.costs.codecs import dense
from paceline.plan import describe
from paceline.plan.estimate.cluster import cluster
from paceline.plan.estimate.communication_time import NETWORK_EFFICIENCY, compressed_sum_s, strided
from paceline.plan.estimate.memory_use import memory_use
from paceline.plan.estimate.step_time import StepEstimator
from paceline.plan.estimate.strategy import Strategy
from paceline.plan.estimate.task import Task
from paceline.plan.pace import Pace
from paceline.plan.report.compression_advice import advise
from paceline.plan.search import search

MODEL = "12,768,12,1024,51200"
FOUR_BITS = Pace(codec="int4")


def at_home(devices: int, batch: int = 4096) -> Task:
    return Task(describe(MODEL), batch, cluster("l4", devices, "home uplink", per_host=1), is_for_train=True)


@pytest.mark.parametrize(("devices", "during", "after"), [(2, 1.0, 0.0), (4, 0.75, 0.75)])
def test_the_share_of_a_gradient_that_each_machine_sends(devices: int, during: float, after: float) -> None:
    place = at_home(devices).cluster
    one_s = 8e9 / 20e6 / NETWORK_EFFICIENCY
    found = compressed_sum_s(place, 1e9, strided(place, devices))
    assert found == pytest.approx((during * one_s, after * one_s), rel=1e-3)


def test_only_the_last_pass_hides_the_sum() -> None:
    few, many = (StepEstimator(at_home(2, batch)).step(Strategy(data=2), FOUR_BITS) for batch in (2, 4096))
    assert few.data_s == many.data_s


def test_error_feedback_takes_memory() -> None:
    task, strategy = at_home(2), Strategy(data=2)
    more = memory_use(task, strategy, FOUR_BITS).gradients - memory_use(task, strategy).gradients
    assert more == pytest.approx(4 * task.model.parameters, rel=1e-3)


def test_no_advice_without_room_for_the_error_feedback() -> None:
    task, pinned = at_home(2), {"data": 2, "shard": 0, "micro_batch": 1, "recompute": "none"}
    best = search(task, pinned).plans[0]
    assert advise(best, task, pinned) is not None
    device = replace(task.cluster.device, memory_bytes=best.memory.total + 1)
    assert advise(best, replace(task, cluster=replace(task.cluster, device=device)), pinned) is None


@pytest.mark.parametrize(
    ("words", "is_advised"),
    [
        (["--network", "home uplink"], True),
        (["--network", "home uplink", "--pipeline", "2"], False),
        (["--network", "rdma 400"], False),
    ],
)
def test_the_advice_is_a_job_that_paceline_accepts(
    words: list[str], is_advised: bool, capsys: pytest.CaptureFixture[str]
) -> None:
    assert cli.run(["plan", *f"{MODEL} --on l4 --devices 2 --per-host 1 --batch 4096 --json".split(), *words]) == 0
    answer = json.loads(capsys.readouterr().out)
    text = " ".join(answer["why"])
    assert {plan["pace"]["codec"] for plan in answer["plans"]} == {"none"}
    assert ("with_codec_auto" in answer) == ("inexact" in text) == is_advised
    ways = re.findall(r"`(--(?:machines|workers) [^`]*)`", text)
    assert len(ways) == 2 * is_advised
    for way in ways:
        flags = {key: int(value) if value.isdigit() else value for key, value in re.findall(r"--(\w+) (\w+)", way)}
        assert jobs.job(**flags).codec == "auto"


@pytest.mark.parametrize(("name", "nbytes"), [("16bit", 2052), ("8bit", 1040), ("4bit", 576), ("2bit", 288)])
def test_the_formulas_know_a_codec_by_its_bits(name: str, nbytes: int) -> None:
    assert dense(1024, name) == nbytes
