"""Planning jobs for the local host from its measured profile."""

import json
from dataclasses import replace
from pathlib import Path

import pytest

from paceline import cli
from paceline import job as jobs
from paceline.costs.hardware import Model, Profile, deviation
from paceline.costs.profile_file import dump
from paceline.errors import JobError
from paceline.plan.local_host import SAME_SPEED, local_plans
from tests.simulate.test_prediction import profile

NET = """
import torch
from torch import nn


def build():
    model = nn.Sequential(nn.Linear(64, 256), nn.ReLU(), nn.Linear(256, 10))
    return model, (torch.zeros(16, 64), torch.zeros(16, dtype=torch.long)), nn.functional.cross_entropy
"""
PARAMETERS = 64 * 256 + 256 + 256 * 10 + 10


@pytest.fixture
def net(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    monkeypatch.chdir(tmp_path)
    Path("net.py").write_text(NET)
    return "net.py:build"


def measured(threads: int = 2) -> Profile:
    model = Model("net.py:build", "cpu", PARAMETERS, 4 * PARAMETERS, threads, 0.004, 0.008, 0.001)
    return replace(profile(), models=(model,))


def test_every_job_that_train_can_run_is_there_from_the_fastest(net: str) -> None:
    plans = local_plans(net, measured(), 4)
    speeds = [plan.examples_per_s for plan in plans]
    assert all(speed >= later * (1 - SAME_SPEED) for i, speed in enumerate(speeds) for later in speeds[i:])
    as_fast = [plan.job.workers for plan in plans if plan.examples_per_s >= max(speeds) / (1 + SAME_SPEED)]
    assert plans[0].job.workers == min(as_fast)
    assert {plan.job.workers for plan in plans} == {1, 2, 4}
    assert {jobs.label(plan.job.when) for plan in plans} >= {"bsp", "quorum:3", "ssp:3"}
    assert {plan.job.servers.placement for plan in plans} == {"dedicated", "colocated"}
    assert {plan.job.via for plan in plans if plan.job.workers == 4} == {"servers", "allreduce"}
    assert all(plan.step.step_s > plan.step.compute_s > 0 for plan in plans)
    alone = next(p for p in plans if p.job.workers == 1 and p.job.overlap == "none")
    assert alone.examples_per_s == pytest.approx(16 / alone.step.step_s)
    assert alone.step.compute_s == pytest.approx(0.012, rel=0.01)  # both threads on both cores


def test_a_step_that_varies_makes_workers_wait(net: str) -> None:
    calm = measured()
    spread = {"forward_s": (0.003, 0.005), "backward_s": (0.006, 0.010)}
    shaky = replace(calm, models=(replace(calm.models[0], spread=spread),))
    assert shaky.models[0].jitter == pytest.approx(deviation(9.0, 12.0, 15.0))

    def waits(of: Profile) -> float:
        return next(p for p in local_plans(net, of, 2) if str(p).startswith("bsp, 2 workers, 1")).step.others_s

    assert waits(shaky) > waits(calm) + 1e-4


def test_a_model_that_was_not_measured_is_named(net: str) -> None:
    with pytest.raises(JobError, match=f"no model of {PARAMETERS} parameters"):
        local_plans(net, profile(), 2)
    with pytest.raises(JobError, match="measured host profile"):
        local_plans("24,2048,16,2048,51200", measured(), 2)


def test_the_command_on_a_profile_of_this_host(net: str, capsys: pytest.CaptureFixture[str]) -> None:
    dump(measured(), "hardware.toml")
    words = ["plan", net, "--on", "hardware.toml", "--devices", "2"]
    assert cli.run([*words, "--top", "3", "--out", "job.toml", "--script", "net.py:train"]) == 0
    said = capsys.readouterr().out
    assert "examples/s" in said
    assert jobs.load("job.toml").script.endswith("net.py:train")
    assert cli.run([*words, "--json"]) == 0
    rows = json.loads(capsys.readouterr().out)
    assert rows[0]["examples_per_s"] >= rows[-1]["examples_per_s"] * (1 - SAME_SPEED)
    assert cli.run([*words, "--out", "no/job.toml"]) == 2
    assert "cannot write" in capsys.readouterr().err
    assert cli.run(["plan", "--ledger", "runs"]) == 2
    assert "no ledger" in capsys.readouterr().err
    assert cli.run(["plan"]) == 2
    assert "needs a model and devices" in capsys.readouterr().err
