"""Workers with a device each: what a job without `via` chooses, what its step costs, and how it falls back."""

import functools
import json
import os
import socket
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import paceline
from paceline.protocol import messages as m
from paceline.run.launcher.threads import launch_threads
from paceline.workers.groups import nccl
from paceline.workers.groups.factory import DeviceGroupFactory
from tests.devices import fake_collectives, fake_device
from tests.devices.fake_module import module
from tests.devices.on_devices import CPU, count_steps, fit, fit_split, lose_one, net
from tests.support.models import OPTIMIZERS, difference, mse, regression, small_model, wait_for
from tests.support.raw_events import read
from tests.train.test_resume import back_to, numbers

launch = functools.partial(launch_threads, lease_s=1000.0, workers=2)

pytestmark = pytest.mark.usefixtures("two_devices")


@pytest.fixture
def processes(monkeypatch: pytest.MonkeyPatch) -> Any:
    for name, value in fake_device.environment(devices=4).items():
        monkeypatch.setenv(name, value)
    return functools.partial(paceline.launch, progress=False)


def on_own_device(worker: Any, **options: Any) -> None:
    fit(worker, devices={worker.rank: worker.device}, **options)


def uses_allreduce(run: Any) -> bool:
    return any(event["kind"] == "backend" for event in read(run.folder / "events" / "server-0.jsonl"))


def test_a_default_step_waits_twice_and_keeps_weights_and_gradients_on_the_device(
    tmp_path: Path, processes: Any
) -> None:
    """The model has several buckets and batch norms, and the script clips. Only the step's metadata is float64."""
    run = processes(count_steps, workers=2, on_nan="skip", runs=str(tmp_path), args={"folder": str(tmp_path)})
    assert uses_allreduce(run)
    for rank in range(2):
        waits, host_bytes = json.loads((tmp_path / f"counts-{rank}.json").read_text())
        assert sum(waits.values()) <= 2, waits
        assert host_bytes.keys() == {"torch.float64"}
        assert host_bytes["torch.float64"] < 1000


def test_the_others_continue_when_a_worker_with_its_own_device_dies(tmp_path: Path, processes: Any) -> None:
    run = processes(lose_one, workers=3, on_failure="continue", runs=str(tmp_path), args={"all": True})
    epochs = [event for event in read(run.folder / "events" / "server-0.jsonl") if event["kind"] == "epoch"]
    assert uses_allreduce(run)
    assert [(epoch["examples"], epoch["used"]) for epoch in epochs] == [(60, 60)]


def test_split_workers_choose_allreduce_too(tmp_path: Path, processes: Any) -> None:
    run = processes(fit_split, workers=2, fsdp=2, runs=str(tmp_path))
    model, (x, y) = small_model(), regression(32)
    optimizer = OPTIMIZERS["adam"](model.parameters())
    for rows in torch.arange(32).split(8):
        mse(model, x[rows], y[rows]).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        optimizer.step()
        optimizer.zero_grad()
    assert uses_allreduce(run)
    assert difference(run.weights(), model.state_dict()) <= 1e-9


@pytest.mark.parametrize(("fault", "says"), [
    ("", "2 ranks by NCCL"),
    ("refuse", "staged in host memory, because NCCL could not connect"),
    ("hang", "staged in host memory, because NCCL could not connect"),
])  # fmt: skip
def test_every_transport_gives_the_servers_result(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str, says: str
) -> None:
    expected = launch(functools.partial(fit, devices={}, edits=True), runs=str(tmp_path))
    notices: list[str] = []
    monkeypatch.setattr("paceline.workers.allreduce.worker.notice", notices.append)
    monkeypatch.setattr("paceline.workers.groups.regrouping.DETECTION_S", 0.1)
    monkeypatch.setattr(fake_collectives, "fault", fault)
    if fault == "hang":
        monkeypatch.setattr(nccl, "CONNECT_TIMEOUT_S", 0.1)
    run = launch(functools.partial(on_own_device, edits=True), runs=str(tmp_path))
    assert (uses_allreduce(run), uses_allreduce(expected)) == (True, False)
    assert says in notices[-1]
    assert difference(run.weights(), expected.weights()) <= 1e-5


@pytest.mark.parametrize("reason", ["shared", "cpu", "memory", "via"])
def test_runs_that_keep_the_servers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, reason: str) -> None:
    device = torch.device("fake", 0)
    monkeypatch.setattr(module, "free_bytes", 1000 if reason == "memory" else module.free_bytes)
    devices = {"shared": {0: device, 1: device}, "cpu": {0: device}}.get(reason)
    train = on_own_device if devices is None else functools.partial(fit, devices=devices)
    run = launch(train, runs=str(tmp_path), via="servers" if reason == "via" else "auto")
    assert not uses_allreduce(run)
    assert difference(run.weights(), launch(functools.partial(fit, devices={}), runs=str(tmp_path)).weights()) == 0


def test_a_run_names_the_setting_that_keeps_the_servers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    notices: list[str] = []
    monkeypatch.setattr("paceline.workers.servers.backend_choice.notice", notices.append)
    assert not uses_allreduce(launch(on_own_device, servers=2, runs=str(tmp_path)))
    assert [each.rpartition("because ")[2] for each in notices] == ["it has servers = 2"]


@pytest.mark.parametrize("starts_on_devices", [True, False])
def test_checkpoints_of_either_backend_resume_anywhere(tmp_path: Path, starts_on_devices: bool) -> None:
    first = tmp_path / "first"

    def train(worker: Any, is_on_device: bool) -> None:
        where = worker.device if is_on_device else CPU
        model = net(torch.float64).to(where)
        loader: Any = DataLoader(TensorDataset(*regression(24)), batch_size=4, shuffle=True)
        model, optimizer, loader = worker.prepare(model, OPTIMIZERS["adam"](model.parameters()), loader)
        for epoch in worker.epochs(2):
            for x, y in loader:
                if epoch == 1:
                    wait_for(lambda: numbers(first))
                mse(model, x.to(where), y.to(where)).backward()
                optimizer.step()
                optimizer.zero_grad()

    start = functools.partial(train, is_on_device=starts_on_devices)
    expected = launch(start, save_every=2, keep=100, runs=tmp_path, name="first").weights()
    for is_on_device in (True, False):
        copy = back_to(first, numbers(first)[0], tmp_path / str(is_on_device))
        run = launch(functools.partial(train, is_on_device=is_on_device), resume=copy)
        assert difference(run.weights(), expected) <= 1e-9


def test_each_training_phase_chooses_for_itself_and_closes_its_group(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def train(worker: Any, has_devices: bool) -> None:
        model = small_model()
        for where in (worker.device, CPU, worker.device) if has_devices else (CPU,) * 3:
            earlier, model = model, small_model().to(where)
            model.load_state_dict(earlier.state_dict())
            model, optimizer = worker.prepare(model, OPTIMIZERS["momentum"](model.parameters()))
            for _ in range(2):
                mse(model, *(each[worker.rank :: 2].to(where) for each in regression(16))).backward()
                optimizer.step()
                optimizer.zero_grad()

    closed, close = [], DeviceGroupFactory.close
    monkeypatch.setattr(DeviceGroupFactory, "close", lambda self: closed.append(close(self)))
    found, expected = (
        launch(functools.partial(train, has_devices=has_devices), runs=str(tmp_path)) for has_devices in (True, False)
    )
    assert difference(found.weights(), expected.weights()) <= 1e-12
    assert len(closed) == 4


@pytest.mark.parametrize(("is_local", "tls", "has_nccl"), [
    (True, "auto", True), (True, "on", False), (False, "auto", False), (False, "off", True),
])  # fmt: skip
def test_a_default_run_sends_nothing_unencrypted_between_hosts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_local: bool, tls: str, has_nccl: bool
) -> None:
    notices: list[str] = []
    monkeypatch.delenv("NCCL_SOCKET_IFNAME", raising=False)
    monkeypatch.setattr("paceline.workers.allreduce.worker.notice", notices.append)
    monkeypatch.setattr("paceline.workers.servers.worker.choose_backend", lambda *_: m.BackendChosen(True, is_local))
    launch(on_own_device, tls=tls, runs=str(tmp_path))
    assert ("ranks by NCCL" if has_nccl else "NCCL, which is not encrypted") in notices[0]
    assert os.environ.get("NCCL_SOCKET_IFNAME") == (f"={socket.if_indextoname(1)}" if has_nccl else None)


def test_a_non_finite_batch_is_left_out_with_its_statistics(tmp_path: Path) -> None:
    """Workers also change a counter differently, and a buffer only now and then."""

    def train(worker: Any, is_on_device: bool) -> None:
        where = worker.device if is_on_device else CPU
        model = net(torch.float64)
        model.register_buffer("count", torch.zeros(2, dtype=torch.int64))
        model.register_buffer("running_mean", torch.zeros(2))
        model, optimizer = worker.prepare(model.to(where), OPTIMIZERS["momentum"](model.parameters()))
        x, y = (each[worker.rank :: 2].to(where) for each in regression(16))
        for step in range(6):
            mse(model, x * torch.nan if (worker.rank, step) == (1, 2) else x, y).backward()
            model.count.add_(1 + worker.rank * (step == 4))
            if step % 3 == 0:
                model.running_mean.add_(worker.rank)
            optimizer.step()
            optimizer.zero_grad()
        assert (model.count.tolist(), model.running_mean.tolist()) == ([6, 6], [1, 1])

    found, expected = (
        launch(functools.partial(train, is_on_device=is_on_device), on_nan="skip", runs=str(tmp_path)).weights()
        for is_on_device in (True, False)
    )
    assert difference(found, expected) <= 1e-9


def test_bfloat16_is_summed_as_it_is(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The float32 layer between two others must not divide their bucket."""
    summed: list[tuple[torch.dtype, int]] = []
    allreduce = fake_collectives.Communicator.allreduce

    def recording(self: Any, tensors: list[torch.Tensor], *options: Any) -> Any:
        summed.append((tensors[0].dtype, tensors[0].numel()))
        return allreduce(self, tensors, *options)

    def step(model: nn.Module, optimizer: Any, x: torch.Tensor) -> None:
        model[2](model[1](model[0](x.bfloat16()).float()).bfloat16()).square().mean().backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.1)
        optimizer.step()

    def build() -> nn.Module:
        layers = small_model(torch.bfloat16)
        return nn.Sequential(layers[0], nn.LayerNorm(7), layers[2])

    def train(worker: Any) -> None:
        model = build().to(worker.device)
        step(*worker.prepare(model, torch.optim.SGD(model.parameters(), 1.0)), x[worker.rank :: 2].to(worker.device))

    x, plain = regression(12)[0], build()
    step(plain, torch.optim.SGD(plain.parameters(), 1.0), x)
    monkeypatch.setattr(fake_collectives.Communicator, "allreduce", recording)
    assert difference(launch(train, runs=str(tmp_path)).weights(), plain.state_dict()) <= 2**-8
    assert {(torch.bfloat16, 58), (torch.float32, 14)} <= set(summed)
