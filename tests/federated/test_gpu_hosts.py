"""Sites and simulations on a host with GPUs: forks stay usable, processes take different GPUs, and models are freed."""

import contextlib
import functools
import gc
import os
import tempfile
import weakref
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

from paceline.errors import JobError
from paceline.federated import simulation
from paceline.federated.deployment import local_rank
from tests.support import cuda_host

simulate = functools.partial(simulation.simulate, progress=False)

SCRIPT = """
import torch
from tests.federated import test_gpu_hosts

assert torch.cuda.is_available()

def train(worker):
    test_gpu_hosts.note_device(worker)
"""


@pytest.fixture(autouse=True)
def in_temporary_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(os.getcwd())
    monkeypatch.chdir(tmp_path)


def step(worker: Any, model: nn.Module) -> None:
    model, optimizer, loader = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1), [torch.ones(1, 1)])
    for x in loader:
        model(x).sum().backward()
        optimizer.step()


def note_device(worker: Any) -> None:
    Path(f"used-{torch.cuda.current_device()}-{worker.device.index}").touch()
    step(worker, nn.Linear(1, 1))


@pytest.mark.parametrize("train", [note_device, "script.py:train"])
def test_each_process_of_a_simulation_has_its_own_gpu(train: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    driver = cuda_host.install(monkeypatch)
    Path("script.py").write_text(SCRIPT)
    simulate(train, [0, 1, 2, 3], rounds=1, processes=2)
    assert sorted(path.name for path in Path().glob("used-*")) == ["used-0-0", "used-1-1"]
    assert not driver.started
    assert "PYTORCH_NVML_BASED_CUDA_CHECK" not in os.environ


def test_a_driver_that_the_script_has_started_before_the_fork_is_explained(monkeypatch: pytest.MonkeyPatch) -> None:
    cuda_host.install(monkeypatch)
    assert torch.cuda.is_available()
    simulate(lambda worker: step(worker, nn.Linear(1, 1)), [0, 1], rounds=1, processes=2)
    with pytest.raises(JobError, match=r"forked process cannot use the GPU.*PYTORCH_NVML_BASED_CUDA_CHECK=1"):
        simulate(note_device, [0, 1], rounds=1, processes=2)


def test_sites_of_one_federation_number_themselves(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    with contextlib.ExitStack() as others:
        with local_rank.reserved("a") as first:
            numbers = [first, *(others.enter_context(local_rank.reserved(each)) for each in "ab")]
        assert [*numbers, others.enter_context(local_rank.reserved("a"))] == [0, 1, 0, 0]
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("kind", ["in a cycle", "plain", "cached"])
def test_earlier_models_are_freed_with_few_collections(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    earlier: list[Any] = []
    alive, collections, cached, collect = [], [], nn.Linear(1, 1), gc.collect
    monkeypatch.setattr(gc, "collect", lambda generation: collections.append(generation) or collect(generation))

    def train(worker: Any) -> None:
        alive.append(sum(each() is not None for each in earlier))
        model = cached if kind == "cached" else nn.Linear(1, 1)
        if kind != "cached":
            earlier.append(weakref.ref(model.weight))
        if kind == "in a cycle":
            vars(model)["owner"] = model
            collect()  # It is now in the oldest generation, as a model that has trained for long is.
        step(worker, model)

    simulate(train, [0, 1], rounds=3)
    assert len(alive) > 6
    assert not any(alive)
    assert kind == "in a cycle" or collections.count(2) <= 2
