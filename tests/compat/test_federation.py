"""What `record_federation.py` recorded of a release's federations still opens and resumes."""

import pytest
import torch
from safetensors.torch import load_file

from paceline import cli, federated
from paceline.federated.privacy import epsilon
from tests.compat import record
from tests.compat import record_federation as recorded


@pytest.fixture
def runs(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return record.unpack("1477fc8f", "federation", tmp_path)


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
