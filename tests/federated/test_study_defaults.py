"""A study tolerates void rounds and differing sites by default, and some settings opt in to checks and pauses."""

import functools
import math
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import torch
from torch import nn

from paceline import cli, federated
from paceline.errors import TrainError
from paceline.federated import FederatedRun, Limits
from paceline.federated.privacy import epsilon
from paceline.federated.site import Site
from paceline.utils.log import notice
from tests.federated.test_check import deployed
from tests.support.deployment import WAIT_S, wait_for

simulate = functools.partial(federated.simulate, progress=False, evaluate_every=0, name="run")
NOISE = {"clip_norm": 1, "noise_multiplier": 2}


@pytest.fixture(autouse=True)
def fresh(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    notice.cache_clear()


def climb(worker, amounts=(1.0,)):
    """Add each amount to the weight `w`."""
    model = nn.ParameterDict({"w": torch.zeros(())})
    _, optimizer, loader = worker.prepare(
        model, torch.optim.SGD(model.parameters(), lr=1), torch.tensor(amounts).unbind()
    )
    for amount in loader:
        optimizer.zero_grad()
        (-model.w * amount).backward()
        optimizer.step()
    return model


def failing_in(rounds):
    def train(worker):
        if worker.index == 1 and worker.round in rounds:
            raise OSError("no data today")
        climb(worker)

    return train


def test_the_train_function_is_called_once_for_each_task_also_after_a_resume():
    calls = []

    def train(worker):
        calls.append((worker.round, worker.evaluating))
        climb(worker)

    simulate(train, clients=1, rounds=1, evaluate_every=1)
    federated.simulate(train, resume="runs/run", rounds=2, progress=False)
    assert calls == [(0, False), (1, False), (1, True), (2, False), (2, True)]


@pytest.mark.parametrize("settings", [{}, {"secure_aggregation": True}, {"algorithm": "fedbuff:2"}], ids=str)
def test_a_round_without_data_is_skipped_without_another_attempt(settings, caplog):
    run = simulate(lambda worker: climb(worker, [] if worker.round == 2 else [1.0]), clients=2, rounds=4, **settings)
    assert run.weights()["w"] == pytest.approx(3)
    assert [each["round"] for each in run.rounds] == [1, 2, 3, 4]
    assert (run.summary()["status"], run.summary()["rounds"], run.summary()["applied_rounds"]) == ("completed", 4, 3)
    assert "round 2 is skipped" in caplog.text


@pytest.mark.parametrize("rounds", [[1], [2, 3], [5]], ids=str)
def test_a_run_goes_on_past_the_rounds_in_which_a_needed_site_fails(rounds):
    run = simulate(failing_in(rounds), clients=2, min_clients=2, rounds=5)
    assert (run.weights()["w"], run.summary()["status"]) == (5 - len(rounds), "completed")


def test_a_run_whose_site_never_recovers_still_pauses_and_resumes_at_the_first_lost_round():
    with pytest.raises(TrainError, match="round 3 and all later ones"):
        simulate(failing_in(range(3, 7)), clients=2, min_clients=2, rounds=6)
    assert [FederatedRun("runs/run").summary()[key] for key in ("status", "rounds")] == ["paused", 2]
    run = federated.simulate(climb, resume="runs/run", progress=False)
    assert (run.weights()["w"], run.summary()["applied_rounds"], run.summary()["status"]) == (6, 6, "completed")


def test_skip_gives_each_round_one_attempt_and_the_default_more():
    settings = {"clients": 3, "min_clients": 3, "dropout": 0.3, "rounds": 8}
    skipping = simulate(climb, on_void="skip", **settings)
    assert len(skipping.rounds) == 8 > skipping.weights()["w"] == skipping.summary()["outcomes"]["applied"]
    assert simulate(climb, name="default", **settings).weights()["w"] == 8


def test_a_private_run_spends_nothing_on_further_attempts():
    run = simulate(climb, clients=3, min_clients=3, dropout=0.3, rounds=8, **NOISE)
    assert len(run.rounds) == 8 > (applied := run.summary()["applied_rounds"])
    assert run.epsilon == pytest.approx(epsilon(2, 1, applied))


@pytest.mark.parametrize("opt_in", [{"check": True}, {"on_void": "pause"}, {"max_attempts": 3}], ids=str)
def test_settings_opt_in_to_a_pause(opt_in):
    with pytest.raises(TrainError, match="round 2"):
        simulate(failing_in([2]), clients=2, min_clients=2, rounds=3, **opt_in)


def test_a_whole_cohort_may_keep_state_under_client_level_privacy(caplog):
    def train(worker):
        worker.keep("seen", {})
        climb(worker)

    assert simulate(train, clients=3, clients_per_round=3, rounds=2, **NOISE).epsilon == pytest.approx(epsilon(2, 1, 2))
    assert "no credit" not in caplog.text


def test_a_script_that_personalizes_in_evaluations_keeps_the_names_of_its_metrics():
    def train(worker):
        model = climb(worker)
        worker.report(both=model.w)
        model.w.data += 10 * worker.evaluating
        worker.report(tuned=model.w, both=model.w)

    metrics = simulate(train, rounds=1, evaluate_every=1).metrics
    assert metrics == {"both": 1, "tuned": 11, "tuned_after_local_training": 11, "both_after_local_training": 11}


def real_sites(**trains):
    return {name: Site(train, name, server="test") for name, train in trains.items()}


def test_real_sites_may_run_their_own_scripts(caplog):
    def three(worker):
        climb(worker, [3.0])

    server, _, _ = deployed(real_sites(a=climb, b=three), check=None)
    assert server.state.weights["w"] == 4
    assert caplog.text.count("a and b run different scripts") == 1
    assert "script" in deployed(real_sites(a=climb, b=three), check=None, same_script=True)[0].failure


def test_a_real_site_that_fails_in_round_1_only_misses_that_round():
    _, events, _ = deployed(real_sites(a=(train := failing_in([1])), b=train), check=None)
    assert (events("round", "updates"), events("finish", "reason")) == ([1, 2], ["completed"])


@pytest.mark.parametrize("settings", [{}, {"secure_aggregation": True}, {"algorithm": "fedbuff:3"}], ids=str)
@pytest.mark.parametrize("declaring", ["a", "c"])
def test_one_declaration_opts_the_study_in_to_the_check(declaring, settings):
    def train(worker):
        if worker.name == declaring:
            worker.declare(columns=["age"])
        climb(worker)

    server, events, _ = deployed(real_sites(a=train, b=train, c=train), check=None, **settings)
    assert [row[:2] for row in events("check", "differences")[0]] == [("columns", declaring)]
    assert (server.is_paused, events("round", "round")) == (True, [])


def test_a_single_real_site_may_have_random_frozen_layers():
    def train(worker):
        model = nn.Sequential(nn.Linear(1, 1).requires_grad_(False), nn.Linear(1, 1))
        worker.prepare(model)

    server, events, _ = deployed(real_sites(a=train), check=None)
    assert (events("round", "updates"), bool(server.state.frozen)) == ([1, 1], True)


@pytest.mark.parametrize(("allow", "weight"), [({}, 2), ({"args.*": "*"}, 10)])
def test_a_served_files_args_reach_only_a_site_that_allows_them(allow, weight, caplog):
    def train(worker):
        climb(worker, [worker.args.get("amount", 1.0)])

    Path("study.toml").write_text('script = "absent.py"\nrounds = 2\n[args]\namount = 5.0\nsince = 2020-01-01\n')
    with ThreadPoolExecutor() as pool:
        code = pool.submit(
            cli.run, ["federate", "serve", "study.toml", "--sites", "a", "--name", "run", "--timeout-s", "60"]
        )
        wait_for(lambda: code.done() or Path("runs/run/keys/a.key").exists())
        federated.join(train, "runs/run/keys/a.key", limits=Limits(allow=allow), reconnect_s=WAIT_S)
        assert code.result(WAIT_S) == 0
    assert FederatedRun("runs/run").weights()["w"] == weight
    assert ("site a trains without the args amount" in caplog.text) == (not allow)


def test_args_that_are_given_to_the_server_itself_must_be_allowed():
    with (
        federated.serve(sites="a", args={"amount": math.pi}, progress=False) as server,
        pytest.raises(TrainError, match="does not allow"),
    ):
        federated.join(climb, server.key("a"), reconnect_s=WAIT_S)
