"""Local SGD against reference implementations: outer optimizers, fragments and delayed merges."""

import copy
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from paceline.errors import JobError, OptimizerError
from paceline.run.launcher.threads import launch_threads
from tests.support.models import OPTIMIZERS, difference, mse, regression, small_model, values

BATCH, WORKERS = 4, 2


def train(worker: Any, optimizer: str = "momentum", epochs: int = 2, seen: Any = None) -> None:
    """A plain loop over 96 examples, which clips."""
    model = small_model()
    opt = OPTIMIZERS[optimizer](model.parameters())
    loader: Any = DataLoader(TensorDataset(*regression()), batch_size=BATCH)
    model, opt, loader = worker.prepare(model, opt, loader)
    for _ in worker.epochs(epochs):
        for x, y in loader:
            mse(model, x, y).backward()
            nn.utils.clip_grad_norm_(model.parameters(), 0.5)
            opt.step()
            opt.zero_grad()
            if seen is not None:
                seen(worker, model)


def alone(optimizer: str, every: int, outer: Any, epochs: int = 2, workers: int = WORKERS) -> nn.Module:
    """The same in one process, as it is in the papers: `workers` models step by themselves, then the outer optimizer
    steps by how far they have come on the average; at the end of an epoch too."""
    x, y = regression()
    anchor = small_model()
    models = [copy.deepcopy(anchor) for _ in range(workers)]
    inner = [OPTIMIZERS[optimizer](model.parameters()) for model in models]
    step = outer(anchor.parameters())
    rounds = len(x) // BATCH // workers
    for _ in range(epochs):
        for turn in range(rounds):
            for rank, (model, opt) in enumerate(zip(models, inner, strict=True)):
                start = BATCH * (workers * turn + rank)
                mse(model, x[start : start + BATCH], y[start : start + BATCH]).backward()
                nn.utils.clip_grad_norm_(model.parameters(), 0.5)
                opt.step()
                opt.zero_grad()
            if (turn + 1) % every and turn < rounds - 1:
                continue
            with torch.no_grad():
                for mine, *theirs in zip(anchor.parameters(), *(m.parameters() for m in models), strict=True):
                    mine.grad = mine - sum(theirs) / workers
                step.step()
                for model in models:
                    model.load_state_dict(anchor.state_dict())
    return anchor


OUTERS: dict[str, Any] = {
    "sgd:1.0": lambda p: torch.optim.SGD(p, lr=1.0),
    "nesterov:0.7,0.9": lambda p: torch.optim.SGD(p, lr=0.7, momentum=0.9, nesterov=True),
    "adam:0.01": lambda p: torch.optim.Adam(p, lr=0.01, betas=(0.9, 0.95)),
    "Adagrad:lr=0.02": lambda p: torch.optim.Adagrad(p, lr=0.02),
}


@pytest.mark.parametrize("via", ["servers", "allreduce"])
@pytest.mark.parametrize("outer", OUTERS)
def test_local_steps_are_those_of_the_papers(via: str, outer: str, tmp_path: Path) -> None:
    run = launch_threads(train, workers=WORKERS, every=5, outer=outer, via=via, servers=1, runs=tmp_path)
    assert difference(run.weights(), values(alone("momentum", 5, OUTERS[outer]))) <= 1e-12


def test_the_default_outer_momentum_warms_up(tmp_path: Path) -> None:
    """Without `outer`: the first exchange averages."""
    momenta = iter([0, 1 / 5, 2 / 6, 2 / 6])  # after 8, 12, 20 and 24 steps, as an epoch has 12

    class Growing(torch.optim.SGD):
        def step(self, closure: Any = None) -> None:
            momentum = next(momenta)
            self.param_groups[0].update(lr=1 - momentum / 3, momentum=momentum)
            super().step(closure)

    run = launch_threads(train, workers=WORKERS, every=8, runs=tmp_path)
    expected = alone("momentum", 8, lambda p: Growing(p, lr=1.0, momentum=0.1, nesterov=True))
    assert difference(run.weights(), values(expected)) <= 1e-12
    assert not list(momenta)


@pytest.mark.parametrize("via", ["servers", "allreduce"])
def test_one_step_and_the_average_is_bsp(via: str, tmp_path: Path) -> None:
    """Plain SGD on each worker, then the average: the same as SGD by the average gradient."""

    def steps(worker: Any) -> None:
        model = small_model()
        data = DataLoader(TensorDataset(*regression()), batch_size=3 + 2 * worker.rank)
        model, opt, loader = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1), data)
        for x, y in loader:
            mse(model, x, y).backward()
            opt.step()
            opt.zero_grad()

    runs = [
        launch_threads(steps, workers=2, via=via, runs=tmp_path / str(number), **settings).weights()
        for number, settings in enumerate([{}, {"outer": "sgd:1.0"}])
    ]
    assert difference(*runs) <= 1e-12


@pytest.mark.parametrize("settings", [{"every": 7}, {"every": 6, "parts": 3}, {"every": "1, 4 from 25%, 10 from 75%"}])
def test_one_worker_that_averages_is_the_plain_loop(settings: Any, tmp_path: Path) -> None:
    run = launch_threads(lambda worker: train(worker, "adamw"), workers=1, outer="sgd:1.0", runs=tmp_path, **settings)
    expected = alone("adamw", 1, OUTERS["sgd:1.0"], workers=1)
    assert difference(run.weights(), values(expected)) <= 1e-12


def test_evaluation_uses_global_weights_and_restores_local_ones(tmp_path: Path) -> None:
    seen: list[tuple[Any, Any, Any]] = []

    def look(worker: Any, model: nn.Module) -> None:
        if worker.rank == 0:
            own = values(model)
            with worker.evaluate():
                common = values(model)
            seen.append((own, common, values(model)))

    run = launch_threads(
        lambda worker: train(worker, seen=look), workers=WORKERS, every=4, outer="sgd:1.0", runs=tmp_path
    )
    assert difference(run.weights(), values(alone("momentum", 4, OUTERS["sgd:1.0"]))) <= 1e-12
    for step, (own, common, after) in enumerate(seen):
        assert difference(own, after) == 0
        assert (difference(own, common) == 0) == (step % 4 == 3), step


def test_unsupported_settings_raise(tmp_path: Path) -> None:
    def endless(worker: Any) -> None:
        model = small_model()
        model, opt = worker.prepare(model, OPTIMIZERS["sgd"](model.parameters()))
        mse(model, *regression()).backward()
        opt.step()

    with pytest.raises(JobError, match="needs the total number of steps"):
        launch_threads(endless, workers=1, every="auto", runs=tmp_path / "1")
    with pytest.raises(JobError, match="cannot admit new or restarted workers"):
        launch_threads(endless, via="allreduce", every=8, parts=2, on_failure="restart", runs=tmp_path)
    with pytest.raises(OptimizerError, match="has no Rprob"):
        launch_threads(endless, workers=1, every=2, outer="Rprob:lr=1", runs=tmp_path / "2")


class Streamed:
    """One part of the model in the plain emulation: exchanged at its own steps, taken in later."""

    def __init__(self, names: list[str], place: int) -> None:
        self.names, self.place = names, place
        self.outer: Any = None
        self.until: int | None = None
        self.left: list[dict[str, torch.Tensor]] = []

    def exchange(self, anchor: dict[str, Any], models: list[dict[str, Any]]) -> None:
        if self.outer is None:
            self.outer = torch.optim.SGD([anchor[name] for name in self.names], lr=0.7, momentum=0.9, nesterov=True)
        self.left = [{name: model[name].detach().clone() for name in self.names} for model in models]
        for name in self.names:
            anchor[name].grad = anchor[name].detach() - sum(model[name].detach() for model in models) / len(models)
        self.outer.step()

    def take_in(self, anchor: dict[str, Any], models: list[dict[str, Any]], mix: float) -> None:
        self.until = None
        for name in self.names:
            for model, left in zip(models, self.left, strict=True):  # the steps made since are kept in whole
                model[name].data += mix * (anchor[name].data - left[name])


def test_fragments_are_staggered_and_merged_after_a_delay(tmp_path: Path) -> None:
    """Streaming DiLoCo in one process: two parts, every six steps, taken in two steps after they left."""
    every, delay, mix = 6, 2, 0.5
    x, y = regression()
    anchor = small_model()
    models = [copy.deepcopy(anchor) for _ in range(WORKERS)]
    inner = [OPTIMIZERS["adam"](model.parameters()) for model in models]
    common, each = dict(anchor.named_parameters()), [dict(model.named_parameters()) for model in models]
    parts = [Streamed(["0.weight", "0.bias"], 0), Streamed(["2.weight", "2.bias"], 3)]
    for step in range(1, 13):
        for rank, (model, opt) in enumerate(zip(models, inner, strict=True)):
            start = BATCH * (WORKERS * (step - 1) + rank)
            mse(model, x[start : start + BATCH], y[start : start + BATCH]).backward()
            nn.utils.clip_grad_norm_(model.parameters(), 0.5)
            opt.step()
            opt.zero_grad()
        for part in parts:
            if part.until == step:
                part.take_in(common, each, mix)
            if step % every == part.place:
                part.exchange(common, each)
                part.until = step + delay
    for part in parts:  # the epoch ends
        if part.until is not None:
            part.take_in(common, each, mix)
        if part.place:
            part.exchange(common, each)
    settings = {"every": every, "parts": 2, "delay": delay, "mix": mix, "outer": "nesterov:0.7,0.9"}
    run = launch_threads(
        lambda worker: train(worker, "adam", epochs=1), workers=WORKERS, servers=2, runs=tmp_path, **settings
    )
    assert difference(run.weights(), values(anchor)) <= 1e-12


def test_several_optimizers_step_alone_too(tmp_path: Path) -> None:
    """Each has exchanges of its own; with one worker that averages they are the plain loop."""

    def play(worker: Any) -> list[nn.Module]:
        a, b = small_model(seed=1), small_model(seed=2)
        first, second = OPTIMIZERS["adam"](a.parameters()), OPTIMIZERS["momentum"](b.parameters())
        data: Any = DataLoader(TensorDataset(*regression()), batch_size=BATCH)
        if worker is not None:
            a, b, first, second, data = worker.prepare(a, b, first, second, data)
        for turn, (x, y) in enumerate(data):
            (mse(a, x, y) + mse(b, x, a(x).detach())).backward()
            first.step()
            if turn % 2:
                second.step()
                second.zero_grad()
            first.zero_grad()
        return [a, b]

    run = launch_threads(play, workers=1, every=5, outer="sgd:1.0", runs=tmp_path)
    expected = nn.ModuleList(play(None))
    assert difference(run.weights(), values(expected)) <= 1e-12


def test_all_exchange_the_same_parts_though_some_make_more_steps(tmp_path: Path) -> None:
    """One of two workers has a batch more in each epoch, and the interval grows in the middle of the third."""

    def steps(worker: Any) -> None:
        model = small_model()
        data: Any = DataLoader(TensorDataset(*regression(99)), batch_size=BATCH)
        model, opt, data = worker.prepare(model, OPTIMIZERS["sgd"](model.parameters()), data)
        for _ in range(3):
            for x, y in data:
                mse(model, x, y).backward()
                opt.step()
                opt.zero_grad()

    run = launch_threads(steps, workers=2, via="allreduce", every="2, 6 from 31", parts=2, runs=tmp_path)
    assert sum(worker["steps"] for worker in run.metrics["workers"]) == 75


def test_the_interval_counts_accumulated_steps(tmp_path: Path) -> None:
    def accumulate(worker: Any) -> None:
        model = small_model()
        opt = OPTIMIZERS["sgd"](model.parameters())
        loader: Any = DataLoader(TensorDataset(*regression()), batch_size=BATCH)
        model, opt, loader = worker.prepare(model, opt, loader)
        for x, y in loader:
            with worker.accumulate():
                mse(model, x, y).backward()
                opt.step()
                opt.zero_grad()

    run = launch_threads(accumulate, workers=WORKERS, accumulate=2, every=4, runs=tmp_path)
    assert (run.metrics["workers"][0]["steps"], run.metrics["updates"]) == (6, 2)  # after 4, and at the end
