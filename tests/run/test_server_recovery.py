"""After a server is killed, the run restarts from its last checkpoint and reaches the same weights."""

import functools
import os
import signal
import threading
from pathlib import Path
from typing import Any

import pytest
import torch

import paceline
from paceline.errors import ServerLost
from paceline.protocol.lifecycle.supervision import MAX_RESTARTS
from tests.run.test_joining import end, python
from tests.support import killed, kills
from tests.support.kills import SETTINGS, Trial
from tests.support.models import mse, regression, small_model
from tests.support.raw_events import read, stream


@functools.cache
def undisturbed(place: Path) -> str:
    (place / "killed").touch()
    args = {"killed": str(place / "killed")}
    return kills.weights(paceline.launch(killed.train, **SETTINGS, runs=str(place), args=args, progress=False).folder)


TRIALS = [Trial("server", "bsp", 9, 0.02, 0), Trial("server, replicas = 1", "bsp", 15, 0.01, 1)]


@pytest.mark.parametrize("trial", TRIALS, ids=str)
def test_recovery_reaches_the_same_weights(
    trial: Trial, tmp_path: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    killer = threading.Thread(target=trial.kill, args=(tmp_path,))
    killer.start()
    args = {"killed": str(tmp_path / "killed")}
    run = paceline.launch(killed.train, **trial.settings(tmp_path), args=args, progress=False)
    killer.join()
    assert kills.examples(run.folder) == kills.expected()
    assert kills.weights(run.folder) == undisturbed(tmp_path_factory.getbasetemp())
    updates = killed.EPOCHS * killed.EXAMPLES // (2 * killed.BATCH)
    assert run.metrics["updates"] == updates
    if "replicas" in trial.victim:
        kinds = [event["kind"] for event in stream(run.folder / "events" / "server-0.jsonl", "update", "cut")]
        assert kinds == ["update", "cut"] * (updates - 1) + ["update"], "no update waits for more than one checkpoint"


@pytest.mark.parametrize("command", ["paceline join tests.support.killed:train", "joins_itself"])
def test_a_joined_worker_restarts_itself(command: str, tmp_path: Path) -> None:
    script = "import paceline, tests.support.killed\ntests.support.killed.train(paceline.join())"
    (tmp_path / "joins_itself.py").write_text(script)
    trial = Trial("server", "bsp", 9, 0.0, 1)
    settings = trial.settings(tmp_path) | {"workers": 1, "args": {"killed": str(tmp_path / "killed")}}
    with paceline.serve(**settings, progress=False) as served:
        joined = python(*command.split(), PACELINE_INVITATION=served.invitation, PYTHONPATH=str(tmp_path))
        trial.kill(tmp_path)
        run = served.wait()
    code, said = end(joined)
    assert code == 0
    assert "restarting this worker" in said
    assert "Traceback" not in said
    assert kills.examples(run.folder) == kills.expected()


class Deadly(torch.optim.SGD):
    """Ends the server that steps with it."""

    rebuild_on_servers = True

    def step(self, closure: Any = None) -> None:
        os.kill(os.getpid(), signal.SIGKILL)


def steps_deadly(worker: Any) -> None:
    model = small_model()
    optimizer = Deadly(model.parameters(), lr=0.1)
    model, optimizer, turns = worker.prepare(model, optimizer, range(10), shard=False)
    for _ in turns:
        mse(model, *regression(8)).backward()
        optimizer.step()


def test_a_server_that_dies_each_time_ends_the_run(tmp_path: Path) -> None:
    with pytest.raises(ServerLost, match="server 0 was killed by SIGKILL"):
        paceline.launch(
            steps_deadly, workers=1, save_every=5, on_failure="restart", runs=str(tmp_path), name="run", progress=False
        )
    events = read(tmp_path / "run" / "events" / "launcher.jsonl")
    assert [event["name"] for event in events if event["kind"] == "spawn"] == ["server-0", "worker-0"] * (
        MAX_RESTARTS + 1
    )
