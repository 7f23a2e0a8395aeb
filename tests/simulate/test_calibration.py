"""A run with a hardware profile records its predicted and measured step times."""

import io
import json
from pathlib import Path
from typing import Any

import pytest
import torch
from rich.console import Console

import paceline
from paceline.costs.profile_file import dump, load
from paceline.monitor.report import summary_tables
from paceline.plan.measure import host_profile, short_run
from paceline.run.launcher import launcher
from paceline.store.events.summary import summarise
from tests.simulate.test_prediction import profile
from tests.support.models import mse, regression, small_model


def train(worker: Any) -> None:
    model = small_model()
    model, optimizer = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1))
    for _ in range(8):
        mse(model, *regression()).backward()
        optimizer.step()
        optimizer.zero_grad()


NET = """
import torch
from torch import nn


def build():
    return nn.Linear(64, 64), (torch.zeros(16, 64), torch.zeros(16, dtype=torch.long)), nn.functional.cross_entropy
"""


def test_a_measured_profile_predicts_a_run_of_its_model(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("net.py").write_text(NET)
    for budget in ("BUDGET_S", "SERVING_S", "RUN_S"):
        monkeypatch.setattr(host_profile, budget, 0.1)
    dump(host_profile.measure("here", script="net.py:build"), "hardware.toml")
    found = load("hardware.toml")
    assert [exchange.name for exchange in found.exchanges] == ["shm", "unix", "tcp"]
    assert found.exchange("shm").stage.byte_s == 0 < found.exchange("tcp").stage.byte_s
    assert min(found.serving.worker_bytes, found.serving.server_bytes) > 10**7
    assert all(model.in_run is not None for model in found.models)
    run = paceline.launch(short_run.train, workers=1, progress=False, args={"script": "net.py:build", "seconds": 0})
    assert run.metrics["calibration"]["computing"] == "profile"
    assert abs(run.metrics["calibration"]["errors"]["worker_peak_bytes"]) < 0.2


def test_a_split_model_is_predicted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    dump(profile(), "hardware.toml")
    run = paceline.launch(train, workers=1, fsdp=2, threads=1, progress=False)
    assert "step_s" in run.metrics["calibration"]["errors"]
    assert "worker_peak_bytes" not in run.metrics["calibration"]["errors"]


def test_a_run_with_a_profile_gets_its_line(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    dump(profile(), "hardware.toml")
    run = paceline.launch(train, workers=1, when="ssp:1", threads=1, progress=False)
    (line,) = [json.loads(text) for text in Path("runs/ledger.jsonl").read_text().splitlines()]
    assert line["run"] == run.folder.name
    assert line["axes"]["policy"] == "ssp:1"
    assert {"step_s", "bytes_in", "bytes_out", "worker_peak_bytes"} <= line["errors"].keys()
    assert line["predicted"]["bytes_out"] == pytest.approx(line["measured"]["bytes_out"], abs=400)
    assert run.metrics["calibration"]["computing"] == "run"  # the profile has no such model
    console = Console(width=140, record=True, file=io.StringIO())
    summary_tables.show(summarise(run.folder), console)
    assert "predicted and measured" in console.export_text()


def test_a_run_without_one_is_as_before(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(launcher, "MAX_WORKERS_PER_CORE", 0)
    run = paceline.launch(train, workers=1, threads=1)
    assert "1 workers share" in capsys.readouterr().err
    assert not Path("runs/ledger.jsonl").exists()
    assert 0 <= run.metrics["stolen"] < 1
    assert run.metrics["calibration"] is None
