"""An unmodified Trainer finishes with the plain command's weights while its second machine comes and goes."""

import shutil
import signal
from pathlib import Path

import pytest
import torch

from tests.integrations.programs import write_project
from tests.integrations.test_unmodified import weights
from tests.support.processes import descendants, signal_all
from tests.support.raw_events import stream
from tests.support.terminals import Terminal, execute

pytestmark = pytest.mark.timeout(900)

COMMAND = "python with_trainer.py out 4"
EPOCHS = "20"

STEP_S = "2"
"""At this pace, the remaining steps repay a restart many times over."""


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    write_project(folder := tmp_path_factory.mktemp("project"))
    execute(folder, COMMAND.replace("out", "plain"), EPOCHS=EPOCHS)
    return folder


@pytest.mark.parametrize("way", ["--turns 1,1", "--pipeline 2"])
def test_a_second_machine_is_killed_returns_and_is_killed_for_good(project, tmp_path, way):
    here, there = (Path(shutil.copytree(project, tmp_path / name)) for name in ("here", "there"))
    folder = here / "runs/r"
    variables = {"EPOCHS": EPOCHS, "STEP_S": STEP_S, "HURRY": str(tmp_path / "hurry")}

    def restarts(cause):
        return [each for each in stream(folder / "events/launcher.jsonl", "again") if cause in each["lost"]]

    def train(steps):
        log = here / "out/steps.txt"

        def steps_made():
            return len(log.read_text().split()) if log.exists() else 0

        before = steps_made()
        run.wait_for(lambda: steps_made() >= before + steps)

    settings = f"--machines 1:2 {way} --listen 127.0.0.1:0 --name r --reconnect-s 2 --save-every 2"
    with Terminal(here, f"paceline run {settings} -- {COMMAND}", **variables) as run:
        run.wait_for((folder / "invitation").exists)
        for count in 1, 2:
            with Terminal(there, f"paceline join {folder}/invitation", **variables) as joiner:
                run.wait_for(lambda: "paceline: training" in joiner.output)
                train(steps=2)
                signal_all([joiner.process.pid, *descendants(joiner.process.pid)], signal.SIGKILL)
            run.wait_for(lambda count=count: len(restarts("was lost")) == count)
            train(steps=1)
        (tmp_path / "hurry").touch()
        said = run.expect_exit()
    torch.testing.assert_close(weights(here / "out"), weights(project / "plain"), rtol=0, atol=1e-5)
    assert restarts("has joined")
    assert all(each["how"].endswith("repeating 0 updates") for each in restarts("has joined"))
    assert "Traceback" not in said
    if "turns" in way:  # Only a loss while Trainer evaluates or saves costs more than the current step.
        for each in restarts("was lost"):
            assert each["how"].endswith("repeating 0 updates") or "between two steps" in each["lost"]
