"""Aggregation, validation, deadlines, membership, sampling and evaluation, with scripted updates."""

import itertools
import tracemalloc
from math import inf, nan

import numpy as np
import pytest
import torch
from torch import tensor

from paceline.federated.messages import Evaluate, Evaluation, Failure, Finish, Initial, Update
from paceline.federated.server import Server
from paceline.federated.settings import Settings
from tests.federated.server.driver import Driver


@pytest.mark.parametrize(
    ("settings", "weights", "expected", "status"),
    [
        ({}, (1, 3), [2.5, 3.5], "applied"),
        ({}, (0, 0), None, "empty"),
        ({"weighting": "uniform"}, (1, 3), [2, 3], "applied"),
        ({"weighting": "uniform"}, (0, 3), [3, 4], "applied"),
        ({"min_clients": 2}, (0, 3), None, "too_few"),
        ({"algorithm": "fedavg:1e39"}, (1, 1), None, "overflow"),
    ],
)
def test_weighted_mean(settings, weights, expected, status):
    run = Driver(w=(0.0, 0.0), **settings)
    run.update("a", 1.0, 2.0, weight=weights[0])
    run.update("b", 3.0, 4.0, weight=weights[1])
    assert run.events("round", "status") == [status]
    assert run.w == expected if status == "applied" else run.server.is_paused
    assert run.tasks["b"].accepted == (status == "applied")


@pytest.mark.parametrize(("large", "expected"), [(1e8, 1 / 3), (1e30, 0.0)])
def test_every_order_of_arrival_gives_the_same_bits(large, expected):
    for order in itertools.permutations({"a": large, "b": 1.0, "c": -large}.items()):
        run = Driver("abc")
        for name, value in order:
            run.update(name, value)
        assert run.w == tensor([expected]).tolist()


@pytest.mark.parametrize(
    ("aggregator", "values", "expected"),
    [
        ("median", [1, 2, 9, 1e30, -5], 2),
        ("median", [1, 2, 9, 1e30], 5.5),
        ("trimmed-mean", [1, 2, 9, 1e30, -5], 4),
        ("trimmed_mean", [7], 7),
    ],
)
def test_robust_aggregators_ignore_outliers_and_claimed_weights(aggregator, values, expected):
    run = Driver("abcde"[: len(values)], w=(0.0, 0.0), aggregator=aggregator)
    for name, value in zip("abcde", map(float, values), strict=False):
        run.update(name, value, -value, weight=min(abs(value), 1e9))
    assert run.w == [expected, -expected]


@pytest.mark.parametrize(
    ("weight", "delta", "reason"),
    [
        (1, {"w": tensor([nan])}, "'w' is not finite"),
        (1, {"w": tensor([inf]).bfloat16()}, "'w' is not finite"),
        (1, {"w": tensor([[1.0]])}, "'w' has shape [1, 1], not [1]"),
        (1, {"w": tensor([1j])}, "'w' is torch.complex64, not torch.float32"),
        (1, {}, "'w' is missing"),
        (1, {"w": tensor([1.0]), "x": tensor(1.0)}, "'x' is not in the global model"),
        (-1, {"w": tensor([1.0])}, "the weight is -1"),
        (nan, {"w": tensor([1.0])}, "the weight is nan"),
        (1e308, {"w": tensor([1.0])}, "the weight is 1e+308"),
    ],
)
def test_an_invalid_update_is_rejected_and_the_round_continues(weight, delta, reason):
    run = Driver()
    run.send("a", Update(1, weight, delta, metrics={"loss": (1.0, 1.0)}))
    run.update("b", 2.0)
    assert (run.events("rejected", "client"), run.events("rejected", "reason")) == (["a"], [reason])
    assert (run.w, run.tasks["a"].accepted, run.events("round", "metrics")) == ([2], 0, [{}])


def test_repeated_and_unsolicited_messages_are_ignored():
    run, delta = Driver(), {"w": tensor([100.0])}
    run.update("a", 1.0)
    for name in ("a", "stranger"):
        run.call("handle", name, Update(1, 1, delta))
    for message in (Update(2, 1, delta), Initial(delta), Evaluation(1), Failure(0, "Late")):
        run.call("handle", "b", message)
    run.update("b", 3.0)
    assert run.w == [2]


def test_buffers_keep_their_type_and_bypass_server_momentum():
    start = {"var": tensor([1.0]), "count": tensor(0), "mask": tensor([0, -inf]), "flags": tensor([True, False])}
    reported = start | {"var": tensor([0.1]), "count": tensor(7), "flags": tensor([False, True]), "min": tensor(-2.0)}
    run = Driver(buffers=start | {"min": tensor(inf)}, algorithm="fedavgm")
    for name in "abab":
        run.update(name, 1.0, buffers=reported)
    torch.testing.assert_close(run.server.state.weights, reported | {"w": tensor([2.9])})


def test_a_round_closes_at_its_deadline_and_ignores_the_late_update():
    run = Driver(deadline_s=10)
    run.update("a", 1.0)
    assert (run.server.deadline, run.server.tick(9.99)) == (10, [])
    run.now = 10
    run.call("tick")
    assert (run.w, run.events("dropout", "client"), run.server.deadline) == ([1], ["b"], 20)
    run.call("handle", "b", Update(1, 1, {"w": tensor([100.0])}))
    run.update("a", 1.0)
    run.update("b", 1.0)
    assert run.w == [2]


def test_without_a_deadline_a_slow_client_stays():
    run = Driver("a")
    run.now = 660
    run.call("tick")
    run.update("a", 1.0)
    assert (run.w, run.events("update", "seconds")) == ([1], [660])


def test_clients_leave_return_join_and_are_revoked():
    run = Driver("abc", min_clients=2)
    run.update("a", 1.0)
    run.tasks.clear()
    run.call("disconnect", "b")
    run.call("revoke", "c")
    assert (run.events("dropout", "reason"), run.tasks) == (["disconnected", "revoked"], {})
    run.call("connect", "b")
    run.call("connect", "d")
    assert list(run.tasks) == ["a", "b"]
    run.update("a", 1.0)
    run.update("b", 1.0)
    assert {name: task.index for name, task in run.tasks.items()} == {"a": 0, "b": 1, "d": 3}


def cohorts(**settings):
    run, found = Driver([str(index) for index in range(20)], max_attempts=200, **settings), []
    while not run.server.done:
        found.append(list(run.tasks))
        for name in found[-1]:
            run.tasks.pop(name)
            run.call("drop", name)
    assert "attempts have failed" in run.server.failure
    return found, run.events("round", "sampled")


def test_sampling_is_seeded_and_has_the_right_distribution():
    found, sizes = cohorts(clients_per_round=2)
    assert (set(sizes), len(set(itertools.chain(*found)))) == ({2}, 20)
    assert cohorts(clients_per_round=2)[0] == found != cohorts(clients_per_round=2, seed=1)[0]
    _, sizes = cohorts(clients_per_round=2, sampling="poisson")
    assert (np.count_nonzero(sizes), min(sizes)) == (200, 0)
    assert (np.mean(sizes), np.var(sizes)) == pytest.approx((2, 1.8), rel=0.25)


def test_evaluation_follows_its_interval_and_the_last_round():
    run = Driver("abc", rounds=3, evaluate_every=2, clients_per_round=1)
    accuracy = {"a": (1.0, 1), "b": (0.5, 9), "c": (nan, 0)}
    while not run.server.done:
        name, task = next(iter(run.tasks.items()))
        if isinstance(task, Evaluate):
            run.send(name, Evaluation(task.round, {"accuracy": accuracy[name], "none": (0.0, 0)}))
        else:
            run.update(name, 1.0)
    assert (run.events("evaluation", "round"), run.events("evaluation", "sampled")) == ([2, 3], [1, 3])
    assert run.events("evaluation", "metrics")[-1] == {"accuracy": 0.55}
    run.call("connect", "late")
    assert [(type(task), task.weights["w"].item()) for task in run.tasks.values()] == [(Finish, 3)] * 4


def test_the_first_client_that_can_supplies_the_model():
    run = Driver("abc", w=(nan,))
    run.send("b", Failure(0, "KeyError"))
    run.send("c", Initial({"w": tensor([5.0])}))
    assert (run.w, list(run.tasks)) == ([5], ["a", "b", "c"])
    assert "client a: 'w' is not finite" in Driver("a", w=(nan,)).server.failure


def test_memory_does_not_grow_with_clients_or_rounds():
    w, names = torch.ones(50_000), [str(index) for index in range(30)]
    run = Driver(names, w, server=Server(Settings(clients=30, rounds=20, evaluate_every=0, check=False)))
    tracemalloc.start()
    try:
        for name in names * 20:
            run.send(name, Update(run.tasks[name].round, 1, {"w": w}))
        peak_bytes = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert run.w[0] == 21
    assert peak_bytes < 5 * w.double().nbytes
