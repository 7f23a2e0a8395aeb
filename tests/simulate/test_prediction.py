"""Predictions of live runs: relations that hold whatever the host, and bytes against those of real runs."""

from __future__ import annotations

import datetime
import heapq
import itertools
import json
import multiprocessing
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest
import torch
from hypothesis import example, given, settings
from hypothesis import strategies as st
from torch.utils.data import DataLoader, TensorDataset

from paceline import job as jobs
from paceline.artifacts.events.event_log import read
from paceline.artifacts.report.prediction_error import Calibration, StepProfile
from paceline.artifacts.report.summary import Summary
from paceline.costs.hardware import Device, Exchange, Host, InRun, Link, Model, Profile, Serving, Work
from paceline.costs.profile_file import dump, load
from paceline.errors import JobError
from paceline.model.spec import ModelSpec
from paceline.plan.measure.core_contention import contended_speed
from paceline.plan.report.prediction_accuracy import ledger_table, read_ledger
from paceline.protocol import messages as m
from paceline.runtime.launch.threads import launch_threads
from paceline.simulate import network_interfaces
from paceline.simulate.cores import CoreScheduler
from paceline.simulate.host_driver import HostDriver
from paceline.simulate.prediction import prediction_log
from paceline.simulate.prediction.compute_time import ComputeTime, estimate_compute_time
from paceline.simulate.prediction.peak_memory import CONCURRENT_UPLOADS, peak_memory_bytes
from paceline.simulate.prediction.step_time import predict, synthetic_spec
from paceline.simulate.step_costs import StepCosts
from paceline.simulate.throttle import ThrottledLink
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


# Cores and links ------------------------------------------------------------------------------------------------------


class Clock:
    """Calls on virtual time."""

    def __init__(self) -> None:
        self.now_s = 0.0
        self._heap: list[tuple[float, int, Any]] = []
        self._count = itertools.count()

    def now(self) -> float:
        return self.now_s

    def at(self, time_s: float, call: Any) -> None:
        heapq.heappush(self._heap, (time_s, next(self._count), call))

    def run(self) -> None:
        while self._heap:
            self.now_s, _, call = heapq.heappop(self._heap)
            call()


def estimate_run(job: jobs.Job, host: Profile, nbytes: int, tensors: int, compute_s: float, **more: Any) -> StepProfile:
    return predict(
        job, host, synthetic_spec(nbytes, tensors, "torch.optim.adamw:AdamW"), ComputeTime(compute_s), **more
    )


def finished_s(cores: int, together: float | dict[str, float], works: list[tuple[str, float]]) -> dict[str, float]:
    """When each thread is through with its work, done at `together` of its speed, by thread or for all."""
    clock = Clock()
    shared = CoreScheduler(cores, clock.now, clock.at)
    ends: dict[str, float] = {}
    for thread, work_s in works:
        part = together[thread] if isinstance(together, dict) else together
        shared.run(thread, work_s, lambda thread=thread: ends.__setitem__(thread, clock.now_s), part)  # type: ignore[misc]
    clock.run()
    return ends


def test_threads_on_enough_cores_do_not_slow_each_other() -> None:
    assert finished_s(2, 1.0, [("a", 1.0), ("b", 3.0)]) == pytest.approx({"a": 1.0, "b": 3.0})


def test_three_threads_share_two_cores() -> None:
    assert finished_s(2, 1.0, [("a", 1.0), ("b", 1.0), ("c", 2.0)]) == pytest.approx({"a": 1.5, "b": 1.5, "c": 2.5})


def test_a_thread_does_its_work_in_order() -> None:
    assert finished_s(1, 1.0, [("a", 1.0), ("a", 2.0)]) == pytest.approx({"a": 3.0})


def test_busy_cores_do_less() -> None:
    assert finished_s(2, 0.5, [("a", 1.0), ("b", 1.0)]) == pytest.approx({"a": 2.0, "b": 2.0})


def test_each_kind_of_work_is_slowed_as_it_is() -> None:
    found = finished_s(2, {"a": 0.5, "b": 1.0}, [("a", 1.0), ("b", 1.0)])
    assert found == pytest.approx({"a": 1.5, "b": 1.0})  # for a second at half its speed, then alone


@pytest.mark.parametrize("part", [0.3, 0.6, 0.95])
def test_core_contention_is_inferred_from_a_step(part: float) -> None:
    here = profile()
    assert here.serving is not None
    size = (8, 1_000_000)

    def step_s(workers: int) -> float:
        job = jobs.job(workers=workers, link="unix", overlap="none", threads=1)
        slow = replace(here, devices=(), serving=replace(here.serving, together=part))
        return predict(
            job, slow, synthetic_spec(4 * size[0] * size[1], size[0], "torch.optim.sgd:SGD"), ComputeTime(0.0)
        ).step_s

    found = contended_speed(here.exchanges, here.serving, here.link("unix").latency_s, 2, step_s, size)
    assert found == pytest.approx(part, abs=0.01)


def test_in_run_measurements_are_used() -> None:
    model = Model("m", "cpu", 100, 400, 1, 0.01, 0.02, 0.001)
    alone, lived = (
        estimate_compute_time(m, profile(), 1) for m in (model, replace(model, together=0.7, in_run=InRun(1.5, 2.0)))
    )
    assert (alone.seconds, alone.exchange, alone.together) == (pytest.approx(0.03), 1.0, 0.9)
    assert (lived.seconds, lived.exchange, lived.together) == (pytest.approx(0.045), 2.0, 0.7)
    job, spec = jobs.job(workers=1, overlap="none", threads=1), synthetic_spec(4_000_000, 8)
    once, twice = (predict(job, profile(), spec, ComputeTime(0.1, exchange=times)) for times in (1.0, 2.0))
    assert twice.step_s - twice.compute_s == pytest.approx(2 * (once.step_s - once.compute_s), rel=0.05)


def test_crowded_processes_take_longer_and_those_with_a_core_each_do_not() -> None:
    model = Model("m", "cpu", 100, 400, 1, 0.01, 0.02, 0.001, in_run=InRun(1.0, 1.0), crowded=1.6)
    alone, more, most = (estimate_compute_time(model, profile(), 1, count) for count in (2, 4, 6))
    assert profile().host.cores == 2
    assert (alone.seconds, alone.exchange) == (pytest.approx(0.03), 1.0)
    assert alone.seconds < more.seconds < most.seconds == pytest.approx(1.6 * alone.seconds)
    assert most.exchange == pytest.approx(1.6)


def test_background_work_matters_only_without_spare_cores() -> None:
    costs = {"seconds": 0.01, "threads": 1, "together": 1.0}
    plain, aside = ComputeTime(**costs), ComputeTime(**costs, worker_aside_s=0.001, server_aside_s=0.002)

    def step_s(workers: int, cores: int, computing: ComputeTime) -> float:
        job = jobs.job(workers=workers, when="asp", link="unix")
        return predict(job, profile(cores), synthetic_spec(4000, 1), computing).step_s

    assert step_s(1, 8, aside) == pytest.approx(step_s(1, 8, plain), rel=0.01)
    assert step_s(4, 2, aside) > 1.05 * step_s(4, 2, plain)


def test_figures_that_cannot_be_are_refused() -> None:
    for make in (lambda: InRun(0.0), lambda: InRun(exchange=-1.0), lambda: ComputeTime(-1.0)):
        with pytest.raises(JobError):
            make()


@given(st.lists(st.floats(0.0, 5.0), min_size=1, max_size=8), st.integers(1, 4))
def test_cores_do_all_the_work_and_no_more(works: list[float], cores: int) -> None:
    last_s = max(finished_s(cores, 1.0, [(str(i), work_s) for i, work_s in enumerate(works)]).values())
    assert max(max(works), sum(works) / cores) - 1e-6 <= last_s <= sum(works) + 1e-6


@given(st.lists(st.integers(1, 3_000_000), min_size=1, max_size=5), st.floats(1e7, 1e10))
def test_a_paced_link_keeps_its_rate_and_its_order(payloads: list[int], bits_per_s: float) -> None:
    pace = ThrottledLink(bits_per_s)
    left = [pace.departure_s(0.0, nbytes) for nbytes in payloads]
    assert left == sorted(left)
    assert left[-1] >= (sum(payloads) - 2 * (64 << 10)) * 8 / bits_per_s - 1e-9


def received_s(bits_per_s: float, sends: list[tuple[str, str, int]]) -> list[float]:
    """When each of some payloads, all sent at once, is there."""
    clock, ends = Clock(), [0.0] * len(sends)
    star = network_interfaces.NetworkInterfaces(bits_per_s, clock.now, clock.at)
    for i, (source, target, nbytes) in enumerate(sends):
        star.send(source, target, (source, target), nbytes, lambda i=i: ends.__setitem__(i, clock.now_s))  # type: ignore[misc]
    clock.run()
    return ends


def test_an_interface_is_shared_by_its_connections_which_keep_their_order(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(network_interfaces, "WINDOW_SPREAD", 0.0)
    mb = 1 << 20
    rate = 8.0 * mb  # a megabyte a second
    assert received_s(rate, [("a", "c", mb), ("b", "d", 2 * mb)]) == pytest.approx([1, 2])
    assert received_s(rate, [("a", "c", mb), ("a", "c", mb)]) == pytest.approx([1, 2])
    assert received_s(rate, [("a", "c", mb), ("a", "d", 3 * mb)]) == pytest.approx([1.75, 4])  # by quarters
    assert received_s(rate, [("a", "c", mb), ("b", "c", mb)]) == pytest.approx([1.75, 2])
    assert received_s(rate, [("a", "c", mb), ("c", "a", mb)]) == pytest.approx([1, 1])  # both ways at once


@given(
    st.lists(st.tuples(st.sampled_from("ab"), st.sampled_from("cd"), st.integers(1, 3_000_000)), min_size=1, max_size=8)
)
def test_interfaces_are_busy_while_there_is_something_to_send(sends: list[tuple[str, str, int]]) -> None:
    rate = 8e6
    loads = [sum(n for *ends, n in sends if host in ends) * 8 / rate for host in "abcd"]
    last_s = max(received_s(rate, sends))
    assert max(loads) - 1e-6 <= last_s <= sum(n for *_, n in sends) * 8 / rate + 1e-6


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
    """On cores enough for all: on fewer, what comes sooner may take a core from what is more urgent."""

    def step_s(rate: float) -> float:
        job = jobs.job(
            when=when, workers=workers, servers=servers, overlap=overlap, link="tcp", link_bits_per_s=rate, threads=1
        )
        return estimate_run(job, profile(cores=16), 2_000_000, 6, 0.01).step_s

    assert step_s(2 * bits_per_s) <= step_s(bits_per_s) * 1.02 + 2e-3  # timers count whole milliseconds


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
    assert fast_s <= slow_s * 1.02


@settings(max_examples=25, deadline=None)
@given(st.sampled_from(POLICIES), st.integers(1, 4), st.sampled_from(["none", "push", "full"]), st.booleans())
def test_the_kinds_of_time_make_up_the_step(when: str, workers: int, overlap: str, loader: bool) -> None:
    job = jobs.job(when=when, workers=workers, overlap=overlap, threads=1)
    found = estimate_run(job, profile(), 2_000_000, 6, 0.01, batch=8 if loader else 0)
    kinds = found.compute_s + found.exchange_s + found.others_s + found.update_s
    assert found.step_s == pytest.approx(kinds)
    assert found.step_s >= 0.01
    assert min(found.compute_s, found.exchange_s, found.others_s, found.update_s) >= 0


@pytest.mark.parametrize("workers", [1, 2, 4])
@pytest.mark.parametrize("overlap", ["none", "push"])
def test_a_step_over_an_all_reduce(workers: int, overlap: str) -> None:
    """Each worker updates the whole model; of the sums it has a share, whatever their number."""
    job = jobs.job(via="allreduce", workers=workers, overlap=overlap, threads=1)
    found = estimate_run(job, profile(cores=16), 40_000_000, 6, 0.01, batch=8)
    kinds = found.compute_s + found.exchange_s + found.others_s + found.update_s
    assert found.step_s == pytest.approx(kinds)
    updates_s = SOME.step_s + 6 * SOME.tensor_s + 40_000_000 * SOME.byte_s
    assert found.step_s > 0.01 + updates_s
    assert found.step_s < 0.01 + 6 * updates_s
    late = estimate_run(jobs.job(job, slow={0: 3.0}), profile(cores=16), 40_000_000, 6, 0.01, batch=8)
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
    with pytest.raises(JobError, match="tensor"):
        estimate_run(jobs.job(), profile(), 3, 1, 0.1)
    with pytest.raises(JobError, match="computing takes"):
        estimate_run(jobs.job(), profile(), 4000, 1, -1.0)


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
@pytest.mark.parametrize("when", [*POLICIES, "frozen"])
def test_bytes_are_those_of_a_real_run(tmp_path: Path, link: str, servers: int, when: str) -> None:
    """A worker alone, so that its steps follow no race; every step of it, to the byte. One model has buffers and a
    frozen layer."""
    policy = "bsp" if when == "frozen" else when
    job = jobs.job(
        workers=1,
        servers=servers,
        link=link,
        when=policy,
        runs=str(tmp_path),
        name="run",
        piece_bytes=100,
        start_s=30.0,
    )

    def train(worker: Any) -> None:
        model = small_model()
        if when == "frozen":
            model = torch.nn.Sequential(model, torch.nn.BatchNorm1d(2, dtype=torch.float64))
            model[0].requires_grad_(False)
        model, optimizer, loader = worker.prepare(
            model,
            torch.optim.SGD(model.parameters(), lr=0.1, weight_decay=0.0),
            DataLoader(TensorDataset(*regression(60)), batch_size=5),
        )
        for x, y in loader:
            mse(model, x, y).backward()
            optimizer.step()
            optimizer.zero_grad()

    run = launch_threads(train, job)
    events = read(run.folder / "events" / "worker-0.jsonl")
    known = next(event for event in events if event["kind"] == "model")
    spec, data = msgspec.convert(known["spec"], ModelSpec), msgspec.convert(known["data"], m.DataSpec)
    work = StepCosts(latency_s=1e-5, shared=link == "shm")
    driver = HostDriver(job, m.Register(spec, data), 1, lambda _worker, _step: 0.01, work)
    driver.run()
    for key in ("bytes_in", "bytes_out"):
        counted = [event[key] for event in events if event["kind"] == "step"]
        said = [getattr(step, key) for step in driver.steps]
        assert len(said) == len(counted) - 1  # after the last, no step begins
        assert np.diff(said).tolist() == np.diff(counted[:-1]).tolist()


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


def test_a_sized_model_has_all_its_bytes() -> None:
    assert sum(tensor.numel for tensor in synthetic_spec(4_000_004, 7).tensors) == 1_000_001
