"""Predictions of live runs: relations that hold whatever the host, and bytes against those of real runs."""

import datetime
import json
import multiprocessing
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec
import pytest
import torch
from hypothesis import example, given, settings
from hypothesis import strategies as st
from torch.utils.data import DataLoader, TensorDataset

from paceline import job as jobs
from paceline.costs.hardware import Device, Exchange, Host, InRun, Link, Model, Profile, Serving, Work
from paceline.costs.profile_file import dump, load
from paceline.errors import JobError
from paceline.model.spec import ModelSpec, OptimizerSpec, TensorSpec
from paceline.plan.measure.short_run import read_events
from paceline.plan.report.prediction_accuracy import ledger_table, read_ledger
from paceline.run.launcher.threads import launch_threads
from paceline.simulate import simulate
from paceline.simulate.prediction import prediction_log
from paceline.simulate.prediction.cpu_costs import ComputeTime, estimate_compute_time
from paceline.simulate.prediction.peak_memory import CONCURRENT_UPLOADS, peak_memory_bytes
from paceline.simulate.prediction.step_time import TCP_GOODPUT, predict
from paceline.store.events import event_types as ev
from paceline.store.events.prediction_error import Calibration, StepProfile, measured
from paceline.store.events.summary import Summary
from tests.support.models import mse, regression, small_model

POLICIES = ["bsp", "quorum:1", "ssp:1", "asp"]
SOME = Work(1e-4, 1e-6, 2e-10)


def profile(cores: int = 2, work: Work = SOME, **more: Any) -> Profile:
    exchanges = tuple(Exchange(name, work, work, work, work) for name in ("shm", "unix", "tcp"))
    device = Device("cpu", "cpu", cores, 0, 1e10)
    links = tuple(Link(kind, kind, 3e-5, ((1000, 1e10),)) for kind in ("shm", "unix", "tcp"))  # type: ignore[arg-type]
    costs = Serving(work, {"sgd": work, "adamw": work}, 0.9, 300_000_000, 290_000_000)
    host = Host(cores=cores)
    return Profile("here", datetime.date(2026, 1, 1), host, (device,), links, (), exchanges, costs, **more)


def free(cores: int = 64) -> Profile:
    """A host on which only computing and limited links take time."""
    return replace(profile(cores, Work()), devices=(), links=())


def synthetic_spec(nbytes: int, tensors: int) -> ModelSpec:
    bounds = [nbytes // 4 * i // tensors for i in range(tensors + 1)]
    rows = tuple(TensorSpec(str(i), (bounds[i + 1] - bounds[i],), "float32", 0) for i in range(tensors))
    return ModelSpec(rows, (), (OptimizerSpec("torch.optim.adamw:AdamW", ({},), elementwise=True),))


def estimate_run(job: jobs.Job, host: Profile, nbytes: int, tensors: int, compute_s: float) -> StepProfile:
    return predict(job, host, synthetic_spec(nbytes, tensors), ComputeTime(compute_s, together=0.9))


def free_step(compute_s: float = 1.0, nbytes: int = 4000, cores: int = 64, **settings: Any) -> StepProfile:
    job = jobs.job(**settings)
    model = Model("m", "cpu", nbytes // 4, nbytes, 1, compute_s / 3, 2 * compute_s / 3, 0.0, together=1.0)
    return predict(job, free(cores), synthetic_spec(nbytes, 1), estimate_compute_time(job, free(cores), model, 1))


# Compute --------------------------------------------------------------------------------------------------------------


def test_in_run_measurements_are_used() -> None:
    job, model = jobs.job(workers=1, overlap="none"), Model("m", "cpu", 100, 400, 1, 0.01, 0.02, 0.001)
    host, spec = replace(profile(cores=16), links=()), synthetic_spec(4_000_000, 8)
    plain, corrected = (
        predict(job, host, spec, estimate_compute_time(job, host, each, 1))
        for each in (replace(model, together=1.0), replace(model, together=1.0, in_run=InRun(1.5, 2.0)))
    )
    assert (plain.compute_s, corrected.compute_s) == pytest.approx((0.03, 0.045))
    assert corrected.step_s - 0.045 == pytest.approx(2 * (plain.step_s - 0.03))


def test_crowded_processes_take_longer_and_those_with_a_core_each_do_not() -> None:
    model = Model("m", "cpu", 100, 400, 1, 0.01, 0.02, 0.001, in_run=InRun(1.0, 1.0), crowded=1.6)
    alone, more, most = (estimate_compute_time(jobs.job(workers=n), profile(cores=2), model, 1) for n in (1, 3, 5))
    assert (alone.seconds, alone.in_run.exchange) == (pytest.approx(0.03), 1.0)
    assert alone.seconds < more.seconds < most.seconds == pytest.approx(1.6 * alone.seconds)
    assert most.in_run.exchange == pytest.approx(1.6)


def test_background_work_matters_only_without_spare_cores() -> None:
    aside = ComputeTime(0.01, in_run=InRun(worker_s=0.001, server_s=0.002))
    job, spec = jobs.job(workers=4, when="asp"), synthetic_spec(4000, 1)
    assert predict(job, free(cores=8), spec, aside).step_s == pytest.approx(0.01)
    assert predict(job, free(cores=2), spec, aside).step_s == pytest.approx(4 * 0.013 / 2)


def test_accumulation_multiplies_compute() -> None:
    assert free_step(accumulate=3).step_s == pytest.approx(3.0)


def test_a_pipeline_has_its_bubble() -> None:
    assert free_step(workers=1, pipeline=2, micro_batches=4).step_s == pytest.approx((4 + 2 - 1) / (2 * 4))
    assert free_step(workers=1, pipeline=2).step_s == pytest.approx((8 + 2 - 1) / (2 * 8))


def test_fsdp_ranks_compute_a_batch_each_and_pay_for_their_collectives() -> None:
    assert free_step(workers=1, fsdp=4).step_s == pytest.approx(1.0)
    assert free_step(workers=1, fsdp=4, cores=2).step_s == pytest.approx(2.0)
    model, host = Model("m", "cpu", 10**6, 4 * 10**6, 1, 0.01, 0.02, 0.0), replace(profile(), devices=())
    found = estimate_compute_time(jobs.job(workers=1, fsdp=2), host, model, 1)
    assert found.seconds == pytest.approx(0.03 + 3 * 2e6 * 2 * SOME.byte_s)  # each moves half of the model, both ways


@pytest.mark.parametrize("settings", [{"tensor": 2}, {"machines": 2, "network": "100mbit"}, {"slow": {0: 2.0}}])
def test_compute_time_without_a_formula_is_that_of_the_run(settings: dict[str, Any]) -> None:
    host = free(cores=2)
    if "slow" not in settings:
        host = replace(host, models=(Model("m", "cpu", 1000, 4000, 1, 1.0, 2.0, 0.0),))
    events = [ev.Model(0.0, msgspec.to_builtins(synthetic_spec(4000, 1)))]
    events += [ev.Step(0.0, step=step, compute_s=0.25) for step in range(8)]
    source, step = prediction_log.predict_from_events(jobs.job(workers=1, **settings), host, events)
    assert (source, step.compute_s, step.step_s) == ("run", pytest.approx(0.25), pytest.approx(0.25))


# Against the simulator ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("servers", [1, 2])
@pytest.mark.parametrize(("when", "slow"), [("bsp", {}), ("bsp", {1: 3.0}), ("ssp:2", {1: 3.0}), ("asp", {})])
def test_a_step_takes_as_long_as_in_the_simulator(when: str, slow: dict[int, float], servers: int) -> None:
    settings = {"workers": 3, "when": when, "slow": slow, "servers": servers, "assignment": "fixed", "overlap": "none"}
    steps, nbytes = 100, 8_000_000
    run = simulate(jobs.job(**settings), 3 * steps, 1, 1, 0.1, nbytes, 1e9)
    found = free_step(0.1, nbytes, link="tcp", link_bits_per_s=1e9, **settings)
    assert found.step_s == pytest.approx(run.seconds / steps, rel=0.02)


# Emulated networks ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("settings", "transfers"),
    [
        ({}, 8),  # The server's link carries four gradients, and then four copies of the weights.
        ({"when": "asp"}, 4),  # It carries both at once.
        ({"servers": 2}, 4),
        ({"servers": "colocated"}, 1.5),
        ({"via": "allreduce"}, 1.5),
        ({"codec": "half"}, 6),
        ({"every": 4}, 2),
        ({"network": "100mbit, servers: 1gbit"}, 2),
        ({"network": "1gbit, 2: 100mbit"}, 2),
    ],
)
def test_the_busiest_link_of_an_emulated_network_decides(settings: dict[str, Any], transfers: float) -> None:
    found = free_step(0.0, 16_000_000, **{"workers": 4, "network": "100mbit", **settings})
    assert found.step_s == pytest.approx(transfers * 8 * 16e6 / (1e8 * TCP_GOODPUT))


def test_an_exchange_takes_a_round_trip() -> None:
    near, far = (free_step(network=network).step_s for network in ("1gbit", "1gbit 20ms"))
    assert far - near == pytest.approx(0.04)


# Steps ----------------------------------------------------------------------------------------------------------------


@settings(max_examples=25, deadline=None)
@given(
    st.sampled_from(POLICIES),
    st.integers(1, 4),
    st.sampled_from([1, 2, "colocated"]),
    st.sampled_from(["none", "push"]),
    st.floats(1e7, 1e9),
)
def test_twice_the_bandwidth_never_slows_a_step(
    when: str, workers: int, servers: Any, overlap: str, bits_per_s: float
) -> None:
    def step_s(rate: float) -> float:
        job = jobs.job(
            when=when, workers=workers, servers=servers, overlap=overlap, link="tcp", link_bits_per_s=rate, threads=1
        )
        return estimate_run(job, profile(cores=16), 2_000_000, 6, 0.01).step_s

    assert step_s(2 * bits_per_s) <= step_s(bits_per_s)


def networked(bits_per_s: float, place: str = "10.0.0.1:7000") -> Profile:
    """A host that has measured its link to where the servers of `host = "10.0.0.1"` listen."""
    here = profile(cores=16)
    return replace(here, links=(*here.links, Link(place, "tcp", 1e-4, ((1_000_000, bits_per_s),))))


@pytest.mark.parametrize("workers", [1, 2, 4])
def test_workers_share_the_interface_of_the_servers_host(workers: int) -> None:
    job = jobs.job(workers=workers, overlap="none", link="tcp", host="10.0.0.1", threads=1)
    both_ways_s = 2 * workers * 8 * 4_000_000 / 1e8
    assert estimate_run(job, networked(1e8), 4_000_000, 8, 0.0).step_s == pytest.approx(both_ways_s, rel=0.15)
    elsewhere = estimate_run(job, networked(1e8, "10.0.0.2:7000"), 4_000_000, 8, 0.0)
    assert elsewhere.step_s < both_ways_s / 10


def test_servers_on_hosts_of_their_own_share_no_interface() -> None:
    shared, apart = (
        jobs.job(workers=4, servers={"count": 2, "placement": placement, "hosts": hosts}, overlap="none", threads=1)
        for placement, hosts in (("dedicated", ["10.0.0.1"]), ("spread", ["10.0.0.1", "10.0.0.2"]))
    )
    steps = [estimate_run(job, networked(1e8), 4_000_000, 8, 0.0).step_s for job in (shared, apart)]
    assert steps[1] == pytest.approx(steps[0] / 2, rel=0.1)


def test_a_network_to_an_address_of_version_6_is_known() -> None:
    job = jobs.job(link="tcp", host="::1", threads=1)
    far, near = (
        estimate_run(job, networked(1e8, place), 4000, 1, 0.0).step_s for place in ("[::1]:7000", "[::2]:7000")
    )
    assert far > near


@settings(max_examples=25, deadline=None)
@given(st.sampled_from(POLICIES), st.integers(1, 4), st.integers(1, 2), st.sampled_from(["none", "push"]))
def test_a_network_twice_as_fast_never_slows_a_step(when: str, workers: int, servers: int, overlap: str) -> None:
    job = jobs.job(when=when, workers=workers, servers=servers, overlap=overlap, link="tcp", host="10.0.0.1", threads=1)
    slow_s, fast_s = (estimate_run(job, networked(rate), 2_000_000, 6, 0.01).step_s for rate in (1e8, 2e8))
    assert fast_s <= slow_s


@settings(max_examples=25, deadline=None)
@given(st.sampled_from(POLICIES), st.integers(1, 4), st.sampled_from(["none", "push", "full"]))
def test_the_kinds_of_time_make_up_the_step(when: str, workers: int, overlap: str) -> None:
    job = jobs.job(when=when, workers=workers, overlap=overlap, threads=1)
    found = estimate_run(job, profile(), 2_000_000, 6, 0.01)
    kinds = found.compute_s + found.exchange_s + found.others_s + found.update_s
    assert found.step_s == pytest.approx(kinds)
    assert found.step_s >= 0.01
    assert min(found.compute_s, found.exchange_s, found.others_s, found.update_s) >= 0


@pytest.mark.parametrize("workers", [1, 2, 4])
@pytest.mark.parametrize("overlap", ["none", "push"])
def test_a_step_over_an_all_reduce(workers: int, overlap: str) -> None:
    """Each worker updates the whole model; of the sums it has a share, whatever their number."""
    job = jobs.job(via="allreduce", workers=workers, overlap=overlap, threads=1)
    found = estimate_run(job, profile(cores=16), 40_000_000, 6, 0.01)
    kinds = found.compute_s + found.exchange_s + found.others_s + found.update_s
    assert found.step_s == pytest.approx(kinds)
    updates_s = SOME.step_s + 6 * SOME.tensor_s + 40_000_000 * SOME.byte_s
    assert found.step_s > 0.01 + updates_s
    assert found.step_s < 0.01 + 6 * updates_s
    late = estimate_run(jobs.job(job, slow={0: 3.0}), profile(cores=16), 40_000_000, 6, 0.01)
    assert late.step_s > found.step_s + 0.005, "all wait for the slowest, though sums go on meanwhile"


def test_more_threads_than_cores_slow_computing() -> None:
    alone, crowded = (
        estimate_run(jobs.job(workers=n, threads=1, overlap="none"), profile(), 4000, 1, 0.1).compute_s for n in (2, 4)
    )
    assert alone == pytest.approx(0.1 / 0.9, rel=0.02)
    assert crowded == pytest.approx(2 * alone, rel=0.02)


def test_a_slow_worker_is_waited_for() -> None:
    found = estimate_run(jobs.job(workers=2, threads=1, slow={1: 3.0}), profile(cores=8), 4000, 1, 0.1)
    assert found.others_s == pytest.approx(0.1, rel=0.1)  # the mean of 0.2 and 0


def test_full_overlap_hides_what_the_exchange_takes() -> None:
    steps = {
        overlap: estimate_run(
            jobs.job(workers=1, threads=1, overlap=overlap, link="tcp", link_bits_per_s=1e9, piece_bytes=500_000),
            profile(),
            4_000_000,
            8,
            0.1,
        ).step_s
        for overlap in ("none", "push", "full")
    }
    assert steps["full"] < steps["push"] < steps["none"]


def test_what_cannot_be_predicted_is_refused() -> None:
    with pytest.raises(JobError, match="shared"):
        estimate_run(jobs.job(via="shared"), profile(), 4000, 1, 0.1)
    with pytest.raises(JobError, match="serving"):
        estimate_run(jobs.job(), Profile("old", datetime.date(2026, 1, 1)), 4000, 1, 0.1)
    spec = synthetic_spec(4000, 1)
    with pytest.raises(JobError, match="2 optimizers"):
        predict(jobs.job(), profile(), msgspec.structs.replace(spec, optimizers=2 * spec.optimizers), ComputeTime(0.1))


@given(st.integers(1, 4), st.integers(100_000, 10_000_000), st.integers(1, 20))
@example(1, 4_587_522, 15)
def test_more_parameters_take_more_memory(workers: int, numel: int, tensors: int) -> None:
    job = jobs.job(workers=workers)
    less, more = (peak_memory_bytes(job, profile(), synthetic_spec(4 * n, tensors)) for n in (numel, 2 * numel))
    assert more[0] - less[0] >= 4 * 4 * numel
    room_bytes = (1 + CONCURRENT_UPLOADS) * job.piece_bytes  # of single chunks, which may be smaller
    assert more[1] - less[1] >= (workers + 3) * 4 * numel - room_bytes


# Against real runs ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("link", "servers"), [("unix", 1), ("unix", 2), ("shm", 1)])
@pytest.mark.parametrize(("every", "is_frozen"), [(1, False), (1, True), (4, False)])
def test_bytes_are_near_those_of_a_real_run(
    tmp_path: Path, link: str, servers: int, every: int, is_frozen: bool
) -> None:
    """Payloads are exact, and the messages around them are estimated."""
    job = jobs.job(workers=1, servers=servers, link=link, every=every, runs=str(tmp_path), name="run", start_s=30.0)

    def train(worker: Any) -> None:
        model = torch.nn.Sequential(small_model(), torch.nn.Linear(2, 5000), torch.nn.Linear(5000, 2)).double()
        model[1].requires_grad_(not is_frozen)
        model, optimizer, loader = worker.prepare(
            model,
            torch.optim.SGD(model.parameters(), lr=1e-4),
            DataLoader(TensorDataset(*regression(120)), batch_size=5),
        )
        for x, y in loader:
            mse(model, x, y).backward()
            optimizer.step()
            optimizer.zero_grad()

    run = launch_threads(train, job)
    events = read_events(run.folder)
    _, predicted = prediction_log.predict_from_events(job, profile(), events["worker-0"])
    found = measured(events, every)
    assert (predicted.bytes_in, predicted.bytes_out) == pytest.approx((found.bytes_in, found.bytes_out), abs=400)


def test_the_exchanges_of_local_steps_count_in_the_measured_step() -> None:
    steps = [ev.Step(0.0, step=step, compute_s=1.0, wait_s=16.0 * (step % 8 == 7)) for step in range(64)]
    assert measured({"worker-0": steps}, every=8).step_s == pytest.approx(3.0)


# The ledger -----------------------------------------------------------------------------------------------------------


def entered(folder: Path, name: str, error: float, **settings: Any) -> None:
    account = StepProfile(1.0, 0.5, 0.3, 0.1, 0.1)
    calibration = Calibration("profile", account, account, {"step_s": error})
    prediction_log.append_to_history(folder / name, jobs.job(**settings), _summary(calibration))


def _summary(calibration: Calibration) -> Summary:
    return Summary("run", "ok", None, "bsp()", 1.0, 1, 1.0, 1.0, 0.0, 0, {}, {}, [], [], [], calibration=calibration)


def _enter_many(folder: str, count: int) -> None:
    for i in range(count):
        entered(Path(folder), f"run-{i}", 0.1)


def test_runs_that_end_at_once_lose_no_line(tmp_path: Path) -> None:
    context = multiprocessing.get_context("fork")
    writers = [context.Process(target=_enter_many, args=(str(tmp_path), 20)) for _ in range(4)]
    for writer in writers:
        writer.start()
    for writer in writers:
        writer.join(60)
    lines = (tmp_path / "ledger.jsonl").read_text().splitlines()
    assert len([json.loads(line) for line in lines]) == 80


def test_the_ledger_is_read_by_axis(tmp_path: Path) -> None:
    entered(tmp_path, "a", 0.1, link="tcp")
    entered(tmp_path, "b", -0.3, link="tcp", when="asp")
    entered(tmp_path, "c", 0.02, link="unix", servers="colocated")
    with (tmp_path / "ledger.jsonl").open("a") as file:
        file.write('{"torn')
    assert len(read_ledger(tmp_path)) == 3
    shown = ledger_table(tmp_path / "ledger.jsonl")
    columns = [list(column.cells) for column in shown.columns]
    rows = {name: (count, step) for name, count, step in zip(*columns[:3], strict=True)}
    assert rows["all runs"] == ("3", "10.0%, -30.0%")
    assert rows["link tcp"] == ("2", "20.0%, -30.0%")
    assert rows["placement colocated"] == ("1", "2.0%, +2.0%")
    with pytest.raises(JobError, match="no ledger"):
        ledger_table(tmp_path / "elsewhere")


def test_a_profile_keeps_what_exchanges_cost(tmp_path: Path) -> None:
    dump(profile(), tmp_path / "hardware.toml")
    assert load(tmp_path / "hardware.toml") == profile()
