"""A script's counters, best scores and generators are restored on resume without explicit calls."""

import copy
import dataclasses
import importlib
import itertools
import shutil
import sys
from collections import deque
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from paceline.errors import ResumeError
from paceline.model.serialization import state_dicts
from paceline.run.launcher.threads import launch_threads
from paceline.store.checkpoints import checkpoint_folder
from paceline.train.resume import variable_capture, variable_values
from tests.train.test_resume import numbers

EPOCHS = 4

best_of_all = 0.0

seen: list[dict[str, Any]] = []
"""What each run had in the end."""


class Average:
    """A slow copy of a model."""

    def __init__(self, model: nn.Module) -> None:
        self.model, self.updates = copy.deepcopy(model), 0

    def update(self, model: nn.Module) -> None:
        self.updates += 1
        for slow, parameter in zip(self.model.parameters(), model.parameters(), strict=True):
            slow.data.lerp_(parameter.data, 1 / (1 + self.updates))


class Patience:
    def __init__(self) -> None:
        self.best, self.counter = float("inf"), 0

    def __call__(self, loss: float) -> None:
        self.counter = 0 if loss < self.best else self.counter + 1
        self.best = min(loss, self.best)


def fit(worker: Any) -> None:
    global best_of_all
    model: Any = nn.Sequential(nn.Linear(4, 3), nn.Tanh(), nn.Linear(3, 1))
    optimizer: Any = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    order = torch.Generator().manual_seed(2)
    data = TensorDataset(torch.randn(40, 4, generator=order), torch.randn(40, 1, generator=order))
    loader: Any = DataLoader(data, batch_size=5, shuffle=True, generator=order)
    model, optimizer, loader = worker.prepare(model, optimizer, loader)
    average, patience, noise = Average(model), Patience(), np.random.default_rng(1)
    step, losses, best_weights, ahead = 0, [], None, torch.randn(1)

    def count() -> None:
        nonlocal step
        step += 1

    for epoch in worker.epochs(EPOCHS):
        total = 0.0
        for x, y in loader:
            for group in optimizer.param_groups:
                group["lr"] = 0.1 / (1 + step)
            loss = ((model(x + float(noise.normal()) + ahead) - y) ** 2).mean()
            ahead = torch.randn(1)
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            average.update(model)
            count()
            total += loss.item()
            losses.append((epoch, total))
        patience(total)
        if patience.counter == 0:
            best_weights = {name: value.clone() for name, value in model.state_dict().items()}
        best_of_all = max(best_of_all, total)
    assert best_weights is not None
    state = {f"average {name}": value for name, value in average.model.state_dict().items()}
    found = {"step": step, "losses": losses, "updates": average.updates, "best": best_of_all, **vars(patience)}
    seen.append({**found, **{name: value.tolist() for name, value in (state | best_weights).items()}})


def test_large_variables_are_not_traversed() -> None:
    """Documents as lists of numbers, say: to look at each would take for ever."""
    documents = [[0] * 90_000] * 90_000
    assert variable_values.MAX_ELEMENTS < variable_values.size_of(documents) < variable_values.INFINITE


def test_variables_are_restored(tmp_path: Path) -> None:
    global best_of_all
    seen.clear()
    run = launch_threads(fit, workers=1, save_every=1, keep=100, runs=str(tmp_path), name="run")
    there = numbers(run.folder)
    for number in (there[-1], there[len(there) // 2], there[0]):
        folder = tmp_path / str(number)
        shutil.copytree(run.folder, folder)
        for later in there:
            if later > number:
                checkpoint_folder.remove(folder, later)
        best_of_all = 0.0
        launch_threads(fit, run.job, resume=folder)
        assert seen[-1] == seen[0], f"after checkpoint {number}"


PROJECT = """
import types
from torch import nn
from paceline.train.resume.variable_capture import ScriptVariables

class Counter(nn.Module):
    def __init__(self, limit, owner=None):
        super().__init__()
        self.count, self.limit, self.owner = 0, limit, owner

class Trainer:
    def __init__(self, limit):
        self.inner = types.SimpleNamespace(counter=Counter(limit, self))
        self.hooks = [Counter(limit), {"first": Counter(limit), "calls": 0}]
        self.model = nn.Sequential(nn.Linear(1, 1), Counter(limit))

    def counters(self):
        return [self.inner.counter, self.hooks[0], self.hooks[1]["first"], self.model[1]]

def train(limit, saved=None):
    trainer, step = Trainer(limit), 0
    variables = ScriptVariables(trainer.model, None)
    variables.begin_pass()
    if saved is None:
        for step, alias in enumerate(trainer.counters(), 1):
            alias.count += step
            trainer.hooks[1]["calls"] += 1
        return variables.state_dict()
    variables.load_state_dict(saved)
    return step, trainer.hooks[1]["calls"], [(each.count, each.limit) for each in trainer.counters()]
"""


@pytest.mark.parametrize("folder", ["source", "site-packages"])
def test_nested_objects_wherever_the_script_is_installed(
    folder: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / folder).mkdir()
    (tmp_path / folder / "nested_project.py").write_text(PROJECT)
    monkeypatch.syspath_prepend(tmp_path / folder)
    monkeypatch.delitem(sys.modules, "nested_project", raising=False)
    project = importlib.import_module("nested_project")
    assert project.train(9, project.train(5)) == (4, 4, [(1, 9), (2, 9), (3, 9), (4, 9)])


@dataclasses.dataclass(slots=True)
class Slotted:
    count: int = 0


class Result(NamedTuple):
    epoch: int
    loss: torch.Tensor


HELPERS = """
calls = 0

def call():
    global calls
    calls += 1

class Schedule:
    position = 0

def make_counter():
    count = 0
    def counter():
        nonlocal count
        count += 1
        return count
    return counter

def remember(value, seen=[]):
    seen.append(value)
    return len(seen)

def annealed():
    for step in range(100):
        yield 1 / (1 + step)
"""

METER = "class Meter:\n    def __init__(self, handle):\n        self.total, self.handle = 0.0, handle\n"


def stored(state: Any) -> Any:
    return state_dicts.from_bytes(state_dicts.EncodedState(state, "variables").to_bytes())


@pytest.fixture
def fresh_module(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    """Return a function that imports a module as a new process would."""
    (tmp_path / "site-packages").mkdir()
    (tmp_path / "own_helpers.py").write_text(HELPERS)
    (tmp_path / "site-packages/library_meters.py").write_text(METER)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.syspath_prepend(tmp_path / "site-packages")

    def load(name: str) -> Any:
        monkeypatch.delitem(sys.modules, name, raising=False)
        return importlib.import_module(name)

    return load


def test_state_outside_plain_variables_is_restored(fresh_module: Any) -> None:
    def train(handle: int, saved: Any = None) -> Any:
        helpers = fresh_module("own_helpers")
        meter = fresh_module("library_meters").Meter(handle)
        counter, slotted, steps, rates = helpers.make_counter(), Slotted(), itertools.count(), iter([0.3, 0.2, 0.1])
        losses: list[float] = []
        results: list[Result] = []
        late: Any = None
        variables = variable_capture.ScriptVariables(nn.Linear(1, 1), None)
        variables.begin_pass()
        if saved is None:
            helpers.call()
            helpers.remember(counter())
            helpers.Schedule.position = slotted.count = next(steps) + 7
            meter.total += next(rates)
            losses += [0.5] * (variable_values.MAX_ELEMENTS + 1)
            results.append(Result(3, torch.tensor(0.25)))
            late = Patience()
            late(2.0)
            late.owner = slotted
            return stored(variables.state_dict())
        variables.load_state_dict(saved)
        assert (helpers.calls, helpers.remember(0), counter(), helpers.Schedule.position) == (1, 2, 2, 7)
        assert (slotted.count, next(steps), next(rates), meter.total, meter.handle) == (7, 1, 0.2, 0.3, handle)
        assert len(losses) == variable_values.MAX_ELEMENTS + 1
        assert [(each.epoch, each.loss.item()) for each in results] == [(3, 0.25)]
        assert (type(late), late.best, late.owner is slotted) == (Patience, 2.0, True)
        return None

    train(4, train(3))


def test_state_that_cannot_be_saved_stops_only_a_script_that_uses_it(fresh_module: Any) -> None:
    def train(saved: Any = None) -> Any:
        rates = fresh_module("own_helpers").annealed()
        others = iter(DataLoader(TensorDataset(torch.ones(4))))
        cycled = itertools.cycle([1, 2, 3])
        unused = iter(DataLoader(TensorDataset(torch.ones(4))))
        variables = variable_capture.ScriptVariables(nn.Linear(1, 1), None)
        variables.begin_pass()
        if saved is None:
            next(rates), next(others), next(cycled)
            return stored(variables.state_dict())
        variables.load_state_dict(saved)
        assert next(unused)
        for name, iterator in {"rates": rates, "others": others, "cycled": cycled}.items():
            with pytest.raises(ResumeError, match=f"the script uses `{name}`"):
                next(iterator)
        return None

    train(train())


def test_containers_that_another_thread_changes_can_be_saved(monkeypatch: pytest.MonkeyPatch) -> None:
    """Python may switch threads at any call, so each call that looks at an element here adds to the containers."""
    shared: dict[str, Any] = {"dict": {"first": np.zeros(1), "second": np.zeros(1)}, "set": {(0,), (1,)}}
    shared["deque"] = deque([[0], [1]])
    added = itertools.count(2)

    def growing(function: Any) -> Any:
        def call(*args: Any) -> Any:
            number = next(added)
            shared["dict"][str(number)] = number
            shared["set"].add(number)
            shared["deque"].append(number)
            return function(*args)

        return call

    for name in ("_is_buffer", "fingerprint"):
        monkeypatch.setattr(variable_values, name, growing(getattr(variable_values, name)))
    monkeypatch.setattr(state_dicts, "is_storable", growing(state_dicts.is_storable))

    for container in shared.values():
        length = len(container)
        assert variable_values.summary(container)[1] == length
        assert variable_values.fingerprint(container)[0] is type(container)
    keys = list(shared["dict"])
    assert list(state_dicts.EncodedState(shared["dict"], "shared").tree) == keys
