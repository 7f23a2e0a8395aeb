"""A step's weight counts the batches behind its gradients, for any form of loop."""

import dataclasses
import types
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

from paceline.errors import DataError
from paceline.model.trees import count_examples
from paceline.train.data.gradient_tracker import GradientTracker
from paceline.train.data.in_flight_batches import InFlightBatches
from paceline.utils.log import notice


class Loop:
    """A plain loop over a model, whose steps are weighed."""

    def __init__(self, is_sparse: bool = False) -> None:
        self.model = nn.Linear(1, 1)
        self.drawn = InFlightBatches()
        self.tables = types.SimpleNamespace(arrivals=0, has_gradients=False)
        self.is_sparse = is_sparse
        self.drawn.watch([GradientTracker([] if is_sparse else self.model.parameters(), self.tables)])
        self.grants = 0

    def draw(self, size: int) -> None:
        self.drawn.add(size, self.grants)
        self.grants += 1

    def backward(self) -> None:
        if self.is_sparse:
            self.tables.arrivals += 1
            self.tables.has_gradients = True
        else:
            self.model(torch.ones(1, 1)).sum().backward()

    def zero_grad(self) -> None:
        self.model.zero_grad()
        if self.is_sparse:
            self.tables.has_gradients = False
            self.drawn.history.forget_gradients()

    def step(self) -> tuple[float, list[int], list[int]]:
        """The step's weight, its grants, and those of the batches that it left out."""
        weight, grants = self.drawn.take_weight(), self.drawn.grants.used
        self.drawn.grants.clear_used()
        self.tables.has_gradients = False
        return weight, grants, list(self.drawn.grants.pop_skipped())


STEPS: dict[str, tuple[str, list[tuple[float, list[int], list[int]]]]] = {
    "plain": ("3 b s z 4 b s z", [(3, [0], []), (4, [1], [])]),
    "zeroed first": ("3 z b s 4 z b s", [(3, [0], []), (4, [1], [])]),
    "never zeroed": ("3 b s 4 b s", [(3, [0], []), (4, [1], [])]),
    "a bad batch left out": ("5 3 b s z 5 5 4 b s", [(3, [1], [0]), (4, [4], [2, 3])]),
    "the last one left out": ("3 b s z 5", [(3, [0], [])]),
    "left out after its backward pass": ("5 b z 3 b s", [(3, [1], [0])]),
    "left out, and zeroed at the next": ("5 b 3 z b s", [(3, [1], [0])]),
    "accumulated by hand": ("3 b 4 b s z 5 b s", [(7, [0, 1], []), (5, [2], [])]),
    "one of them left out": ("3 b 9 4 b s", [(7, [0, 2], [1])]),
    "drawn first": ("3 4 5 b b b s z 2 1 b b s", [(12, [0, 1, 2], []), (3, [3, 4], [])]),
    "drawn first, by tokens": ("3 4 w30 b w5 b s", [(35, [0, 1], [])]),
    "drawn first, two passes each": ("3 4 b b b b s", [(7, [0, 1], [])]),
    "drawn first, after a bad batch": ("9 3 4 b b s", [(7, [1, 2], [0])]),
    "two passes each, and a bad batch": ("3 b b s z 9 4 b b s", [(3, [0], []), (4, [2], [1])]),
    "two backward passes on one": ("3 b b s", [(3, [0], [])]),
    "several steps on one": ("3 b s z b s z b s 4 b s", [(3, [0], []), (3, [], []), (3, [], []), (4, [1], [])]),
    "the next one drawn before the step": ("3 b 4 s z b s", [(3, [0], []), (4, [1], [])]),
    "a step without gradients": ("3 s 4 b s", [(0, [], []), (4, [1], [0])]),
    "by tokens": ("3 w30 b s z 4 w10 w10 b s", [(30, [0], []), (20, [1], [])]),
    "tokens of a bad batch": ("3 w30 4 w40 b s", [(40, [1], [0])]),
    "tokens of all, said at the step": ("3 b 4 b w50 s", [(50, [0, 1], [])]),
}


@pytest.mark.parametrize("is_sparse", [False, True])
@pytest.mark.parametrize(("script", "steps"), STEPS.values(), ids=STEPS)
def test_step_weight_is_the_size_of_its_batches(
    script: str, steps: list[tuple[float, list[int], list[int]]], is_sparse: bool
) -> None:
    """Scripts: a number draws a batch of that size, then `b`ackward, `s`tep, `z`ero_grad, `w`eight."""
    loop = Loop(is_sparse)
    made = []
    for word in script.split():
        if word == "s":
            made.append(loop.step())
        elif word.isdigit():
            loop.draw(int(word))
        elif word[0] == "w":
            loop.drawn.weigher.add_weight(float(word[1:]))
        else:
            {"b": loop.backward, "z": loop.zero_grad}[word]()
    assert made == steps


def test_merged_batches_warn(monkeypatch: pytest.MonkeyPatch) -> None:
    warnings: list[str] = []
    monkeypatch.setattr("paceline.train.data.batch_weigher.notice", warnings.append)
    Turns().play("3 3 w6 bg sg zg " * 3)
    Turns().play("3 bg sg zg 9 3 bg sg zg " * 9)
    assert not warnings
    Turns().play("3 3 bg sg zg " * 3)
    assert "worker.weight" in warnings[0]


class Turns:
    """Two models whose optimizers take turns."""

    def __init__(self) -> None:
        self.models = {"g": nn.Linear(1, 1), "d": nn.Linear(1, 1)}
        self.drawn = InFlightBatches()
        none = types.SimpleNamespace(arrivals=0, has_gradients=False)
        self.drawn.watch([GradientTracker(model.parameters(), none) for model in self.models.values()])

    def play(self, script: str) -> list[tuple[str, float, list[int], list[int]]]:
        """Each step: whose, its weight, its grants, and those passed over. Words: a number draws a batch of that size;
        then `b` and `s` with the letters of those whom a backward pass reaches, or who step; `z`: set to None, `Z`: by
        the optimizer; `w`eight."""
        made, grants = [], 0
        for word in script.split():
            if word.isdigit():
                self.drawn.add(int(word), grants)
                grants += 1
            elif word[0] == "w":
                self.drawn.weigher.add_weight(float(word[1:]))
            elif word[0] == "b":
                sum(self.models[name](torch.ones(1, 1)).sum() for name in word[1:]).backward()
            for name in word[1:] if word[0] in "szZ" else "":
                optimizer_index = list(self.models).index(name)
                if word[0] == "s":
                    weight = self.drawn.take_weight(optimizer_index)
                    made.append((name, weight, self.drawn.grants.used, list(self.drawn.grants.pop_skipped())))
                    self.drawn.grants.clear_used()
                else:
                    self.models[name].zero_grad()
                if word[0] == "Z":
                    self.drawn.history.forget_gradients(optimizer_index)
        return made


@pytest.mark.parametrize(
    ("script", "steps"),
    [
        (
            "3 zd bd sd zg bgd sg 4 zd bd sd zg bgd sg",
            [("d", 3, [0], []), ("g", 3, [], []), ("d", 4, [1], []), ("g", 4, [], [])],
        ),
        ("3 bgd sg sd zg zd 4 bgd sg sd", [("g", 3, [0], []), ("d", 3, [], []), ("g", 4, [1], []), ("d", 4, [], [])]),
        ("3 bd Zg sd bgd sg", [("d", 3, [0], []), ("g", 3, [], [])]),
        ("3 bgd 4 bgd sgd", [("g", 7, [0, 1], []), ("d", 7, [], [])]),
        (
            "3 bd sd zd 4 bd sd zd 5 bd sd zd bg sg",
            [("d", 3, [0], []), ("d", 4, [1], []), ("d", 5, [2], []), ("g", 5, [], [])],
        ),
        ("3 w30 bgd sgd", [("g", 30, [0], []), ("d", 30, [], [])]),
        ("3 bd 4 bg sg 5 bd sd", [("g", 4, [1], []), ("d", 8, [0, 2], [])]),
        ("3 5 bg sg bd sd", [("g", 5, [1], [0]), ("d", 5, [], [])]),
    ],
    ids=["in turn", "one loss", "the other zeroed", "accumulated", "often", "by tokens", "apart", "one left out"],
)
def test_of_several_optimizers_each_weighs_its_own(script: str, steps: list[Any]) -> None:
    assert Turns().play(script) == steps


def test_an_optimizer_that_never_steps_costs_nothing() -> None:
    turns = Turns()
    turns.play("3 bgd sd " * 1000)
    assert len(turns.drawn.history.batches) < 5


def by_hand(loop: Loop) -> None:
    for parameter in loop.model.parameters():
        parameter.grad = torch.ones_like(parameter)


def to_a_table(loop: Loop) -> None:
    loop.tables.has_gradients = True


def by_function(loop: Loop) -> None:
    parameters = list(loop.model.parameters())
    gradients = torch.autograd.grad(loop.model(torch.ones(1, 1)).sum(), parameters)
    for parameter, gradient in zip(parameters, gradients, strict=True):
        parameter.grad = gradient


@pytest.mark.parametrize("give", [by_hand, by_function, to_a_table])
def test_gradients_without_a_backward_pass_are_of_all_since_the_last_step(give: Callable[[Loop], None]) -> None:
    loop = Loop()
    loop.draw(3)
    loop.draw(4)
    give(loop)
    assert loop.step() == (7, [0, 1], [])
    loop.draw(2)
    give(loop)
    assert loop.step() == (2, [2], [])


def test_without_a_loader_each_step_weighs_one_and_after_it_a_usual_batch() -> None:
    loop = Loop()
    for _ in range(2):
        loop.backward()
        assert loop.step() == (1, [], [])
        loop.zero_grad()
    assert not loop.drawn.has_pending_work
    loop.draw(8)
    loop.backward()
    assert loop.drawn.has_pending_work
    loop.step()
    loop.draw(5)
    loop.backward()
    loop.drawn.finish_pass()
    assert loop.drawn.has_pending_work, "what was left over may still be stepped on"
    assert loop.step() == (5, [1], [])
    assert not loop.drawn.has_pending_work
    loop.backward()
    assert loop.step() == (8, [], []), "batches that the script has kept"


def test_gradients_left_over_count_in_the_next_epoch() -> None:
    loop = Loop()
    loop.draw(3)
    loop.backward()
    assert loop.drawn.grants.release() == (0,)
    loop.drawn.finish_pass()
    loop.drawn.begin_pass()
    loop.draw(4)
    assert not loop.drawn.is_training_pass, "it was of the pass before"
    loop.backward()
    assert loop.step() == (7, [1], [])


def test_a_pass_is_used_once_something_of_it_was_trained_on() -> None:
    loop = Loop()
    loop.drawn.begin_pass()
    loop.draw(3)
    assert not loop.drawn.is_training_pass
    loop.backward()
    assert loop.drawn.is_training_pass
    loop.zero_grad()
    assert not loop.drawn.is_training_pass
    loop.backward()
    loop.step()
    loop.zero_grad()
    assert loop.drawn.is_training_pass
    loop.drawn.begin_pass()
    assert not loop.drawn.is_training_pass


def test_a_step_on_an_unsharded_batch_raises() -> None:
    loop = Loop()
    loop.drawn.is_evaluating = True
    loop.backward()
    with pytest.raises(DataError, match="gradients disabled"):
        loop.step()


@pytest.mark.parametrize(
    ("batch", "examples", "size"),
    [
        (torch.zeros(5, 3), None, 5),
        ([{"n": 3, "x": torch.zeros(5, 3)}, 7], None, 5),
        (np.zeros((4, 2)), None, 4),
        (["a", "b"], None, 1),
        (["a", "b"], 2, 2),
        (torch.zeros(9, 4), 4, 4),  # time first
        (torch.zeros(3, 8, 8), 4, 3),  # one was left out
        (torch.zeros(90, 8), 4, 4),  # the nodes of four graphs
    ],
)
def test_the_size_of_a_batch(batch: Any, examples: int | None, size: int) -> None:
    assert count_examples(batch, examples) == size


@dataclasses.dataclass(slots=True)
class Record:
    name: str
    x: Any


@pytest.mark.parametrize(
    "hold",
    [
        lambda x: Record("a", x),
        lambda x: types.SimpleNamespace(name="a", x=x.numpy()),
        lambda x: types.MappingProxyType({"inner": [Record("a", {"x": x})]}),
    ],
)
def test_any_container_counts_its_rows(hold: Any) -> None:
    assert count_examples(hold(torch.zeros(6, 2))) == 6


def test_a_batch_of_unknown_size_warns(capsys: Any) -> None:
    notice.cache_clear()
    parameter, in_flight = torch.nn.Parameter(torch.zeros(())), InFlightBatches()
    in_flight.watch([GradientTracker([parameter], types.SimpleNamespace(arrivals=0, has_gradients=False))])
    in_flight.receive(["one text", "another"], None, None, "")
    parameter.backward()
    assert in_flight.take_weight() == 1
    assert "counts as one example" in capsys.readouterr().err
