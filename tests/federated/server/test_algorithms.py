"""The algorithms against values computed from their formulas, alone and through real sites."""

import random

import pytest
import torch
from torch import nn, tensor

from paceline.federated import algorithms
from paceline.federated.messages import Evaluate, Evaluation
from paceline.federated.site import Site
from tests.federated.server.driver import Driver


def quadratic(worker):
    curvature, optimum, steps, lr = worker.data
    model = nn.ParameterDict({"w": torch.zeros(1, dtype=torch.float64)})
    model, optimizer = worker.prepare(model, torch.optim.SGD(model.parameters(), lr))
    for _ in worker.steps(steps):
        optimizer.zero_grad()
        (curvature * (model["w"] - optimum) ** 2 / 2).backward()
        optimizer.step()


def sites(data, train=quadratic):
    return {name: Site(train, name, data=each, seed=0) for name, each in zip("abc", data, strict=False)}


CURVATURES = [(1, 0, 10, 0.1), (3, 1, 10, 0.1)]
STEP_COUNTS = [(1, 0, 1, 0.01), (1, 1, 10, 0.01)]


@pytest.mark.parametrize(
    ("algorithm", "data", "rounds", "expected"),
    [
        ("fedavg", CURVATURES, 30, 0.598711),
        ("fedprox:1", CURVATURES, 30, 0.625507),
        ("scaffold", CURVATURES, 30, 0.75),
        ("fedbuff:2", CURVATURES, 30, 0.598711),
        ("fedavg", STEP_COUNTS, 300, 0.905319),
        ("fednova", STEP_COUNTS, 300, 0.488799),
    ],
)
def test_quadratics_reach_their_fixed_points(algorithm, data, rounds, expected):
    run = Driver(w=None, algorithm=algorithm, rounds=rounds, weighting="uniform").run(sites(data))
    assert run.w == pytest.approx([expected], abs=1e-6)


def test_scaffold_finds_the_optimum_after_a_lost_update_an_addition_and_a_revocation():
    run, clients = Driver(w=None, algorithm="scaffold", rounds=70), sites([*CURVATURES, (2, 3, 10, 0.1)])
    run.run(clients, until=lambda: run.server.state.round == 1)
    clients["a"].handle(run.tasks.pop("a"))
    run.call("drop", "a")
    run.call("connect", "c")
    run.run(clients, until=lambda: run.server.state.round == 35)
    assert run.w == pytest.approx([1.5], abs=1e-6)
    run.call("revoke", "c")
    assert run.run(clients).w == pytest.approx([0.75], abs=1e-6)


def mixed_layers(worker):
    model = nn.Sequential(nn.Linear(2, 3), nn.BatchNorm1d(3), nn.Linear(3, 1).requires_grad_(False))
    model.phase, model.narrow = nn.Parameter(tensor([1j])), nn.Parameter(tensor(1.0).bfloat16())
    model.unused = nn.Parameter(tensor(1.0))
    model, optimizer = worker.prepare(model, torch.optim.SGD(model.parameters(), 0.1))
    for _ in worker.steps(2):
        optimizer.zero_grad()
        (model(torch.randn(4, 2)).square().mean() + model.phase.abs() + model.narrow).backward()
        optimizer.step()


@pytest.mark.parametrize("kind", list(algorithms.REGISTRY))
def test_each_algorithm_handles_buffers_frozen_layers_and_dtypes(kind):
    run = Driver(w=None, algorithm=kind.replace("fedbuff", "fedbuff:2"), rounds=2).run(sites([0, 1], mixed_layers))
    state = run.server.state
    assert (run.events("round", "updates"), state.version) == ([2, 2], 2)
    assert (state.weights["1.num_batches_tracked"].item(), state.weights["unused"].item()) == (4, 1)
    assert max(state.weights["phase"].abs().item(), state.weights["narrow"].item()) < 1
    assert not [key for key in state.algorithm if "running" in key or "2." in key]


def test_fedprox_adds_mu_times_the_distance():
    w = nn.Parameter(tensor([4.0, 5.0]))
    local = algorithms.LocalRound({"w": w}, {"w": torch.ones(2)}, {}, {})
    algorithms.parse("fedprox:0.1").before_step(local, torch.optim.SGD([w]))
    assert w.grad.tolist() == pytest.approx([0.3, 0.4])


@pytest.mark.parametrize(("algorithm", "second"), [("fedadam:0.1", 0.133736), ("fedyogi:0.1", 0.133404)])
def test_adaptive_steps_have_no_bias_correction(algorithm, second):
    run = Driver("a", algorithm=algorithm)
    for expected in (0.099005, 0.099005 + second):
        run.update("a", 1.0)
        assert run.w == pytest.approx([expected], abs=1e-6)


def test_scaffold_divides_variate_changes_by_the_population():
    run = Driver("abcd", algorithm="scaffold", clients_per_round=2)
    for name, change in zip(list(run.tasks), (1.0, 3.0), strict=True):
        run.update(name, 0.0, extras={"w": tensor([change])})
    assert [task.extras["w"].item() for task in run.tasks.values()] == [1, 1]


def test_fedbuff_discounts_stale_parameters_but_not_buffers():
    run = Driver("abc", buffers={"var": tensor(1.0)}, algorithm="fedbuff:2")
    for name, delta in [*zip("abababa", [1.0] * 7, strict=True), ("c", 10.0)]:
        run.update(name, delta, buffers={"var": tensor(0.125)})
    assert (run.w, run.server.state.weights["var"].item()) == ([3 + (1 + 10 / 2) / 2], 0.125)
    assert (run.events("round", "max_staleness"), run.tasks["c"].accepted) == ([0, 0, 0, 3], 1)


@pytest.mark.parametrize("seed", range(10))
def test_fedbuff_applies_each_update_once_under_random_schedules(seed):
    settings = {"algorithm": "fedbuff:2,exponent=0", "clients_per_round": 5, "evaluate_every": 2, "rounds": 20}
    run, rng = Driver("abcdefgh", buffers={"var": tensor(1.0)}, **settings), random.Random(seed)
    sent, last_round = [], {}
    while not run.server.done:
        name, task = rng.choice(list(run.tasks.items()))
        assert task.accepted == last_round.get(name, 0) or task.round == 20
        if isinstance(task, Evaluate):
            run.send(name, Evaluation(task.round))
        elif rng.random() < 0.1:
            del run.tasks[name]
            run.call("connect", name)
        else:
            sent.append(float(rng.randrange(100)))
            last_round[name] = task.round
            run.update(name, sent[-1], buffers={"var": tensor(sent[-1])})
    assert run.w == [sum(sent[:40]) / 2]
    assert run.server.state.weights["var"].item() == sum(sent[38:40]) / 2
