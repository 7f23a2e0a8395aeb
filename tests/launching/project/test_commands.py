"""`serve --offer-project` and `join --fetch` as a user types them."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

import paceline
from paceline import cli
from paceline.launching import detach
from tests.launching.project.test_listing import write
from tests.support.machines import Machines, saved_updates
from tests.support.models import HANGS_S, wait_for

QUESTION = "and run this?"

FAR_AWAY = "from paceline.links import transport\ntransport.host = lambda: 'far away'\n"
"""As `sitecustomize`, this keeps a machine from using the run folder, even after it has restarted."""


@pytest.fixture
def machines(project, tmp_path):
    write(tmp_path / "site/sitecustomize.py", text=FAR_AWAY)
    with Machines(tmp_path) as started:
        yield started


def fetch(machines, *flags, typed=""):
    write(machines.root / "typed", text=typed)
    write(invitation := machines.root / "far/invited", text=machines.invitation)
    invitation.chmod(0o600)
    env = os.environ | {"PYTHONPATH": f"{Path(__file__).parents[3]}:{machines.root}/site"}
    words = [sys.executable, "-m", "paceline", "join", "--fetch", "invited", *flags]
    with (machines.root / "typed").open() as stdin, (machines.root / "far/output").open("a") as output:
        process = subprocess.Popen(words, stdin=stdin, stdout=output, stderr=output, cwd=invitation.parent, env=env)
    machines.callback(lambda: print(machines.output("far")))
    machines.callback(process.wait, HANGS_S)
    machines.callback(process.kill)
    return process


@pytest.mark.timeout(900)
def test_an_empty_machine_is_asked_once_through_a_restart_and_a_resume(machines):
    flags = "--script", "train.py:train", "--machines", 2, "--pipeline", 2, "--micro-batches", 1, "--args.dropout", 0
    server = machines.serve("--offer-project", "--args.epochs", 3, *flags)
    near, far = machines.join("server", log="joined"), fetch(machines, typed="y\n")
    machines.wait_until_training()
    near.terminate()
    near.wait(HANGS_S)
    wait_for(lambda: "restarting the script" in machines.output("far"))
    (machines.root / "slow-0").unlink()
    near = machines.join("server", log="joined")
    machines.wait_until_training()
    server.send_signal(signal.SIGINT)
    assert [process.wait(HANGS_S) for process in (server, near, far)] == [130, 0, 0]
    assert list(machines.root.glob("far/runs/.stages/*/*"))

    write("out/model.bin")
    machines.hurry()
    server = machines.start("server", "-m", "paceline", "serve", "--resume", "runs/r")
    machines.read_invitation(machines.folder)
    near, far = machines.join("server", log="joined"), fetch(machines)
    assert [process.wait(HANGS_S) for process in (far, near, server)] == [0, 0, 0]
    assert machines.output("far").count(QUESTION) == len(list(machines.root.glob("far/server-*"))) == 1
    machines.assert_uninterrupted_result(paceline.Run(machines.folder), machines=2, pipeline=2, micro_batches=1)


def test_a_detached_join_asks_in_the_foreground_and_keeps_relative_paths(machines):
    server = machines.serve("--offer-project", "--script", "train.py", "--workers", 1, "--save-every", 4)
    assert fetch(machines, "--detach", "--mirror", "copy", typed="y\n").wait(HANGS_S) == 0
    (log,) = machines.root.glob("far/runs/join-*.log")
    machines.callback(lambda: (pid := detach.process_of(log)) and os.kill(pid, signal.SIGKILL))
    wait_for(lambda: saved_updates(machines.root / "far/copy"))
    machines.hurry()
    assert server.wait(HANGS_S) == 0
    assert QUESTION in machines.output("far")


@pytest.mark.parametrize("words", ["serve --sites a,b --offer-project", "join train.py:train --key a.key --fetch"])
def test_a_federation_has_neither_switch(words, project, capsys):
    assert cli.run(["federate", *words.split()]) == 2
    assert words.rpartition("--")[2] in capsys.readouterr().err.replace("_", "-")


def test_fetching_does_not_import_torch():
    code = "import sys, paceline.cli.entry_point, paceline.cli.fetch; assert 'torch' not in sys.modules"
    subprocess.run([sys.executable, "-c", code], check=True, timeout=HANGS_S)
