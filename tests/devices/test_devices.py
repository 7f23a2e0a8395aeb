"""Training on the fake device matches the CPU, without stream ordering errors."""

import functools
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import paceline
from paceline.config.backends import KINDS
from paceline.errors import ModelError, NonFiniteError
from paceline.model.replica.device_transfer import HostCopy
from paceline.run.launcher.threads import launch_threads
from tests.devices import fake_device
from tests.devices.fake_device import books
from tests.devices.on_devices import CPU, fit, lose_one, on_own_device
from tests.support.models import OPTIMIZERS, difference, mse, regression, small_model, values, wait_for
from tests.support.raw_events import read
from tests.train.test_resume import back_to, numbers

launch = functools.partial(launch_threads, lease_s=1000.0, via="servers")
"""The long lease keeps a slow machine from losing workers. `test_default_backend.py` omits `via`."""


@pytest.fixture
def device() -> Iterator[torch.device]:
    found = fake_device.install()
    books.waits.clear()
    yield found
    books.check()
    assert not books.waits, "nothing waits for a device in a backward pass"


def weights(tmp_path: Path, *, workers: int = 2, **settings: Any) -> dict[str, torch.Tensor]:
    own = {key: settings.pop(key) for key in ("devices", "optimizer", "edits") if key in settings}
    return launch(functools.partial(fit, **own), workers=workers, runs=str(tmp_path), **settings).weights()


def equal(one: dict[str, torch.Tensor], other: dict[str, torch.Tensor]) -> bool:
    return one.keys() == other.keys() and all(torch.equal(one[name], other[name]) for name in one)


@pytest.mark.parametrize("optimizer", ["momentum", "adam"])
@pytest.mark.parametrize("via", KINDS)
def test_one_worker_on_a_device_is_one_on_the_cpu(
    tmp_path: Path, device: torch.device, via: str, optimizer: str
) -> None:
    """Whatever the script does between steps. Adam may be fused on the one and not on the other."""
    settings = {"workers": 1, "via": via, "optimizer": optimizer, "edits": True}
    found = weights(tmp_path, devices={0: device}, **settings)
    assert difference(found, weights(tmp_path, devices={}, **settings)) <= 1e-5


@pytest.mark.parametrize("settings", [
    {"via": "servers"},
    {"via": "servers", "servers": 2, "link": "unix", "piece_bytes": 40, "edits": True},
    {"via": "servers", "overlap": "full"},
    {"via": "allreduce"},
    {"via": "allreduce:torch", "edits": True},
    {"via": "gossip", "edits": True},
], ids=str)  # fmt: skip
def test_a_device_and_a_cpu_train_as_two_cpus(tmp_path: Path, device: torch.device, settings: dict[str, Any]) -> None:
    """To the last bit, whoever is on the device."""
    expected = weights(tmp_path, devices={}, **settings)
    for rank in range(2):
        assert equal(weights(tmp_path, devices={rank: device}, **settings), expected)


def again(model: nn.Module, loss: Callable[[], torch.Tensor]) -> None:
    loss().backward()


def by_hand(model: nn.Module, loss: Callable[[], torch.Tensor]) -> None:
    for parameter in model.parameters():
        assert parameter.grad is not None
        parameter.grad.data.mul_(0.5)


@pytest.mark.parametrize("via", ["servers", "allreduce"])
@pytest.mark.parametrize("change", [again, by_hand])
def test_gradients_that_change_after_they_were_fetched(
    tmp_path: Path, device: torch.device, via: str, change: Callable[..., None]
) -> None:
    def train(worker: Any, where: torch.device) -> None:
        x, y = (t.to(where) for t in regression())
        model = small_model().to(where)
        model, opt = worker.prepare(model, OPTIMIZERS["momentum"](model.parameters()))
        for step in range(6):
            mse(model, x, y).backward()
            if step % 3:
                change(model, lambda: mse(model, x, y))
            opt.step()
            opt.zero_grad()

    one, other = (
        launch(functools.partial(train, where=where), workers=1, via=via, runs=str(tmp_path)).weights()
        for where in (device, CPU)
    )
    assert equal(one, other)


def test_a_loss_scaler_and_micro_batches(tmp_path: Path, device: torch.device) -> None:
    def train(worker: Any, where: torch.device) -> None:
        model = small_model(torch.float32).to(where)
        loader: Any = DataLoader(TensorDataset(*regression(dtype=torch.float32)), batch_size=8)
        model, opt, loader = worker.prepare(model, OPTIMIZERS["sgd"](model.parameters()), loader)
        scaler = torch.amp.GradScaler(where.type, init_scale=4.0)
        for x, y in loader:
            with worker.accumulate():
                scaler.scale(mse(model, x.to(where), y.to(where))).backward()
                scaler.step(opt)
                scaler.update()
                opt.zero_grad()

    found = [
        launch(functools.partial(train, where=where), workers=1, accumulate=accumulate, runs=str(tmp_path)).weights()
        for where in (device, CPU)
        for accumulate in (1, 3)
    ]
    assert equal(found[0], found[2])
    assert equal(found[1], found[3])


@pytest.mark.parametrize("via", ["servers", "allreduce"])
def test_optimizers_that_take_turns(tmp_path: Path, device: torch.device, via: str) -> None:
    """As in a DCGAN: what the generator has made lasts through the critic's step."""

    def train(worker: Any, where: torch.device) -> None:
        torch.manual_seed(0)
        generator = nn.Sequential(nn.Linear(5, 5), nn.BatchNorm1d(5)).to(where)
        critic = nn.Sequential(nn.Linear(5, 4), nn.Tanh(), nn.Linear(4, 1)).to(where)
        ours, theirs = (OPTIMIZERS["momentum"](model.parameters()) for model in (generator, critic))
        generator, critic, ours, theirs = worker.prepare(generator, critic, ours, theirs)
        x = regression(8, torch.float32)[0].to(where)
        for _ in range(4):
            made = generator(x)
            critic.zero_grad()
            (critic(made.detach()) - critic(x)).mean().backward()
            theirs.step()
            generator.zero_grad()
            (-critic(made)).mean().backward()
            ours.step()

    one, other = (
        launch(functools.partial(train, where=where), workers=1, via=via, runs=str(tmp_path)).weights()
        for where in (device, CPU)
    )
    assert difference(one, other) <= 1e-6


def test_a_sparse_table_beside_a_model_on_a_device(tmp_path: Path, device: torch.device) -> None:
    def train(worker: Any, where: torch.device) -> None:
        torch.manual_seed(0)
        model = nn.ModuleDict({"table": paceline.nn.Embedding(20, 4), "line": nn.Linear(4, 1)}).to(where)
        ids = torch.arange(40).reshape(8, 5) % 20
        model, opt = worker.prepare(model, OPTIMIZERS["sgd"](model.parameters()))
        for _ in range(5):
            model["line"](model["table"](ids.to(where))).square().mean().backward()
            opt.step()
            opt.zero_grad()

    one, other = (
        launch(functools.partial(train, where=where), workers=1, runs=str(tmp_path)) for where in (device, CPU)
    )
    assert equal(one.weights(), other.weights())
    for mine, others in zip(one.table("table"), other.table("table"), strict=True):
        assert (torch.as_tensor(mine) == torch.as_tensor(others)).all()


def test_half_precision_in_any_memory_format(tmp_path: Path, device: torch.device) -> None:
    def train(worker: Any, where: torch.device) -> None:
        generator = torch.Generator().manual_seed(0)
        x = torch.randn(6, 3, 4, 4, generator=generator).bfloat16().to(where, memory_format=torch.channels_last)
        torch.manual_seed(0)
        model = nn.Sequential(nn.Conv2d(3, 5, 2), nn.Flatten(), nn.Linear(45, 2)).bfloat16()
        model = model.to(where, memory_format=torch.channels_last)  # type: ignore[call-overload]
        model, opt = worker.prepare(model, OPTIMIZERS["momentum"](model.parameters()))
        for _ in range(4):
            model(x).square().mean().backward()
            opt.step()
            opt.zero_grad()

    one, other = (
        launch(functools.partial(train, where=where), workers=1, piece_bytes=64, runs=str(tmp_path)).weights()
        for where in (device, CPU)
    )
    assert equal(one, other)


@pytest.mark.parametrize("via", [kind for kind in KINDS if kind != "gossip"])
def test_a_device_checkpoint_resumes_on_the_device_or_the_cpu(tmp_path: Path, device: torch.device, via: str) -> None:
    first, there = tmp_path / "first", device

    def train(worker: Any) -> None:
        x, y = regression(24)
        model = nn.Sequential(nn.BatchNorm1d(5, dtype=torch.float64), small_model()).to(there)
        loader: Any = DataLoader(TensorDataset(x, y), batch_size=8, shuffle=True)
        model, opt, loader = worker.prepare(model, OPTIMIZERS["momentum"](model.parameters()), loader)
        kept = worker.keep("kept", {"tensors": [torch.ones(1).to(there), torch.ones(1)]})
        for epoch in worker.epochs(3):
            for bx, by in loader:
                assert [tensor.device.type for tensor in kept["tensors"]] == [there.type, "cpu"]
                if epoch == 1:
                    wait_for(lambda: numbers(first))
                mse(model, bx.to(there), by.to(there)).backward()
                opt.step()
                opt.zero_grad()

    every = 3 if via == "shared" else 1  # its momentum is as old as the values where no step is made, as in that wait
    expected = launch(train, workers=1, via=via, save_every=every, keep=100, runs=tmp_path, name="first").weights()
    for there in (device, CPU):
        copy = back_to(first, numbers(first)[0], tmp_path / there.type)
        assert difference(launch(train, resume=copy, workers=1, via=via).weights(), expected) <= 1e-12


def test_a_copy_that_is_not_waited_for_is_found(
    tmp_path: Path, device: torch.device, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The device that is none catches it: what was read too early is no number."""
    monkeypatch.setattr(HostCopy, "wait", lambda fetched: fetched._values)
    with pytest.raises(NonFiniteError):
        weights(tmp_path, workers=1, devices={0: device})


@pytest.mark.parametrize("via", ["servers", "allreduce"])
def test_processes_with_a_device_each(tmp_path: Path, via: str) -> None:
    run = paceline.launch(on_own_device, workers=2, via=via, runs=str(tmp_path), progress=False)
    assert equal(run.weights(), weights(tmp_path, devices={}, via=via))


@pytest.mark.parametrize("via", ["servers", "allreduce"])
def test_device_training_continues_after_a_worker_fails(tmp_path: Path, via: str) -> None:
    run = paceline.launch(lose_one, workers=3, via=via, on_failure="continue", runs=str(tmp_path), progress=False)
    epochs = [event for event in read(run.folder / "events" / "server-0.jsonl") if event["kind"] == "epoch"]
    assert [(epoch["examples"], epoch["used"]) for epoch in epochs] == [(60, 60)]
    assert all(value.isfinite().all() for value in run.weights().values())


@pytest.mark.parametrize("via", KINDS)
def test_a_model_that_is_moved_after_prepare_is_named(tmp_path: Path, device: torch.device, via: str) -> None:
    def train(worker: Any) -> None:
        model = small_model()
        model, opt = worker.prepare(model, OPTIMIZERS["sgd"](model.parameters()))
        model.to(device)
        mse(model, *(t.to(device) for t in regression())).backward()
        opt.step()

    with pytest.raises(ModelError, match=r"parameter 0\.weight is on fake:0 now"):
        launch(train, workers=1, via=via, runs=str(tmp_path))
    books.waits.clear()  # The gradients left as those of a CPU model do.


def test_without_an_accelerator_a_workers_device_is_the_cpu(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.accelerator, "current_accelerator", lambda check_available=False: None)

    def train(worker: Any) -> None:
        assert worker.device == CPU
        model = small_model().to(worker.device)
        _, opt = worker.prepare(model, OPTIMIZERS["sgd"](model.parameters()))
        opt.step()
        assert values(model)

    launch(train, workers=1, runs=str(tmp_path))
