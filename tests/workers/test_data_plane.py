"""Transport, overlap, server placement and shared memory never change results, and failures leak no resources."""

import copy
import os
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import paceline
from paceline.errors import AddressError, JobError, ModelError, ServerLost
from paceline.job import Job
from paceline.links.transport import shared_memory
from paceline.run.launcher.threads import launch_threads
from tests.scripts import trains
from tests.support.models import regression

torch.set_num_threads(1)

OPTIMIZERS = {
    "momentum": lambda gs: torch.optim.SGD(gs, lr=0.002, momentum=0.9, weight_decay=0.01),
    "adamw": lambda gs: torch.optim.AdamW(gs, lr=0.01),
    "adagrad": lambda gs: torch.optim.Adagrad(gs, lr=0.05),
}


class Awkward(nn.Module):
    """Odd sizes, a scalar, nothing at all, tied and frozen parameters, buffers, one that is used now and then."""

    def __init__(self) -> None:
        super().__init__()
        self.first, self.second = nn.Linear(5, 37), nn.Linear(37, 5)
        self.norm = nn.BatchNorm1d(37)
        self.tied = nn.Linear(5, 37, bias=False)
        self.tied.weight = self.first.weight
        self.scale, self.none = nn.Parameter(torch.tensor(1.5)), nn.Parameter(torch.zeros(0, 3))
        self.rare = nn.Linear(5, 1)
        self.fixed = nn.Parameter(torch.ones(5), requires_grad=False)
        self.turned = nn.Parameter(torch.zeros(5, 3).t())
        self.calls = 0
        with torch.no_grad():  # threads share the random state
            for index, p in enumerate(self.parameters()):
                if p.requires_grad:
                    p.copy_(torch.sin(torch.arange(p.numel(), dtype=torch.float64) + index).view(p.shape))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        self.calls += 1
        x = self.second(self.norm(self.first(x) + self.tied(x)).relu() * self.scale) + self.fixed
        out = x.sum(1) + (x @ self.turned.t()).sum(1)
        return out + self.rare(x).squeeze(1) if self.calls % 3 == 0 else out


def train(worker: Any, optimizer: str = "adamw", change: str = "") -> None:
    model = Awkward()
    rest = [p for p in model.parameters() if p is not model.first.weight]
    opt = OPTIMIZERS[optimizer]([{"params": rest}, {"params": [model.first.weight], "lr": 0.001}])
    x, y = regression(40, torch.float32)
    model, opt, loader = worker.prepare(model, opt, DataLoader(TensorDataset(x, y[:, 0]), batch_size=4))
    for bx, by in loader:
        for _ in range(2 if change == "two backwards" else 1):
            (model(bx) - by).square().mean().backward()
        for p in model.parameters():
            if p.grad is not None and change == "data":
                p.grad.data.clamp_(-0.1, 0.1)
            if p.grad is not None and change == "replaced":
                p.grad = p.grad * 0.5
        if change == "clip":
            worker.clip_grad_norm_(model.parameters(), 0.5)
        opt.step()
        opt.zero_grad(set_to_none=change != "zeros")


def same(one: dict[str, torch.Tensor], other: dict[str, torch.Tensor]) -> bool:
    return one.keys() == other.keys() and all(torch.equal(one[name], other[name]) for name in one)


@pytest.mark.parametrize("optimizer", OPTIMIZERS)
def test_link_lanes_overlap_and_placement_change_no_value(tmp_path: Path, optimizer: str) -> None:
    def weights(**settings: Any) -> dict[str, torch.Tensor]:
        return launch_threads(lambda w: train(w, optimizer), workers=2, runs=str(tmp_path), **settings).weights()

    one = weights(link="unix", overlap="none")
    for settings in (
        {"link": "shm", "overlap": "none"},
        {"link": "shm", "overlap": "full", "servers": 2, "piece_bytes": 100},
        {"link": "unix", "overlap": "full", "servers": 2},
        {"link": "shm", "overlap": "push", "servers": "colocated"},
    ):
        assert same(one, weights(**settings)), settings


@pytest.mark.parametrize("change", ["two backwards", "data", "replaced", "clip", "zeros"])
def test_gradients_that_change_after_backward_are_sent_again(tmp_path: Path, change: str) -> None:
    results = []
    for overlap in ("none", "push", "full"):
        run = launch_threads(
            lambda w: train(w, "adamw", change), workers=2, overlap=overlap, runs=str(tmp_path), servers=2
        )
        results.append(run.weights())
    assert same(results[0], results[1])
    assert same(results[0], results[2])


@pytest.mark.parametrize("edit", ["flip", "last bit"])
def test_edits_that_leave_the_sum_as_it_was_are_seen(tmp_path: Path, edit: str) -> None:
    def body(worker: Any) -> None:
        model = nn.Linear(64, 64, bias=False)
        with torch.no_grad():
            model.weight.copy_(torch.linspace(-1, 1, 4096).view(64, 64))
        model, optimizer = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1))
        for _ in range(3):
            model(torch.linspace(0, 1, 64)).square().sum().backward()
            assert model.weight.grad is not None
            if edit == "flip":
                model.weight.grad.data.copy_(model.weight.grad.flip(0))
            else:
                model.weight.grad.data.view(torch.int32)[5, 5] ^= 1
            optimizer.step()
            optimizer.zero_grad()

    runs = [
        launch_threads(body, workers=1, overlap=overlap, link=link, runs=str(tmp_path)).weights()
        for overlap, link in (("none", "unix"), ("push", "unix"), ("push", "shm"), ("full", "shm"))
    ]
    assert all(same(runs[0], other) for other in runs[1:])


class Early(nn.Module):
    """Uses parameters before, and outside, the call of the module that has them."""

    def __init__(self) -> None:
        super().__init__()
        self.first, self.out = nn.Linear(64, 64), nn.Linear(64, 64)
        self.attention = nn.MultiheadAttention(64, 2, batch_first=True)
        with torch.no_grad():
            for p in self.parameters():
                p.copy_(torch.sin(torch.arange(p.numel())).view(p.shape) / 8)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        x = nn.functional.linear(x, self.out.weight)
        x = x + sum(p.mean() for p in self.attention.parameters())
        x = self.out(self.first(x).relu())
        return self.attention(x[None], x[None], x[None])[0].squeeze(0)


def test_parameters_used_outside_their_modules_are_waited_for(tmp_path: Path) -> None:
    def body(worker: Any) -> None:
        model = Early()
        average = copy.deepcopy(model)
        model, optimizer = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9))
        x = torch.sin(torch.arange(256.0)).view(4, 64) + worker.rank
        for _ in range(6):
            model(x).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            with torch.no_grad():  # a moving average, taken between steps
                for mean, p in zip(average.parameters(), model.parameters(), strict=True):
                    mean.lerp_(p, 0.5)
        if worker.rank == 0:
            averages.append({name: value.clone() for name, value in average.state_dict().items()})

    averages: list[dict[str, torch.Tensor]] = []
    runs = [
        launch_threads(body, workers=2, servers=2, runs=str(tmp_path), **settings).weights()
        for settings in (
            {"overlap": "none", "link": "unix"},
            {"overlap": "full", "link": "unix", "link_bits_per_s": 2e7, "piece_bytes": 4000},
        )
    ]
    assert same(*runs)
    assert same(*averages)


def test_parameters_that_are_views_of_one_memory_are_saved(tmp_path: Path) -> None:
    class Flat(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            whole = torch.linspace(-1, 1, 30)
            self.a, self.b = nn.Parameter(whole[:20].view(4, 5)), nn.Parameter(whole[20:].view(2, 5))

    def body(worker: Any) -> None:
        model = Flat()
        model, optimizer = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1))
        (model.a.square().sum() + model.b.sum()).backward()
        optimizer.step()

    weights = launch_threads(body, workers=1, runs=str(tmp_path)).weights()
    whole = torch.linspace(-1, 1, 30)
    torch.testing.assert_close(weights["a"], 0.8 * whole[:20].view(4, 5))
    torch.testing.assert_close(weights["b"], whole[20:].view(2, 5) - 0.1)

    def expanded(worker: Any) -> None:
        model = nn.Linear(3, 3)
        model.weight = nn.Parameter(torch.ones(1, 3).expand(3, 3))
        worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1))

    with pytest.raises(ModelError, match="parameter weight is expanded"):
        launch_threads(expanded, workers=1, runs=str(tmp_path))


def test_overlap_in_the_middle_of_accumulation_is_the_big_batch(tmp_path: Path) -> None:
    def body(worker: Any) -> None:
        model = nn.Linear(5, 1)
        with torch.no_grad():
            model.weight.fill_(0.5)
            model.bias.zero_()
        x, y = regression(32, torch.float32)
        data = DataLoader(TensorDataset(x, y), batch_size=worker.args["batch"])
        model, optimizer, data = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1), data)
        for bx, by in data:
            with worker.accumulate():
                (model(bx).squeeze(1) - by[:, 0]).square().mean().backward()
                optimizer.step()
                optimizer.zero_grad()

    small = launch_threads(body, workers=1, accumulate=4, args={"batch": 4}, runs=str(tmp_path)).weights()
    large = launch_threads(body, workers=1, accumulate=1, args={"batch": 16}, runs=str(tmp_path)).weights()
    for name, value in large.items():
        torch.testing.assert_close(small[name], value, rtol=1e-5, atol=1e-6)


def test_processes_over_several_lanes_and_hosts_and_carried_servers(tmp_path: Path) -> None:
    results = []
    for settings in (
        {"link": "tcp", "lanes": 3, "servers": 2, "piece_bytes": 64},
        {"servers": {"placement": "spread", "hosts": ["127.0.0.1", "127.0.0.2"]}},
        {"servers": "colocated"},
        {"link_bits_per_s": 1e8},
    ):
        run = paceline.launch(trains.fit, workers=2, runs=str(tmp_path), progress=False, **settings)
        results.append(run.weights())
    assert all(same(results[0], other) for other in results[1:])
    assert not [name for name in os.listdir("/dev/shm") if "paceline" in name]


def test_without_enough_memory_the_run_goes_on_by_socket(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    one = launch_threads(train, workers=2, runs=str(tmp_path)).weights()
    monkeypatch.setattr(shared_memory, "free_bytes", lambda: 1000)
    other = launch_threads(train, workers=2, runs=str(tmp_path)).weights()
    assert same(one, other)
    printed = capfd.readouterr().err
    assert "gradients use sockets instead of shared memory" in printed
    assert "parameters travel by socket" in printed
    with pytest.raises(AddressError, match="shared memory"):
        launch_threads(train, workers=1, via="shared", runs=str(tmp_path))


def test_a_worker_with_a_colocated_server_is_killed(tmp_path: Path) -> None:
    with pytest.raises(ServerLost, match="worker 1"):
        paceline.launch(
            trains.die,
            workers=2,
            servers="colocated",
            args={"marker": str(tmp_path / "marker")},
            runs=str(tmp_path),
            lease_s=1000,
            progress=False,
        )


# Hogwild


def test_shared_trains_sparse_and_dense_together(tmp_path: Path) -> None:
    run = paceline.launch(trains.shared, workers=2, via="shared", runs=str(tmp_path), progress=False)
    weights = run.weights()
    ids = torch.arange(100)
    found = weights["table.weight"][ids] @ weights["line.weight"].t() + weights["line.bias"]
    assert (found.squeeze(1) - (ids % 7).float()).square().mean() < 0.5
    assert weights["count"] > 0
    assert sum(row["steps"] for row in run.metrics["workers"]) == 20 * 40


def test_shared_with_one_worker_is_the_plain_optimizer(tmp_path: Path) -> None:
    def body(worker: Any) -> None:
        model = Awkward().double()
        optimizer = OPTIMIZERS["momentum"](model.parameters())
        x = torch.linspace(-1, 1, 20, dtype=torch.float64).view(4, 5)
        if worker is not None:
            model, optimizer = worker.prepare(model, optimizer)
        for _ in range(5):
            (0.001 * model(x).square().mean()).backward()  # small steps, or rounding would grow
            optimizer.step()
            optimizer.zero_grad()
        results.append({name: value.clone() for name, value in model.state_dict().items()})

    results: list[dict[str, torch.Tensor]] = []
    body(None)
    launch_threads(body, workers=1, via="shared", runs=str(tmp_path))
    for name, value in results[0].items():  # the last bits depend on where in memory a tensor lies
        torch.testing.assert_close(results[1][name], value, rtol=1e-9, atol=1e-9)


# Settings


@pytest.mark.parametrize(
    ("settings", "match"),
    [
        ({"servers": "colocate"}, "colocated"),
        ({"servers": {"count": 3, "placement": "colocated"}}, "3 colocated servers for 2 workers"),
        ({"servers": {"placement": "spread"}}, "without hosts"),
        ({"servers": {"counts": 2}}, "servers.counts"),
        ({"servers": 0}, "servers = 0"),
        ({"servers": "colocated", "on_failure": "restart"}, "on_failure"),
        ({"servers": {"hosts": ["127.0.0.1"]}, "link": "shm"}, "hosts"),
        ({"lanes": 2}, "lanes = 2 without TCP"),
        ({"via": "shared", "link": "tcp"}, "shared"),
        ({"via": "shared", "when": "ssp:3"}, "always asynchronous"),
        ({"via": "shared", "servers": 2}, "servers = 2"),
        ({"link": "shm", "link_bits_per_s": 1e6}, "link_bits_per_s"),
        ({"link_bits_per_s": -1.0}, "link_bits_per_s"),
        ({"link_bits_per_s": 8.0}, "give 10000 or more"),
        ({"servers": {"placement": "spread", "hosts": "127.0.0.1"}}, "give a list"),
        ({"servers": {"count": 0}}, "servers.count = 0"),
        ({"link": "tcp", "lanes": 10_000}, "lanes = 10000"),
        ({"port": 5000}, "port = 5000 without TCP"),
        ({"host": "0.0.0.0"}, "without TCP"),
        ({"via": "shared", "overlap": "full"}, "leave overlap out"),
        ({"via": "shared", "piece_bytes": 10}, "leave piece_bytes out"),
    ],
)
def test_invalid_settings_raise_before_launch(settings: dict[str, Any], match: str) -> None:
    with pytest.raises(JobError, match=match):
        Job(workers=2, **settings)


def test_a_non_local_address_raises_before_launch(tmp_path: Path) -> None:
    servers = paceline.servers(placement="spread", hosts=["127.0.0.1", "203.0.113.7"])
    with pytest.raises(AddressError, match=r"203\.0\.113\.7"):
        paceline.launch(trains.fit, workers=2, servers=servers, runs=str(tmp_path), progress=False)
