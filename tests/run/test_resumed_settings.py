"""A resumed run keeps its saved arguments and settings, or stops with those that differ."""

import argparse
import sys
from pathlib import Path

import pytest
import torch

import paceline
from paceline import cli
from paceline.errors import JobError
from paceline.job import Job
from paceline.store import resumed_settings

SCRIPT = f"{__file__}:train"
SETTINGS = {"workers": 1, "threads": 1, "save_every": 2, "name": "run", "progress": False}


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
def test_given_arguments_survive_a_resume(route):
    paceline.launch(train if route == "function" else SCRIPT, argv=["--lr", "0.25"], **SETTINGS)
    Path("longer").touch()
    sys.argv.append("--continue")
    if route == "command":
        assert cli.run(["train", "--resume", "runs/run"]) == 0
    else:
        paceline.launch(train if route == "function" else SCRIPT, resume="runs/run", debug=route == "debug")
    assert weight() == -2


def test_a_function_that_took_the_command_line_takes_the_current_one():
    sys.argv += ["--lr", "0.25"]
    paceline.launch(train, **SETTINGS)
    Path("longer").touch()
    del sys.argv[1:]
    with pytest.raises(JobError, match="would resume without the argument --lr"):
        paceline.launch(train, resume="runs/run")
    assert weight() == -1
    assert paceline.launch(train, resume="runs/run", accept_changes=True).job.argv == []
    assert not paceline.Run("runs/run").job.accept_changes, "the next resume must ask again"


@pytest.mark.parametrize(
    ("saved", "now", "found"),
    [
        ({"argv": ["--epochs", "2"]}, {"argv": ["--epochs=4", "--resume"]}, []),
        (
            {"argv": ["--warmup_steps", "2"]},
            {"argv": ["--warmup_steps", "4"]},
            ["with another value of --warmup_steps"],
        ),
        ({"argv": ["--token", "secret", "-v"]}, {}, ["without the argument --token", "without the argument -v"]),
        (
            {"command": ["python", "a.py", "data.csv"]},
            {"command": ["python", "a.py", "b.csv", "-v"]},
            ["with other positional arguments", "with the new argument -v"],
        ),
        ({"argv": ["start", "--lr=1"]}, {"argv": ["continue", "--lr=1", "--from", "runs/r"]}, []),
        ({"command": ["python", "a.py", "lr=1"]}, {"command": ["python3", "a.py"]}, ["without the argument lr"]),
        ({"args": {"lr": 1, "epochs": 1}}, {"args": {"epochs": 2}}, ["without args.lr"]),
        ({"precision": "bf16", "seed": 1, "workers": 4}, {"seed": 2}, ["without precision = bf16"]),
    ],
)
def test_lost_settings_and_changed_arguments_are_named(saved, now, found):
    assert resumed_settings.changes(Job(SCRIPT, **saved), Job(SCRIPT, **now)) == found
