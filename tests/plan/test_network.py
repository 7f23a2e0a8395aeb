"""Communication estimates: bandwidth curves, host groups, sharded vocabularies, experts and server cost."""

import json
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from paceline import cli
from paceline.costs import profile_file
from paceline.costs.groups import Groups, parse
from paceline.errors import JobError
from paceline.plan import Transformer, describe, transformer
from paceline.plan.estimate import communication_time
from paceline.plan.estimate.cluster import Cluster, cluster
from paceline.plan.estimate.step_time import StepEstimator
from paceline.plan.estimate.strategy import Strategy
from paceline.plan.estimate.task import Task
from paceline.plan.goals import best, paid_devices, server_hosts
from paceline.plan.report.explain import explain

GPT = "24,2048,16,2048,51200"
EXPERTS = Transformer(16, 2048, 16, 2048, 32000, ffn=4096, gated=True, experts=8, experts_per_token=2)
MESSAGE_S = {"ethernet": 5e-6, "rdma": 0.5e-6, "pcie": 1e-6}
"""What a message costs, by kind of link, as the profiles say."""


def test_links_between_hosts_and_pcie_follow_the_model_that_they_state() -> None:
    for name in profile_file.shipped():
        for link in profile_file.find(name).links:
            if link.kind in MESSAGE_S:
                message_s = MESSAGE_S[link.kind]
                last_bytes, last_rate = link.curve[-1]
                byte_s = (8 * last_bytes / last_rate - message_s) / last_bytes
                for nbytes, _ in link.curve:
                    assert link.busy_s(nbytes) == pytest.approx(message_s + byte_s * nbytes, rel=0.005), link.name
                for nbytes in (2**i for i in range(1, 30)):
                    assert link.busy_s(nbytes) == pytest.approx(message_s + byte_s * nbytes, rel=0.15), link.name


PLACES = [
    cluster("h100", 64),
    cluster("a100", 64, "ethernet 100", cards=1),
    cluster("h100", 64, groups=Groups(2, 4.0)),
    cluster("h100", 64, groups=Groups(4, link="between regions")),
]


@given(st.sampled_from(PLACES), st.sampled_from([2, 4, 8, 16, 64]), st.sampled_from([1, 2, 8]), st.floats(1, 1e10))
def test_a_larger_payload_never_takes_less_time(place: Cluster, count: int, spacing: int, nbytes: float) -> None:
    if count * spacing > 64:
        return
    ranks = communication_time.strided(place, count, spacing)
    for formula in (
        communication_time.gather_s,
        communication_time.reduce_s,
        communication_time.all_to_all_s,
        communication_time.ring_pass_s,
    ):
        assert 0 < formula(place, nbytes, ranks) <= formula(place, 1.5 * nbytes, ranks)


def test_small_messages_get_less_bandwidth() -> None:
    place = cluster("h100", 64)
    ranks = communication_time.strided(place, 64)
    small, large = (communication_time.gather_s(place, nbytes, ranks) / nbytes for nbytes in (1e5, 1e10))
    assert small > 10 * large


def test_groups_without_oversubscription_change_nothing_and_more_of_it_slows() -> None:
    ranks_bytes, seconds = 1e9, []
    for groups in (None, Groups(2, 1.0), Groups(2, 4.0), Groups(2, 16.0), Groups(2, link="home uplink")):
        place = cluster("h100", 64, groups=groups)
        seconds.append(communication_time.reduce_s(place, ranks_bytes, communication_time.strided(place, 8, 8)))
    assert seconds[0] == pytest.approx(seconds[1], rel=1e-3)
    assert seconds[1] < seconds[2] < seconds[3] < seconds[4]


def test_rings_in_each_group_and_one_between_send_less_over_a_slow_link() -> None:
    """Between two sites, half the payload crosses for each half of an all-reduce, where one ring sends nearly all."""
    place = cluster("h100", 64, groups=Groups(4, link="between regions"))
    nbytes = 1e9
    seconds = communication_time.gather_s(place, nbytes, communication_time.strided(place, 64))
    across_s = nbytes / 2 * 8 / 5e9
    assert across_s < seconds < 1.2 * across_s
    assert (
        communication_time.gather_s(place, nbytes, communication_time.strided(place, 32)) < 0.1 * seconds
    )  # all in one site


def test_pipelines_feel_the_link_between_groups() -> None:
    near, far = (cluster("h100", 16, groups=g) for g in (None, Groups(1, link="between regions")))
    hops = [StepEstimator(Task(describe(GPT), 64, place)).step(Strategy(8, 2)).pipeline_s for place in (near, far)]
    assert hops[1] > 10 * hops[0]


@pytest.mark.parametrize("text", ["16", "16:", "x:2", "0:2", "4:0.5", "4:nan"])
def test_bad_groups_are_refused(text: str) -> None:
    with pytest.raises(JobError):
        parse(text)


def test_groups_that_do_not_divide_are_refused(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(JobError, match="8 hosts in groups of 3"):
        cluster("h100", 64, groups=Groups(3))
    with pytest.raises(JobError, match="matches 0 links"):
        cluster("h100", 64, groups=parse("4:nowhere"))
    words = ["plan", GPT, "--on", "h100", "--devices", "32", "--batch", "64"]
    assert cli.run([*words, "--groups", "2:between regions"]) == 0
    assert "groups of 2 hosts, between regions between them" in " ".join(capsys.readouterr().out.split())
    assert cli.run([*words, "--groups", "3:2"]) == 2
    assert "4 hosts in groups of 3" in capsys.readouterr().err


def test_groups_of_a_profile() -> None:
    table = profile_file.to_table(profile_file.find("h100"))
    profile = profile_file.from_table({**table, "groups": {"hosts": 4, "oversubscription": 2.0}})
    assert profile.groups == Groups(4, 2.0)
    assert profile_file.from_table(profile_file.to_table(profile)) == profile


def test_a_divided_vocabulary_and_a_shared_embedding_are_exchanged() -> None:
    task = Task(describe(GPT), 64, cluster("h100", 16))
    clock = StepEstimator(task)
    _, first, last = clock.blocks(Strategy(8, 2))
    assert first.exchange_s > 0
    assert last.exchange_s > 0
    assert clock.blocks(Strategy(1, 2))[1].exchange_s == 0
    tied = clock.step(Strategy(8, 2)).tied_s
    assert tied > 51200 * 2048 / 8 * 4 / 50e9  # half of it and back, over one card
    shape = task.model.shape
    assert shape is not None
    untied = Task(transformer(replace(shape, tied=False)), 64, task.cluster)
    assert StepEstimator(untied).step(Strategy(8, 2)).tied_s == 0 == clock.step(Strategy(8, 1, 2)).tied_s


def test_uneven_experts_take_longer_where_they_are_shared() -> None:
    place = cluster("h100", 8)
    even, uneven, all_ = (Task(transformer(EXPERTS), 64, place, expert_load=x) for x in (1.0, 1.5, 100.0))
    shared, own = Strategy(data=8, expert=8), Strategy(data=8)
    seconds = [StepEstimator(task).step(shared).total_s for task in (even, uneven, all_)]
    assert seconds[0] < seconds[1] < seconds[2] < 9 * seconds[0]
    assert StepEstimator(even).step(own) == StepEstimator(uneven).step(own)
    with pytest.raises(JobError, match="expert_load"):
        replace(even, expert_load=0.5)


def test_hosts_of_dedicated_servers_are_paid(capsys: pytest.CaptureFixture[str]) -> None:
    place = cluster("a100", 16)
    answer = best("cost", Task(describe(GPT), 64, place), {"shard": 1, "tensor": 1, "pipeline": 1})
    served = next(plan for plan in answer.found.plans if plan.pace.placement == "dedicated")
    task = answer.task(served)
    assert server_hosts(served, task.cluster) == task.cluster.hosts
    assert answer.score(served) == served.seconds * (served.devices + 2 * task.cluster.hosts)
    assert "Dedicated servers take" in " ".join(explain(served, task, answer.found))
    priced = replace(place, device=replace(place.device, price_per_hour=2.0), server_price_per_hour=3.0)
    assert paid_devices(replace(served, devices=16), priced) == 16 + 2 * 1.5
    colocated = next(plan for plan in answer.found.plans if plan.pace.placement == "colocated")
    assert paid_devices(colocated, priced) == colocated.devices
    words = ["plan", GPT, "--on", "a100", "--devices", "8", "--batch", "64", "--server-price", "3"]
    assert cli.run([*words]) == 2
    assert "needs a device price" in capsys.readouterr().err
    assert cli.run([*words, "--price", "2", "--for", "cost", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["plans"]
