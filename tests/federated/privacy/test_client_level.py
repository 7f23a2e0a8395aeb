"""Clipping, noise, sampling and the budget at the server."""

import math
import sys

import pytest
import torch
from scipy import stats

from paceline.errors import JobError, PacelineError, SaveError
from paceline.federated import Limits, Settings, simulate
from paceline.federated.messages import Failure, Traits, Update
from paceline.federated.privacy import accounting, epsilon, noise
from paceline.federated.privacy.cohorts import round_release
from tests.federated.server.driver import Driver

DP = {"clip_norm": 1, "noise_multiplier": 1}


def train(worker):
    model = worker.prepare(torch.nn.ParameterDict({name: torch.zeros(2) for name in "ab"}))
    model["a"].data += torch.tensor([3.0, 4.0])


@pytest.fixture
def run(tmp_path):
    return lambda train=train, **given: simulate(train, **{"rounds": 1, "runs": str(tmp_path), "processes": 1} | given)


@pytest.mark.parametrize(
    ("given", "rdp", "pld"),
    [((1.1, 256 / 60000, 3516), 1.2813, 1.1339), ((1, 0.01, 1000), 2.1014, 1.8282), ((1, 1, 1), 4.7285, 4.3772)],
)
def test_reference_epsilons(given, rdp, pld):
    assert [epsilon(*given), epsilon(*given, accountant="pld")] == pytest.approx([rdp, pld], abs=1e-4)


@pytest.mark.parametrize(
    ("given", "spent", "is_secret"),
    [
        ({"sampling": "poisson"}, 7.904, True),
        ({"sampling": "fixed"}, 83.94, True),
        ({"sampling": "poisson", "secret_sampling": False}, 96.12, False),
        ({"sampling": "poisson", "min_clients": 2}, 96.12, True),
    ],
)
def test_the_accountant_matches_the_sampling(given, spent, is_secret):
    names = [str(index) for index in range(1000)]
    driver, twin = (Driver(names, clients_per_round=100, rounds=100, **DP, **given) for _ in range(2))
    assert (driver.tasks.keys() != twin.tasks.keys()) == is_secret
    while not driver.server.done:
        driver.update(next(iter(driver.tasks)), 1.0)
    assert driver.events("finish", "epsilon") == [pytest.approx(spent, rel=1e-4)]
    sizes = driver.events("round", "sampled")
    assert sum(sizes) == pytest.approx(10_000, abs=700)
    assert (set(sizes) == {100}) == (given["sampling"] == "fixed")


@pytest.mark.parametrize(
    ("given", "has_credit"),
    [({"codec": "fp16"}, True), ({"codec": "topk"}, False), ({"local_layers": ["head"]}, False)],
)
def test_fixed_sampling_has_no_credit_if_clients_keep_state(given, has_credit):
    settings = Settings(clients=1000, clients_per_round=100, **DP, **given)
    assert round_release(settings, 1000) == ((1, 0.1, 1000) if has_credit else (1, 1, 0))
    assert round_release(settings.replace(sampling="poisson"), 1000) == (1, 0.1, 0)


def test_kept_state_costs_fixed_sampling_its_credit(run, caplog):
    def keeping(worker):
        worker.keep("seen", {})
        train(worker)

    given = {"clients": 20, "clients_per_round": 2} | DP
    assert run(keeping, rounds=3, **given).epsilon == pytest.approx(epsilon(1, 1, 3))
    assert run(keeping, sampling="poisson", **given).epsilon == epsilon(1, 0.1, 1)


def test_a_round_that_loses_its_credit_is_not_released_beyond_the_budget():
    driver = Driver(
        [str(name) for name in range(100)], clients_per_round=1, max_epsilon=4, **DP | {"noise_multiplier": 1.1}
    )
    driver.update(next(iter(driver.tasks)), 1.0, traits=Traits(keeps_state=True))
    assert (driver.events("finish", "reason"), driver.events("finish", "epsilon")) == (["privacy budget spent"], [0])
    assert driver.w == [0]


@pytest.mark.parametrize("sampling", ["fixed", "poisson"])
def test_offline_clients_raise_nobodys_chance_and_empty_rounds_get_noise(sampling):
    driver = Driver("abcdefghij", clients_per_round=2, rounds=300, sampling=sampling, **DP)
    for name in "bcdefghij":
        driver.call("disconnect", name)
    while not driver.server.done:
        assert driver.tasks["a"].cohort == 2
        driver.update("a", 1.0)
    assert 20 < sum(driver.events("round", "updates")) < 110
    assert set(driver.events("round", "status")) == {"applied"}


@pytest.mark.parametrize(
    ("delta", "dtype", "clipped"),
    [
        ([3, 4], torch.float32, [0.6, 0.8]),
        ([0.3, 0.4], torch.float32, [0.3, 0.4]),
        ([0, 0], torch.float32, [0, 0]),
        ([300, 400], torch.float16, [0.6, 0.8]),
        ([3e200, 4e200], torch.float64, [0.6, 0.8]),
    ],
)
def test_clipping_ignores_counters_and_does_not_overflow(delta, dtype, clipped):
    driver = Driver("a", torch.zeros(2, dtype=dtype), {"n": torch.tensor(0)}, clip_norm=1)
    driver.send("a", Update(1, 1.0, {"w": torch.tensor(delta, dtype=dtype)}, {"n": torch.tensor(100)}))
    assert driver.w == pytest.approx(clipped, abs=1e-3)
    assert driver.server.state.weights["n"] == 100
    assert driver.server.mechanism.report() == {}


@pytest.mark.parametrize("norm", [1, 5])
def test_noise_goes_on_the_sum_and_the_divisor_is_the_expected_cohort(norm):
    driver = Driver("abcdefghij", torch.zeros(100_000), {"n": torch.tensor(0.0)}, **DP | {"clip_norm": norm})
    for name in "abcdefg":
        driver.send(name, Update(1, 500.0, {"w": torch.ones(100_000)}, {"n": torch.tensor(42.0)}))
    for name in "hij":
        driver.call("drop", name)
    weights = driver.server.state.weights
    assert weights["w"].std() == pytest.approx(0.1 * norm, rel=0.02)
    assert weights["w"].mean().abs() < 0.005 * norm
    assert weights["n"] == 0
    assert "metrics" in driver.events("round", "not_covered")[0]


@pytest.mark.parametrize("secure", [False, True])
def test_a_simulation_averages_clipped_updates(run, secure):
    weights = run(clip_norm=1, noise_multiplier=1e-4, secure_aggregation=secure).weights()
    assert weights["a"].tolist() == pytest.approx([0.6, 0.8], abs=1e-3)


def test_noise_is_normal_and_follows_from_no_seed(run):
    assert stats.kstest(noise.gaussian(200_000, 2.0).numpy() / 2, "norm").pvalue > 1e-9
    first, second = (run(seed=1, **DP).weights() for _ in range(2))
    assert not first["b"].equal(second["b"])
    assert not first["b"].allclose(first["a"] - torch.tensor([0.6, 0.8]))


def test_epsilon_is_live_survives_a_resume_and_stops_the_run(run, capsys):
    folder = run(max_epsilon=8, **DP).folder
    assert "client-level ε 4.729 at δ 1e-05 (weights only)" in capsys.readouterr().err
    for _ in range(2):
        resumed = run(resume=folder, rounds=9)
        assert [each["epsilon"] for each in resumed.rounds] == pytest.approx([4.729, 7.077], abs=1e-3)
        assert "stopped after round 2: privacy budget spent" in capsys.readouterr().err
    # Gaussian releases compose by their precisions.
    assert run(resume=folder, rounds=3, noise_multiplier=2).epsilon == pytest.approx(epsilon(2.25**-0.5, 1, 1))
    for saved, change in ((folder, {"noise_multiplier": 0}), (folder, {"delta": 0.1}), (run().folder, DP)):
        with pytest.raises(JobError, match="cannot resume"):
            run(resume=saved, **change)


def test_nothing_is_released_before_its_cost_is_saved():
    def fail(state):
        assert state.privacy["ledger"] == [[1, 1, 0, 1]]
        raise SaveError("disk full")

    driver = Driver("a", **DP)
    driver.events.save = fail
    with pytest.raises(SaveError):
        driver.update("a", 1.0)
    assert (driver.tasks, driver.events("round", "round")) == ({}, [])


def test_one_exhausted_client_cannot_stop_the_run():
    driver = Driver()
    driver.send("a", Failure(1, "BudgetError"))
    driver.update("b", 1.0)
    assert driver.tasks["b"].round == 2


def test_server_noise_satisfies_a_sites_limit_only_with_its_consent(run):
    with pytest.raises(PacelineError, match="trust_server_noise"):
        run(limits=Limits(max_epsilon=8, share_initial=True), **DP)
    trusting = run(limits=Limits(max_epsilon=8, share_initial=True, trust_server_noise=True), rounds=9, **DP)
    assert [each["updates"] for each in trusting.rounds] == [2, 2, 0]


def test_running_statistics_must_stay_local(run):
    def normalize(worker):
        worker.prepare(torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.BatchNorm1d(2)))(torch.randn(4, 2))

    with pytest.raises(PacelineError, match=r"buffer 1\.running_mean"):
        run(normalize, **DP)
    assert run(normalize, local_layers=["1"], **DP).weights().keys() == {"0.weight", "0.bias"}


@pytest.mark.parametrize(
    ("name", "values"),
    [
        ("clip_norm", [0, math.inf]),
        ("noise_multiplier", [-1, math.nan]),
        ("max_epsilon", [math.nan]),
        ("delta", [0, 1]),
        ("aggregator", ["median"]),
        ("weighting", ["examples"]),
        ("algorithm", ["scaffold", "fednova", "fedbuff:2"]),
    ],
)
def test_unsound_settings(name, values):
    for value in values:
        with pytest.raises(JobError, match=name):
            Settings(**DP | {name: value})


def test_a_large_delta_warns(run, capsys):
    run(delta=0.5, **DP)
    assert "delta = 0.5 allows a complete leak" in capsys.readouterr().err


def test_an_impossible_run_fails_before_it_has_a_folder(run, tmp_path, monkeypatch):
    with pytest.raises(JobError, match=r"one round costs ε 4\.729"):
        run(max_epsilon=1, **DP)
    accounting.library.cache_clear()
    monkeypatch.setitem(sys.modules, "dp_accounting", None)
    with pytest.raises(JobError, match=r"\.\[privacy\]"):
        run(**DP)
    assert not list(tmp_path.iterdir())
