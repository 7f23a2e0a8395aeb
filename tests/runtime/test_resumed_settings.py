"""A resumed run keeps its saved arguments and settings, or says which of them it has lost."""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

import pytest
import torch

import paceline
from paceline import cli
from paceline.artifacts import resumed_settings
from paceline.job import Job

SCRIPT = f"{__file__}:train"
SETTINGS = {"workers": 1, "threads": 1, "save_every": 2, "name": "run", "progress": False}
LOST = "the run resumes without"


def train(worker):
    """Subtract the learning rate from one weight four times, and four more times once a file exists."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--lr", type=float, default=1.0)
    model = torch.nn.ParameterDict({"weight": torch.zeros(())})
    model, optimizer = worker.prepare(model, torch.optim.SGD(model.parameters(), parser.parse_known_args()[0].lr))
    for _ in worker.steps(8 if Path("longer").exists() else 4):
        (1 * model.weight).backward()
        optimizer.step()
        optimizer.zero_grad()


@pytest.fixture(autouse=True)
def _own_process_state(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "argv", ["program.py"])
    monkeypatch.setattr(sys, "path", sys.path[:])
    monkeypatch.setitem(sys.modules, "__main__", sys.modules["__main__"])


def weight():
    return paceline.Run("runs/run").weights()["weight"].item()


@pytest.mark.parametrize("route", ["path", "function", "debug", "command"])
def test_given_arguments_survive_a_resume(route, capfd):
    paceline.launch(train if route == "function" else SCRIPT, argv=["--lr", "0.25"], **SETTINGS)
    Path("longer").touch()
    sys.argv.append("--continue")
    if route == "command":
        assert cli.run(["train", "--resume", "runs/run"]) == 0
    else:
        paceline.launch(train if route == "function" else SCRIPT, resume="runs/run", debug=route == "debug")
    assert weight() == -2
    assert LOST not in capfd.readouterr().err


def test_a_function_that_took_the_command_line_takes_the_current_one(capfd):
    sys.argv += ["--lr", "0.25"]
    paceline.launch(train, **SETTINGS)
    Path("longer").touch()
    del sys.argv[1:]
    assert paceline.launch(train, resume="runs/run").job.argv == []
    assert f"{LOST} the argument --lr," in capfd.readouterr().err


@pytest.mark.parametrize(
    ("saved", "now", "dropped"),
    [
        ({"argv": ["--epochs", "2"]}, {"argv": ["--epochs=4", "--resume"]}, []),
        ({"argv": ["--token", "secret", "-v"]}, {}, ["the argument --token", "the argument -v"]),
        ({"argv": ["data.csv"]}, {}, ["a positional argument"]),
        ({"command": ["python", "a.py", "lr=1"]}, {"command": ["python3", "a.py"]}, ["the argument lr"]),
        ({"args": {"lr": 1, "epochs": 1}}, {"args": {"epochs": 2}}, ["args.lr"]),
        ({"precision": "bf16", "seed": 1, "workers": 4}, {"seed": 2}, ["precision = bf16"]),
    ],
)
def test_what_falls_back_to_its_default_is_named(saved, now, dropped):
    assert resumed_settings.dropped(Job(SCRIPT, **saved), Job(SCRIPT, **now)) == dropped
