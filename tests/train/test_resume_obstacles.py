"""A run warns when it saves a checkpoint exactly if it could not resume from that checkpoint."""

import argparse
import functools

import pytest
import torch
from torch.utils.data import DataLoader

import paceline
from paceline.errors import OptimizerError, ResumeError
from paceline.model.optimizers import snapshot
from paceline.model.optimizers.restorability import FreshOptimizer
from paceline.run.launcher.threads import launch_threads
from paceline.utils.log import notice

WARNING = "can be exported, but not resumed"


class Projector:
    def __init__(self):
        self.basis = torch.ones(1)


class Keeping(torch.optim.Optimizer):
    """SGD that calls `build` in its constructor, and `change` in its steps."""

    def __init__(self, parameters, build=lambda *_: None, change=lambda *_: None):
        super().__init__(parameters, {"lr": 0.1})
        self.change = change
        for parameter in self.param_groups[0]["params"]:
            build(self, self.state[parameter])

    @torch.no_grad()
    def step(self, closure=None):
        for parameter in self.param_groups[0]["params"]:
            self.change(self, self.state[parameter])
            if parameter.grad is not None:
                parameter -= 0.1 * parameter.grad


def add_projector(optimizer, state):
    state.setdefault("projector", Projector())


def add_inner_optimizer(optimizer, state):
    optimizer.inner = torch.optim.SGD(optimizer.param_groups[0]["params"])


CHANGES = {
    "a late object": (True, {"change": add_projector}),
    "an early object": (False, {"build": add_projector, "change": add_projector}),
    "an object in a list": (True, {"change": lambda _, state: state.update(all=[1, {"a": Projector()}])}),
    "a foreign object": (True, {"change": lambda _, state: state.update(a=argparse.Namespace())}),
    "a function": (True, {"change": lambda _, state: state.update(a=len)}),
    "a late attribute": (True, {"change": lambda optimizer, _: setattr(optimizer, "a", Projector())}),
    "a function as an attribute": (False, {"change": lambda optimizer, _: setattr(optimizer, "a", len)}),
    "an object in an early one": (
        True,
        {"build": add_projector, "change": lambda _, state: setattr(state["projector"], "inner", Projector())},
    ),
    "an object in a group": (True, {"change": lambda optimizer, _: optimizer.param_groups[0].update(a=Projector())}),
    "an inner optimizer": (True, {"change": add_inner_optimizer}),
    "plain data": (False, {"change": lambda _, state: state.update(a=[torch.ones(2), {1: (2.0, torch.Generator())}])}),
}


@pytest.mark.parametrize(("is_obstacle", "functions"), CHANGES.values(), ids=CHANGES)
def test_the_prediction_agrees_with_a_real_restore(is_obstacle, functions):
    trained, rebuilt = (Keeping([torch.nn.Parameter(torch.ones(2))], **functions) for _ in range(2))
    fresh = FreshOptimizer(trained)
    assert not fresh.find_obstacle()
    trained.step()
    assert bool(fresh.find_obstacle()) == is_obstacle
    if is_obstacle:
        with pytest.raises(OptimizerError):
            snapshot.restore(rebuilt, snapshot.snapshot(trained))
    else:
        snapshot.restore(rebuilt, snapshot.snapshot(trained))


def train_with_projector(worker, is_early=False):
    model = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.Linear(2, 1))
    functions = CHANGES["an early object" if is_early else "a late object"][1]
    model, optimizer = worker.prepare(model, Keeping(model.parameters(), **functions))
    for _ in worker.steps(6):
        model(torch.full((4, 2), 1.0 + worker.rank)).mean().backward()
        optimizer.step()
        optimizer.zero_grad()


@pytest.mark.parametrize("settings", [{"via": "servers"}, {"via": "allreduce"}, {"every": 2}])
@pytest.mark.parametrize("is_early", [False, True])
def test_workers_warn_of_a_late_projector(settings, is_early, tmp_path, capfd):
    notice.cache_clear()
    train = functools.partial(train_with_projector, is_early=is_early)
    launch_threads(train, save_every=2, runs=str(tmp_path), **settings)
    assert capfd.readouterr().err.count(f"{WARNING}: the state of Keeping has gained a Projector") == (not is_early)


@pytest.mark.parametrize("way", [{"pipeline": 2}, {"shares": "1,1"}])
def test_machines_warn_of_a_late_projector(way, tmp_path, capfd):
    paceline.launch(train_with_projector, machines=2, threads=1, save_every=2, runs=str(tmp_path), **way)
    assert capfd.readouterr().err.count(f"{WARNING}: the state of Keeping has gained a Projector") == 1


@pytest.mark.parametrize("kind", ["kept best", "StepLR 0"])
@pytest.mark.parametrize("place", ["in a batch", "between epochs"])
def test_an_object_that_the_loop_creates_is_an_obstacle(kind, place, tmp_path, capfd):
    def train(worker):
        def create():
            if kind == "kept best":
                return worker.keep("best", {"loss": 1.0})
            return torch.optim.lr_scheduler.StepLR(optimizer, 1)

        model, made = torch.nn.Linear(1, 1), []
        model, optimizer, loader = worker.prepare(
            model, torch.optim.SGD(model.parameters(), lr=0.1), DataLoader(torch.ones(2, 1))
        )
        for epoch in range(3):
            if epoch == 1 and place == "between epochs":
                made.append(create())
            for x in loader:
                model(x).sum().backward()
                optimizer.step()
                optimizer.zero_grad()
                if epoch == 0 and place == "in a batch" and not made:
                    made.append(create())

    notice.cache_clear()
    settings = {"workers": 1, "save_every": 5, "runs": str(tmp_path)}
    run = launch_threads(train, **settings)
    is_warned = f"{WARNING}: the loop over the batches has created {kind}" in capfd.readouterr().err
    assert is_warned == (place == "in a batch")
    if is_warned:
        with pytest.raises(ResumeError, match=kind):
            launch_threads(train, resume=run.folder, **settings)
    else:
        launch_threads(train, resume=run.folder, **settings)
