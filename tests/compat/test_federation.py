"""What `record_federation.py` recorded of a release's federations still opens and resumes."""

import json

import pytest
import torch
from safetensors.torch import load_file

from paceline import cli, federated
from paceline.errors import DataError
from paceline.federated.privacy import epsilon
from tests.compat import record
from tests.compat import record_federation as recorded


@pytest.fixture(params=["1477fc8f", "ccc97dfb", "de17ab3f"])
def runs(request, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return record.unpack(request.param, "federation", tmp_path)


def test_a_study_opens_with_its_statistics_and_best_model(runs):
    run = federated.FederatedRun(runs / "halfway")
    assert (run.summary()["status"], run.summary()["applied_rounds"]) == ("completed", 2)
    torch.testing.assert_close(run.weights(), load_file(run.folder / "model.safetensors"))
    torch.testing.assert_close(run.weights(best=True), load_file(run.folder / "best.safetensors"))
    assert run.statistics["features"].mean == pytest.approx(recorded.ROWS.double().mean(0).numpy())
    assert cli.run(["show", str(run.folder), "--json"]) == 0


def test_a_study_resumes_with_its_enrolment_and_the_state_of_its_sites(runs):
    files = recorded.study(recorded.train, recorded.STUDY_SITES, runs, resume=runs / "halfway", rounds=4)
    for site, file in files.items():
        torch.testing.assert_close(load_file(file), load_file(runs / f"site-{site}.safetensors"))


@pytest.mark.parametrize("lost", ["p.site/state/privacy.safetensors", "consortium/ledgers.json"])
def test_either_copy_of_a_ledger_counts_in_the_next_study(runs, lost):
    (runs / lost).unlink()
    sites = recorded.PRIVATE_SITES
    recorded.study(recorded.train_privately, sites, runs, name="next", sites=sites, rounds=1, evaluate_every=0)
    spent = [federated.FederatedRun(runs / name).example_epsilon for name in ("private", "next")]
    assert spent == pytest.approx([epsilon(recorded.NOISE_MULTIPLIER, 1, steps) for steps in (2, 3)])


def test_a_paused_simulation_resumes_and_attempts_its_void_rounds_again(runs):
    assert federated.FederatedRun(runs / "paused").summary()["status"] == "paused"
    run = recorded.simulate(resume=runs / "paused")
    torch.testing.assert_close(run.weights(), load_file(runs / "paused.safetensors"))
    assert any(each["round"] > 4 and each["attempt"] for each in run.rounds)


@pytest.fixture
def plain(tmp_path):
    return record.unpack("5ff8729", "federation", tmp_path)


def resume(folder, data, rounds=8):
    return federated.simulate(recorded.train_plainly, data, resume=folder, rounds=rounds, progress=False)


@pytest.mark.parametrize("name", ["sampled", "void", "poisson", "uniform"])
def test_an_earlier_simulation_resumes_with_its_own_partitions_and_void_rounds(plain, name):
    rows = recorded.split(method="sequential")
    assert rows == json.loads((plain / "expected.json").read_text())["partitions"]
    resume(plain / name, rows, rounds=5)
    run = resume(plain / name, rows)
    torch.testing.assert_close(run.weights(), load_file(plain / f"{name}.safetensors"))
    assert [each["round"] for each in run.rounds] == list(range(1, 9))
    assert rows != recorded.split() == recorded.split(method="by_label")


def test_partitions_that_the_train_function_draws_are_the_runs_own(plain):
    run = resume(plain / "sampled", [None] * 4)
    torch.testing.assert_close(run.weights(), load_file(plain / "sampled.safetensors"))


@pytest.mark.parametrize("name", ["sampled", "uniform"])
def test_other_partitions_are_refused_before_the_run_changes(plain, name):
    settings = (plain / name / "federation.toml").read_text()
    with pytest.raises(DataError, match='method="sequential"'):
        resume(plain / name, [recorded.ROWS[rows] for rows in recorded.split()])
    assert (plain / name / "federation.toml").read_text() == settings


@pytest.mark.parametrize("name", ["private-void", "private-whole"])
def test_an_earlier_private_simulation_ends_with_its_own_epsilon(plain, name):
    expected = json.loads((plain / "expected.json").read_text())["epsilon"][name]
    assert resume(plain / name, recorded.split(method="sequential")).epsilon == pytest.approx(expected)


def test_a_stored_credit_that_kept_state_voids_is_taken_back(plain):
    run = resume(plain / "private-fixed", recorded.split(method="sequential"))
    assert run.epsilon == pytest.approx(epsilon(recorded.NOISE_MULTIPLIER, 1, 8))
