"""Rounds that cannot count, what they cost, and what sites are told."""

import functools
import math
import shutil

import pytest
import torch
from opacus import PrivacyEngine
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from paceline import federated
from paceline.errors import TrainError
from paceline.federated import FederatedRun, Limits, Settings
from paceline.federated import messages as m
from paceline.federated.privacy import epsilon
from paceline.federated.server import Server
from paceline.federated.site import Site
from tests.federated.server.driver import Driver
from tests.federated.test_check import deployed
from tests.federated.test_site import one_epoch

pytestmark = pytest.mark.usefixtures("fresh")
simulate = functools.partial(federated.simulate, progress=False, evaluate_every=0, name="run", check=True)


def add_one(worker):
    """`worker.data` is called before and after the step, and may raise."""
    model = nn.ParameterDict({"w": torch.zeros(())})
    _, optimizer = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=1))
    worker.weight(1)
    fault = worker.data or (lambda *_: None)
    fault(worker, "before")
    (-model.w).backward()
    optimizer.step()
    fault(worker, "after")


def private(worker):
    model = nn.Linear(1, 1)
    model, optimizer, loader = PrivacyEngine().make_private(
        module=model,
        optimizer=torch.optim.SGD(model.parameters(), lr=0.1),
        data_loader=DataLoader(TensorDataset(torch.ones(4, 1)), batch_size=4),
        noise_multiplier=5.0,
        max_grad_norm=1.0,
    )
    model, optimizer, loader = worker.prepare(model, optimizer, loader)
    for (x,) in loader:
        model(x).sum().backward()
        optimizer.step()
    if worker.data:
        worker.data(worker, "after")


def broken(place, first_round):
    def fault(worker, at):
        if at == place and worker.round >= first_round:
            raise OSError("the volume is not mounted")

    return fault


@pytest.mark.parametrize(("place", "attempts"), [("before", 1), ("after", 2)])
@pytest.mark.parametrize("settings", [{"min_clients": 3}, {"secure_aggregation": True, "secure_threshold": 3}], ids=str)
def test_a_run_pauses_at_the_round_that_cannot_count_and_resumes_there(place, attempts, settings):
    with pytest.raises(TrainError, match=r"(?s)round 3.* north.*not mounted"):
        simulate(add_one, {"east": None, "north": broken(place, 3), "west": None}, rounds=5, **settings)
    run = FederatedRun("runs/run")
    assert [each["round"] for each in run.rounds] == [1, 2] + [3] * attempts
    assert (run.summary()["status"], run.weights()["w"]) == ("paused", 2)
    run = federated.simulate(add_one, dict.fromkeys(["east", "north", "west"]), resume="runs/run", progress=False)
    assert (run.summary()["status"], run.weights()["w"]) == ("completed", 5)


def test_one_passing_error_costs_one_attempt():
    errors = [MemoryError()]

    def once(worker, at):
        if (worker.round, at) == (2, "after") and errors:
            raise errors.pop()

    run = simulate(add_one, [None, once], rounds=3, min_clients=2)
    assert [(each["round"], each["attempt"]) for each in run.rounds] == [(1, 0), (2, 0), (2, 1), (3, 0)]
    assert run.weights()["w"] == 3


@pytest.mark.parametrize("settings", [{"dropout": 0.3, "min_clients": 3}, {"sampling": "poisson"}], ids=str)
def test_completed_means_that_every_round_was_applied(settings):
    size = {"clients_per_round": 1} if "sampling" in settings else {}
    run = simulate(add_one, clients=4, rounds=15, **settings, **size)
    assert (run.summary()["status"], run.weights()["w"]) == ("completed", 15)
    assert len(run.rounds) > 15


def test_a_sampled_round_is_drawn_again_without_the_failed_client():
    run = simulate(add_one, [None, None, None, broken("after", 1)], rounds=6, clients_per_round=2, min_clients=2)
    assert (run.weights()["w"], len(run.rounds) > 6) == (6, True)


def test_void_rounds_spend_the_budget_of_two_attempts_at_most():
    with pytest.raises(TrainError, match="round 3 cannot be applied"):
        simulate(private, [None, None, broken("after", 2)], rounds=30, min_clients=3)
    assert FederatedRun("runs/run").example_epsilon == pytest.approx(epsilon(5.0, 1, 3))


def test_a_wrong_path_spends_nothing_even_if_the_others_could_go_on():
    with pytest.raises(TrainError, match=r"3 +dry run +FileNotFoundError"):
        simulate(lambda worker: private(worker) if worker.index < 3 else open("absent.csv"), clients=4)  # noqa: SIM115
    run = FederatedRun("runs/run")
    assert (run.rounds, run.example_epsilon, list(run.folder.rglob("privacy*"))) == ([], None, [])


def test_client_level_noise_is_not_added_round_after_round_to_nothing():
    settings = {"clients_per_round": 10, "sampling": "poisson", "clip_norm": 1, "noise_multiplier": 1}
    with pytest.raises(TrainError, match="has added only noise"):
        simulate(add_one, lambda _: broken("after", 1), clients=100, rounds=50, **settings)
    assert sum(bool(each["dropouts"]) for each in FederatedRun("runs/run").rounds) == 2


def test_the_next_round_waits_a_while_for_a_site_that_restarts():
    run = Driver(rejoin_s=20, rounds=9)
    run.update("a", 1.0)
    del run.tasks["b"]
    run.call("disconnect", "b")
    assert (run.tasks, run.server.deadline) == ({}, 20)
    run.call("connect", "b")
    assert list(run.tasks) == ["a", "b"]
    run.update("a", 1.0)
    del run.tasks["b"]
    run.call("disconnect", "b")
    run.now = 20
    run.call("tick")
    run.update("a", 1.0)
    assert (run.events("round", "offline"), run.tasks["a"].round) == ([[], [], ["b"]], 4)


def test_a_site_is_told_of_a_refused_update_and_metric(caplog):
    def script(worker):
        model = worker.prepare(nn.ParameterDict({"w": torch.zeros(())}))
        worker.report(loss=worker.data)
        model.w.data += worker.data

    sites = {name: Site(script, name, data=value, server="test") for name, value in {"a": 1.0, "b": math.nan}.items()}
    _, events, _ = deployed(sites, rounds=1, evaluate_every=1)
    assert [site.refusal for site in sites.values()] == [
        "",
        "round 1: this site's update was rejected: 'w' is not finite",
    ]
    assert "round 1: the metric 'loss' was refused: nan is not finite" in caplog.text
    assert (events("refused_metric", "client"), events("evaluation", "metrics")) == (["b"], [{"loss": 1.0}])


def study(site, rounds, server=None, ledgers=None, run="one"):
    server = server or Server(Settings(clients=1, rounds=rounds, evaluate_every=0), deployed=True)
    server.state.run = run
    server.restore_ledgers(ledgers or {})
    return Driver(["a"], None, server=server).run({"a": site}).server


def test_epsilon_never_falls_when_a_site_loses_its_folder():
    first = study(Site(private, "a", folder="site"), 2)
    shutil.rmtree("site")
    resumed = study(Site(private, "a", folder="site"), 3, Server(first.settings.replace(rounds=3), state=first.state))
    assert resumed.mechanism.report()["example_epsilon"] == pytest.approx(epsilon(5.0, 1, 3))

    shutil.rmtree("site")
    study(Site(private, "a", folder="site"), 4, run="with another server")
    later = study(Site(private, "a", folder="site"), 1, ledgers=resumed.ledgers, run="two")
    assert later.mechanism.report()["example_epsilon"] == pytest.approx(epsilon(5.0, 1, 8))


def test_a_server_cannot_lower_a_ledger():
    first = study(site := Site(private, "a", folder="site"), 3)
    lower = {folder: ([(5.0, 1.0, 0, 0)], []) for folder in first.ledgers["a"]}
    study(site, 1, ledgers={"a": lower}, run="two")
    assert site.epsilon == pytest.approx(epsilon(5.0, 1, 4))


def test_a_released_ledger_still_counts():
    store = {"privacy": {"example": [[5.0, 1.0, 0, 7]], "client": [[0.0, 1.0, 0, 7]]}}
    study(site := Site(private, "a", store=store), 2)
    assert site.epsilon == pytest.approx(epsilon(5.0, 1, 9))


@pytest.mark.parametrize("cause", ["plain study", "no copy"])
def test_an_epsilon_that_does_not_hold_is_withdrawn_with_the_reason(cause):
    def plain(worker):
        worker.prepare(nn.Linear(1, 1))

    first = study(Site(plain if cause == "plain study" else private, "a", folder="site"), 1)
    if cause == "plain study":
        second = study(Site(private, "a", folder="site"), 1, run="two")
    else:
        shutil.rmtree("site")
        first.state.ledgers.clear()
        second = study(
            Site(private, "a", folder="site"), 2, Server(first.settings.replace(rounds=2), state=first.state)
        )
    assert list(second.mechanism.report()) == ["withdrawn"]
    assert "site a" in second.mechanism.report()["withdrawn"]
    assert study(Site(one_epoch, "a", folder="other"), 1).mechanism.report() == {}


def test_late_and_rejected_updates_count_in_epsilon():
    run = Driver(deadline_s=10)
    run.update("a", math.nan, epsilon=1.0)
    assert run.server.mechanism.report()["example_epsilon"] == 1
    run.now = 11
    run.call("tick")
    run.server.note_late("b", m.Update(1, 1.0, {}, epsilon=2.0))
    assert run.server.mechanism.report()["example_epsilon"] == 2


@pytest.mark.parametrize("budget", ["opacus", "server noise"])
def test_a_straggler_does_not_make_the_others_spend_their_budgets(budget):
    settings = {"clients": 3, "min_clients": 3, "deadline_s": 2, "stragglers": 0.5, "seed": 1}
    if budget == "server noise":
        limits = Limits(max_epsilon=100, trust_server_noise=True, share_initial=True)
        settings |= {"limits": limits, "clip_norm": 1, "noise_multiplier": 5}
    with pytest.raises(TrainError, match="4 attempts have spent privacy budget"):
        simulate(private if budget == "opacus" else add_one, **settings)


@pytest.mark.parametrize(("rounds", "text"), [(30, "has added only noise"), (2, "no round has used an update")])
def test_rounds_in_which_every_client_is_late_do_not_complete_a_run(rounds, text):
    settings = {"clients_per_round": 20, "sampling": "poisson", "clip_norm": 1, "noise_multiplier": 1}
    with pytest.raises(TrainError, match=text):
        simulate(add_one, clients=40, rounds=rounds, deadline_s=0.5, **settings)
    assert len(FederatedRun("runs/run").rounds) <= 6


@pytest.mark.parametrize("check", [None, True])
def test_void_rounds_never_cost_a_site_more_than_the_requested_rounds(check):
    run = simulate(private, clients=3, min_clients=3, dropout=0.2, rounds=6, check=check)
    assert run.summary()["outcomes"]["too_few"]
    assert [each["round"] for each in run.rounds] == [1, 2, 3, 4, 5, 6]
    assert run.example_epsilon <= epsilon(5.0, 1, 6) + 1e-9


def test_attempts_from_before_a_budget_was_known_count_too():
    run = Driver("a", rounds=2, deadline_s=10)
    run.now = 11
    run.call("tick")
    run.update("a", 1.0, epsilon=2.0)
    assert (run.events("finish", "round"), run.events("finish", "reason")) == ([1], ["privacy budget spent"])


def test_a_run_announces_its_epsilon_and_repeats_only_attempts_that_cost_nothing(capsys):
    settings = {"clip_norm": 1, "noise_multiplier": 2, "min_clients": 3, "dropout": 0.2, "progress": True}
    run = simulate(add_one, clients=3, rounds=6, **settings)
    assert len(run.rounds) > 6
    assert run.epsilon == pytest.approx(planned := epsilon(2.0, 1, 6))
    lines = capsys.readouterr().err
    assert lines.index(f"at most client-level ε {planned:.4g}") < lines.index("round 1/6")
    assert lines.count("at most") == 1


def test_a_poisson_cohort_that_is_too_small_trains_nobody():
    run = simulate(add_one, clients=8, clients_per_round=3, min_clients=3, sampling="poisson", rounds=10)
    assert {each["sampled"] for each in run.rounds if each["status"] != "applied"} == {0}
    assert run.weights()["w"] == 10


def test_a_site_that_cannot_afford_one_step_is_named_by_the_check():
    with pytest.raises(TrainError, match=r"dry run +BudgetError"):
        simulate(private, max_epsilon=0.1)


def test_a_run_that_goes_on_without_most_sites_says_so(capfd):
    def fail_once(worker, at):
        if worker.round == 2:
            raise ValueError("a passing fault")

    run = simulate(add_one, [fail_once, *[broken("after", 1)] * 3], rounds=4, check=None)
    (line,) = [line for line in capfd.readouterr().err.splitlines() if "3 of 4 sites have failed" in line]
    assert [f"{client} (" in line for client in range(4)] == [False, True, True, True]
    assert run.summary()["failing_sites"] == 3
    assert "but 3 sites failed in most rounds" in str(run).splitlines()[0]


def test_a_simulated_client_whose_budget_is_spent_has_not_failed(capfd):
    limits = Limits(max_epsilon=epsilon(5.0, 1, 2) + 1e-6, share_initial=True)
    run = simulate(private, clients=2, rounds=8, limits=limits, progress=True)
    shown = f"{capfd.readouterr().err} {run}".replace(str(run.folder), "")
    assert run.summary()["status"] == "privacy budget spent"
    assert "too little privacy budget left" in shown
    assert "fail" not in shown


def test_a_resume_names_the_saved_tables_that_it_loses(capfd):
    run = simulate(add_one, clients=1, rounds=1, schedule={"lr": [0.1]})
    simulate(add_one, resume=run.folder, rounds=2, schedule={"decay": [0.1]})
    assert "the run resumes without schedule.lr" in capfd.readouterr().err
