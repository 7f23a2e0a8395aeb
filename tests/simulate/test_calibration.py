"""A run with a hardware profile records its predicted and measured step times."""

from __future__ import annotations

import io
import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from rich.console import Console

import paceline
from paceline.artifacts.report import summary_tables
from paceline.artifacts.report.summary import summarise
from paceline.costs.hardware import Model
from paceline.costs.profile_file import dump
from paceline.plan.measure.model_step import build
from paceline.plan.measure.parallel_compute import contended_speed
from paceline.plan.measure.run_overhead import in_run
from paceline.runtime.launch import launcher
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


def test_a_model_is_measured_beside_itself_and_in_a_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("net.py").write_text(NET)
    model = Model("net.py:build", "cpu", 64 * 64 + 64, 4 * (64 * 64 + 64), 1, 1e-4, 2e-4, 1e-4)
    built = build("net.py:build")
    assert 0 < contended_speed("net.py:build", built, 2, 0.2) <= 1
    assert contended_speed("net.py:build", built, 1, 0.2) == 1
    found = in_run("net.py:build", model, replace(profile(), models=(model,)), 0.2)
    assert found.in_run is not None
    assert found.in_run.computing > 0
    assert found.in_run.exchange > 0
    assert 0 <= found.in_run.worker_s < 1
    assert 0 <= found.in_run.server_s < 1
    assert found.crowded is not None
    assert found.crowded >= 1


def test_a_run_with_a_profile_gets_its_line(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    dump(profile(), "hardware.toml")
    run = paceline.launch(train, workers=1, when="ssp:1", threads=1, progress=False)
    (line,) = [json.loads(text) for text in Path("runs/ledger.jsonl").read_text().splitlines()]
    assert line["run"] == run.folder.name
    assert line["axes"]["policy"] == "ssp:1"
    assert {"step_s", "bytes_in", "bytes_out", "worker_peak_bytes"} <= line["errors"].keys()
    assert line["predicted"]["bytes_out"] == line["measured"]["bytes_out"]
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
