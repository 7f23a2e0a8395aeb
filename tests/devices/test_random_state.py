"""A device's own generator in loaders and checkpoints, and scripts that make the device PyTorch's default."""

import ast
import functools
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader, TensorDataset

import paceline
from paceline.model.optimizers import snapshot
from paceline.run.launcher.threads import launch_threads
from paceline.train import generators, rng_state
from paceline.train.resume import rank_states
from paceline.train.resume.rank_states import RankLayout
from paceline.utils.log import notice
from tests.devices.fake_module import module
from tests.support.models import OPTIMIZERS, difference, mse, regression, small_model

launch = functools.partial(launch_threads, lease_s=1000.0, workers=2)

pytestmark = pytest.mark.usefixtures("two_devices")


class Shuffled:
    """Batches of rows that are on a device, in an order that its generator draws."""

    def __init__(self, device: torch.device) -> None:
        self._rows = torch.arange(24.0, device=device)

    def __iter__(self) -> Iterator[torch.Tensor]:
        for indices in torch.randperm(24, device=self._rows.device).split(4):
            yield self._rows[indices]


def test_a_loader_that_shuffles_on_the_device_divides_each_epoch(tmp_path: Path) -> None:
    seen: list[list[float]] = [[], []]

    def train(worker: Any) -> None:
        model = torch.nn.Linear(1, 1).to(worker.device)
        model, optimizer, loader = worker.prepare(model, OPTIMIZERS["sgd"](model.parameters()), Shuffled(worker.device))
        with rng_state.RNG_LOCK:
            module.manual_seed(worker.rank)
        for epoch in range(2):
            for x in loader:
                seen[epoch] += x.tolist()
                model(x[:, None]).mean().backward()
                optimizer.step()

    launch(train, runs=str(tmp_path))
    assert sorted(seen[0]) == sorted(seen[1]) == list(range(24)) != seen[0]


def test_a_random_state_follows_the_worker_to_another_device() -> None:
    with module.device(1):
        torch.manual_seed(3)
        torch.rand(5, device="fake")
        saved = rng_state.states()
        released = {"devices": [module.get_rng_state(index) for index in range(2)]} | rng_state.states(False)
        expected = torch.rand(5, device="fake").tolist()
        rng_state.restore(released)
        assert torch.rand(5, device="fake").tolist() == expected
    rng_state.restore(saved)
    assert torch.rand(5, device="fake").tolist() == expected


def test_the_state_of_another_kind_of_device_becomes_a_seed(capfd: pytest.CaptureFixture[str]) -> None:
    def draws(cuda_seed: int, key: str) -> list[float]:
        of_cuda = torch.tensor([cuda_seed, 0]).view(torch.uint8)  # a seed and an offset
        rng_state.restore(rng_state.states(False) | {key: [of_cuda]})
        generators.set_state(own := torch.Generator("fake"), of_cuda)
        return [torch.rand(1, device="fake").item(), torch.rand(1, generator=own).item()]

    notice.cache_clear()
    first, other = draws(1, "devices_from_current"), draws(2, "devices_from_current")
    assert first == draws(1, "devices_from_current") == draws(1, "devices")
    assert not set(first) & set(other)
    assert capfd.readouterr().err.count("another kind of device") == 1


def test_an_optimizer_s_generator_resumes_on_another_kind_of_device() -> None:
    optimizer = OPTIMIZERS["sgd"](small_model().parameters())
    of_cuda = snapshot._Encoder(optimizer, ()).encode(torch.tensor([1, 0]).view(torch.uint8))
    one, other = (snapshot._Decoder(optimizer).decode(["generator", of_cuda]) for _ in range(2))
    assert one.initial_seed() == other.initial_seed() != torch.Generator().initial_seed()


def test_ranks_continue_their_device_s_random_numbers_under_another_split() -> None:
    torch.rand(5, device="fake")
    saved = {"parts": {"random": rng_state.states()}, "place": {"began": {}, "ahead": None}, "split": [1, 1, 1]}
    expected = torch.rand(5, device="fake").tolist()
    with module.device(1):
        rng_state.restore(rank_states.select(saved, RankLayout(1, 1, 1, 2), torch.device("fake"))[0]["parts"]["random"])
        assert torch.rand(5, device="fake").tolist() == expected


@pytest.mark.parametrize("settings", [
    {"save_every": 1}, {"codec": "int8", "save_every": 1}, {"via": "gossip"}, {"every": 2}, {"via": "allreduce:links"},
], ids=str)  # fmt: skip
def test_the_device_may_be_the_default(tmp_path: Path, settings: dict[str, Any]) -> None:
    def train(worker: Any, is_default: bool) -> None:
        model, data = small_model().to(worker.device), [each.to(worker.device) for each in regression(16)]
        with worker.device if is_default else torch.device("cpu"):
            loader: Any = DataLoader(TensorDataset(*data), batch_size=4)
            model, optimizer, loader = worker.prepare(model, OPTIMIZERS["adam"](model.parameters()), loader)
            for x, y in loader:
                mse(model, x, y).backward()
                optimizer.step()
                optimizer.zero_grad()

    found, expected = (
        launch(functools.partial(train, is_default=is_default), runs=str(tmp_path), **settings).weights()
        for is_default in (True, False)
    )
    assert difference(found, expected) <= 1e-9


def test_code_that_runs_in_a_worker_names_the_device_of_each_new_tensor() -> None:
    """Otherwise `torch.set_default_device` would put host buffers on a GPU."""
    factories = {"empty", "zeros", "ones", "full", "tensor", "arange", "rand", "randn", "randint", "randperm", "eye"}
    root = Path(paceline.__file__).parent
    packages = {path.name for path in root.iterdir() if path.is_dir()} - {"integrations", "plan"}
    without_device = [
        f"{path}:{call.lineno}"
        for package in packages
        for path in (root / package).rglob("*.py")
        for call in ast.walk(ast.parse(path.read_text()))
        if isinstance(call, ast.Call) and isinstance(call.func, ast.Attribute) and call.func.attr in factories
        if ast.unparse(call.func.value) == "torch" and not any(each.arg in ("device", None) for each in call.keywords)
    ]
    assert not without_device
