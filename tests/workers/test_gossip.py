"""Gossip converges to the right average, and survives idle, failed and restarted workers."""

import functools
from collections import Counter
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import paceline
from paceline.errors import OptimizerError, WorkerLost
from paceline.links.collectives import gossip_graphs
from paceline.run.launcher.threads import launch_threads
from tests.run.test_faults import settings, used_positions
from tests.scripts import trains
from tests.support.models import OPTIMIZERS, difference, mse, regression, small_model, values

launch = functools.partial(launch_threads, lease_s=1000.0)
"""Nobody is lost because the machine is slow."""

ROUNDS = 5


def apart(worker: Any, *, seen: dict[int, list[float]]) -> None:
    """A model of one number, which is the worker's rank at first; steps change nothing."""
    model = nn.Linear(1, 1, bias=False, dtype=torch.float64)
    model, opt, steps = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.0), range(ROUNDS), shard=False)
    with torch.no_grad():
        model.weight.fill_(worker.rank)
    seen[worker.rank] = []
    for _ in steps:
        model(torch.ones(1, 1, dtype=torch.float64)).sum().backward()
        opt.step()
        seen[worker.rank].append(model.weight.item())


@pytest.mark.parametrize("graph", ["ring", "exponential", "random", "0-1,1-2,2-3"])
def test_each_round_applies_the_mixing_matrix(tmp_path: Path, graph: str) -> None:
    seen: dict[int, list[float]] = {}
    run = launch(functools.partial(apart, seen=seen), workers=4, via=f"gossip:{graph}", runs=str(tmp_path))
    expected = np.arange(4.0)
    for step in range(ROUNDS):
        rows = gossip_graphs.parse(graph).mixing(step, range(4))
        expected = np.array([sum(weight * expected[j] for j, weight in row.items()) for row in rows])
        assert [seen[rank][step] for rank in range(4)] == pytest.approx(expected, abs=1e-14)
    assert run.weights()["weight"].item() == pytest.approx(1.5, abs=1e-14)


def test_push_sum_converges_to_the_true_average(tmp_path: Path) -> None:
    """By push-sum, though worker 2 gives to two others: what each holds is a sum of values over one of weights."""
    seen: dict[int, list[float]] = {}
    graph = "0>1,1>2,2>0,2>1"
    run = launch(functools.partial(apart, seen=seen), workers=3, via=f"gossip:{graph}", runs=str(tmp_path))
    rows = gossip_graphs.parse(graph).mixing(0, range(3))
    matrix = np.array([[row.get(j, 0.0) for j in range(3)] for row in rows])
    for step in range(ROUNDS):
        total = np.linalg.matrix_power(matrix, step + 1)
        expected = total @ np.arange(3.0) / total.sum(axis=1)
        assert [seen[rank][step] for rank in range(3)] == pytest.approx(expected, abs=1e-14)
    assert run.weights()["weight"].item() == pytest.approx(1.0, abs=1e-14)


def test_asynchronous_gossip_preserves_the_mean(tmp_path: Path) -> None:
    seen: dict[int, list[float]] = {}
    train = functools.partial(apart, seen=seen)
    run = launch(train, workers=3, via="gossip:complete", when="asp", runs=str(tmp_path))
    assert run.weights()["weight"].item() == pytest.approx(1.0, abs=1e-14)


@pytest.mark.parametrize("codec", ["half", "int8", "int4"])
@pytest.mark.parametrize(("graph", "when"), [("ring", "bsp"), ("random", "bsp"), ("complete", "asp")])
def test_compressed_gossip_converges_to_the_same_mean(tmp_path: Path, codec: str, graph: str, when: str) -> None:
    """Each worker begins with other random numbers; what coding leaves out of a change is in the next one."""
    first: dict[int, torch.Tensor] = {}
    last: dict[int, torch.Tensor] = {}

    def train(worker: Any) -> None:
        model = nn.Linear(40, 30, bias=False, dtype=torch.float64)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
        model, opt, steps = worker.prepare(model, optimizer, range(40), shard=False)
        with torch.no_grad():
            model.weight.copy_(torch.randn(30, 40, generator=torch.Generator().manual_seed(worker.rank)))
        first[worker.rank] = model.weight.detach().clone()
        for _ in steps:
            model(torch.ones(1, 40, dtype=torch.float64)).sum().backward()
            opt.step()
        last[worker.rank] = model.weight.detach().clone()

    run = launch(train, workers=4, via=f"gossip:{graph}", when=when, codec=codec, runs=str(tmp_path))
    mean = torch.stack(list(first.values())).mean(0)
    assert (run.weights()["weight"] - mean).abs().max() <= 1e-12
    apart = max((each - mean).abs().max() for each in last.values())
    assert when == "asp" or apart <= 1e-3 * max((each - mean).abs().max() for each in first.values())


@pytest.mark.parametrize("optimizer", ["sgd", "momentum"])
def test_gossip_with_all_others_is_one_process(tmp_path: Path, optimizer: str) -> None:
    """Where steps are linear in the gradient, the average of the models is that of one step on all data."""

    def train(worker: Any, batch: int = 8) -> dict[str, torch.Tensor]:
        model: Any = small_model()
        opt = OPTIMIZERS[optimizer](model.parameters())
        loader: Any = DataLoader(TensorDataset(*regression()), batch_size=batch)
        if worker is not None:
            model, opt, loader = worker.prepare(model, opt, loader)
        for _ in range(2):
            for x, y in loader:
                mse(model, x, y).backward()
                opt.step()
                opt.zero_grad()
        return values(model)

    run = launch(train, workers=3, via="gossip:complete", runs=str(tmp_path))
    assert difference(run.weights(), train(None, batch=24)) <= 1e-12


def test_local_steps_over_gossip_with_all_others_are_those_over_an_all_reduce(tmp_path: Path) -> None:
    """Eleven steps, of which each third is exchanged, and the last."""

    def train(worker: Any) -> None:
        model, (x, y) = small_model(), regression(4)
        model, opt, steps = worker.prepare(model, OPTIMIZERS["adam"](model.parameters()), range(11), shard=False)
        for _ in steps:
            mse(model, x * (1 + worker.rank), y).backward()
            opt.step()
            opt.zero_grad()

    more = {"every": 3, "outer": "sgd:1.0", "workers": 3}
    ours, theirs = (
        launch(train, via=via, runs=str(tmp_path / via[:6]), **more).weights()
        for via in ("gossip:complete", "allreduce")
    )
    assert difference(ours, theirs) <= 1e-12


@pytest.mark.parametrize("when", ["bsp", "asp"])
def test_a_worker_without_data_causes_no_deadlock(tmp_path: Path, when: str) -> None:
    """Also where one leaves its epoch, looks at its model, stops the run."""

    def train(worker: Any) -> None:
        model = nn.Sequential(small_model(), nn.BatchNorm1d(2, dtype=torch.float64))
        batch = (3, 5, 7, 30)[worker.rank]
        loader: Any = DataLoader(TensorDataset(*regression()), batch_size=batch, drop_last=True)
        model, opt, loader = worker.prepare(model, OPTIMIZERS["adam"](model.parameters()), loader)
        for epoch in range(50):
            for step, (x, y) in enumerate(loader):
                mse(model, x, y).backward()
                torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
                opt.step()
                opt.zero_grad()
                if worker.rank == 1 and step == 2:
                    break
            with worker.evaluate():
                mse(model, *regression())
            if epoch == 2 and worker.rank == 0:
                worker.stop()
            if worker.stopped:
                break
        assert epoch < 10

    weights = launch(train, workers=4, via="gossip:ring", when=when, runs=str(tmp_path)).weights()
    assert all(value.isfinite().all() for value in weights.values())


def test_runs_are_bitwise_reproducible(tmp_path: Path) -> None:
    """Though the workers' shares are uneven, and some have no data where others go on."""

    def train(worker: Any) -> None:
        model = small_model()
        loader = DataLoader(TensorDataset(*regression()), batch_size=5 + 2 * worker.rank, shuffle=True)
        model, opt, loader = worker.prepare(model, OPTIMIZERS["adam"](model.parameters()), loader)
        for _ in range(3):
            for x, y in loader:
                mse(model, x, y).backward()
                opt.step()
                opt.zero_grad()

    one, *others = (launch(train, workers=4, via="gossip:ring", runs=str(tmp_path)).weights() for _ in range(4))
    assert all(torch.equal(value, other[name]) for other in others for name, value in one.items())


def test_optimizers_that_take_turns_are_refused(tmp_path: Path) -> None:
    def train(worker: Any) -> None:
        one, other = small_model(), small_model()
        worker.prepare(one, other, *(OPTIMIZERS["sgd"](model.parameters()) for model in (one, other)))

    with pytest.raises(OptimizerError, match="2 optimizers with"):
        launch(train, workers=2, via="gossip", runs=str(tmp_path))


@pytest.mark.parametrize("when", ["bsp", "asp"])
def test_a_killed_worker(tmp_path: Path, when: str) -> None:
    """The others average among themselves; or the run ends by name."""
    more = settings(tmp_path, via="gossip:0-1,1-2", when=when, args={"marker": str(tmp_path / "died")})
    if when == "bsp":
        with pytest.raises(WorkerLost, match=r"worker 1.*SIGKILL"):
            paceline.launch(trains.die, **more)
        (tmp_path / "died").unlink()
    run = paceline.launch(trains.die, **more | {"on_failure": "continue", "name": "continued"})
    assert used_positions(run.folder) == Counter(range(96))


def test_a_restarted_worker_receives_a_peers_state(tmp_path: Path) -> None:
    args = {"folder": str(tmp_path)}
    paceline.launch(trains.rejoin, **settings(tmp_path, via="gossip:complete", on_failure="restart", args=args))
    first, second, third = (torch.load(path) for path in sorted(tmp_path.glob("*.pt")))
    assert second.pop("steps") < min(first.pop("steps"), third.pop("steps"))
    few_steps = 0.05  # what its script has loaded is farther away from what they have learnt
    assert max(difference(first, second), difference(first, third)) < few_steps
