"""The fake device detects ordering errors, and host-device transfers have none."""

import sys
import time
from collections.abc import Callable, Iterator

import pytest
import torch
from torch import Tensor, nn

from paceline.model.describe import describe
from paceline.model.layout import lay_out
from paceline.model.optimizers.fused_kernels import align_state
from paceline.model.replica import device_transfer
from paceline.model.replica.device import DeviceReplica, replica_of
from paceline.model.replica.device_transfer import HostCopy, pinned_copy
from tests.devices import fake_device
from tests.devices.fake_device import OrderError, books, counting, queue_work


@pytest.fixture
def device() -> Iterator[torch.device]:
    found = fake_device.install()
    books.waits.clear()
    yield found
    books.flights.clear()


def fetch(tensor: Tensor) -> HostCopy:
    return HostCopy([(tensor, 0, tensor.numel())], tensor.dtype)


# The device itself ----------------------------------------------------------------------------------------------------


def test_a_hooks_exception_reaches_the_script_with_an_empty_type_cache(device: torch.device) -> None:
    def fail(_: Tensor) -> None:
        sys._clear_type_cache()
        raise ValueError("from the hook")

    weight = torch.ones(2, device=device, requires_grad=True)
    weight.register_post_accumulate_grad_hook(fail)
    with pytest.raises(ValueError, match="from the hook"):
        weight.sum().backward()


def test_it_computes_as_the_cpu_does(device: torch.device) -> None:
    def losses(where: torch.device) -> list[float]:
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(5, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Linear(8, 3))
        x, y = torch.randn(12, 5), torch.arange(12) % 3
        model.to(where)
        assert {p.device for p in model.parameters()} == {where}
        optimizer = torch.optim.Adam(model.parameters(), foreach=False)
        found = []
        for _ in range(3):
            loss = nn.functional.cross_entropy(model(x.to(where)), y.to(where))
            loss = loss + nn.functional.mse_loss(model(x.to(where)), x[:, :3].to(where))
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            found.append(loss.item())
        return found

    assert losses(device) == losses(torch.device("cpu"))


def test_reading_an_unfinished_copy_gives_invalid_values(device: torch.device) -> None:
    source = torch.arange(4.0).to(device)
    fetched = fetch(source)
    assert fetched._values.isnan().all()
    assert not fetched.is_ready
    assert fetched.wait().tolist() == [0, 1, 2, 3]


def test_host_memory_that_is_overwritten_too_early_is_found(device: torch.device) -> None:
    target, source = torch.zeros(4, device=device), pinned_copy(torch.ones(4))
    target.copy_(source, non_blocking=True)
    books.check()
    target.copy_(source, non_blocking=True)
    source.zero_()
    with pytest.raises(OrderError, match="overwritten before"):
        books.check()


def test_a_stream_that_does_not_wait_for_another_is_found(
    device: torch.device, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fake_device.Stream, "wait_stream", lambda *_: None)
    with pytest.raises(OrderError, match="may not have written yet"):
        fetch(torch.ones(4, device=device) * 2)


def test_writing_during_a_copy_invalidates_it(device: torch.device) -> None:
    source = torch.ones(4, device=device)
    fetched = fetch(source)
    source.mul_(2)
    assert fetched.wait().isnan().all()
    assert fetch(source).wait().tolist() == [2, 2, 2, 2]


@pytest.mark.parametrize("wait", [Tensor.item, Tensor.cpu, lambda tensor: fetch(tensor).wait()])
def test_a_wait_in_a_backward_pass_is_found(device: torch.device, wait: Callable[[Tensor], object]) -> None:
    parameter = torch.ones((), device=device, requires_grad=True)
    parameter.register_post_accumulate_grad_hook(lambda p: (wait(p.grad), None)[1])
    wait(parameter.detach())
    assert not books.waits
    (parameter * 2).backward()
    assert len(books.waits) == 1


def test_queued_work_delays_the_next_read_and_is_counted(device: torch.device) -> None:
    start, end, values = fake_device.Event(), fake_device.Event(), torch.ones(3, device=device)
    began_s = time.monotonic()
    with counting() as counts:
        start.record()
        queue_work(0.05)
        end.record()
        values.cpu()
        torch.accelerator.synchronize()
    assert time.monotonic() - began_s >= 0.05
    assert start.elapsed_time(end) >= 50
    assert (counts.waits, counts.host_bytes) == ({"script": 1}, {torch.float32: 12})


@pytest.mark.usefixtures("two_devices")
def test_each_device_has_its_own_memory_and_generator() -> None:
    torch.manual_seed(0)
    host = torch.get_rng_state()
    first, second = torch.rand(3, device="fake:0"), torch.rand(3, device="fake:1")
    assert torch.equal(torch.get_rng_state(), host)
    assert second.device == torch.device("fake", 1)
    assert first.tolist() == second.tolist() != torch.rand(3, device="fake:0").tolist()
    with pytest.raises(RuntimeError, match="same device"):
        first + second


# Replicas on it -------------------------------------------------------------------------------------------------------


def replica(model: nn.Module, piece_bytes: int) -> DeviceReplica:
    spec = describe(model, [torch.optim.SGD(model.parameters(), lr=0.1)])
    found = replica_of(model, lay_out(spec, 1, piece_bytes), spec, remember=True)
    assert isinstance(found, DeviceReplica)
    return found


def net() -> nn.Module:
    model = nn.Sequential(nn.Conv2d(3, 4, 3), nn.BatchNorm2d(4), nn.Linear(20, 2).bfloat16(), nn.Linear(3, 3).half())
    model[0].bias.requires_grad_(False)
    return model.to(memory_format=torch.channels_last)  # type: ignore[call-overload,no-any-return]


@pytest.mark.parametrize("piece_bytes", [8, 100, 10_000])
def test_values_go_to_the_device_and_back(device: torch.device, piece_bytes: int) -> None:
    here, there = replica(net().to(device), piece_bytes), replica(net().to(device), piece_bytes)
    for chunk in here.layout.chunks:
        there.load(chunk, b"".join(here.values(chunk)))
        assert [bytes(part) for part in there.values(chunk)] == [bytes(part) for part in here.values(chunk)]
    assert here.digest() == there.digest()
    books.check()


def test_a_value_that_is_there_already_is_not_written_again(device: torch.device) -> None:
    """A graph may need it that waits for its backward pass."""
    model = nn.Linear(3, 2).to(device)
    held = replica(model, 1000)
    (chunk,) = held.layout.chunks
    values = b"".join(held.values(chunk))
    held.load(chunk, values)
    before = model.weight._version
    held.load(chunk, values)
    assert model.weight._version == before
    with torch.no_grad():
        model.weight.add_(1)
    held.load(chunk, values)
    assert b"".join(held.values(chunk)) == values


def test_gradients_of_any_form_are_fetched(device: torch.device) -> None:
    model = nn.ModuleDict({"table": nn.Embedding(4, 2, sparse=True), "line": nn.Linear(3, 2, bias=False)}).half()
    held = replica(model.to(device), 8)
    instead = {"line.weight": torch.arange(6.0).reshape(3, 2).to(device).t()}
    got: dict[int, list[float]] = {}
    for chunk in held.layout.chunks:
        present, fetched = held.fetch(chunk, instead)
        values = fetched.wait()
        for part in [part for i, part in enumerate(chunk.slices) if present is None or i in present]:
            got.setdefault(part.tensor, []).extend(values[part.offset : part.offset + part.numel].tolist())
    assert got == {1: [0, 2, 4, 1, 3, 5]}


def test_a_model_on_the_cpu_has_the_plain_replica(device: torch.device) -> None:
    model = nn.Linear(3, 2)
    spec = describe(model, [torch.optim.SGD(model.parameters(), lr=0.1)])
    assert type(replica_of(model, lay_out(spec, 1), spec)) is not DeviceReplica
    assert not device_transfer.is_streamed(torch.device("cpu"))


def test_a_copy_from_a_device_without_streams_blocks(device: torch.device, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(device_transfer, "STREAMED", set())
    assert fetch(torch.arange(4.0).to(device)).wait().tolist() == [0, 1, 2, 3]


@pytest.mark.parametrize("fused", [False, True])
def test_a_restored_step_count_is_where_the_kernel_needs_it(device: torch.device, fused: bool) -> None:
    parameter = nn.Parameter(torch.zeros(3).to(device))
    optimizer = torch.optim.AdamW([parameter], fused=fused)
    optimizer.state[parameter]["step"] = torch.tensor(5.0)
    align_state(optimizer)
    assert optimizer.state[parameter]["step"].is_cpu is not fused
