"""What the user of a joined machine sees, and how `paceline stop` ends a detached one."""

import contextlib
import os
import platform
import signal

import pytest

from paceline import cli
from paceline.errors import ScriptError
from paceline.launching import detach
from paceline.launching.script import loading
from tests.support.machines import TARGET, Machines, saved_updates
from tests.support.models import HANGS_S, wait_for


def test_stop_makes_a_detached_joiner_leave_and_the_run_pauses(tmp_path, capsys):
    with Machines(tmp_path) as machines:
        machines.serve("--workers", 1)
        join = "-m", "paceline", "join", "--detach", TARGET
        assert machines.start("worker", *join, PACELINE_INVITATION=machines.invitation).wait(HANGS_S) == 0
        (log,) = tmp_path.glob("worker/runs/join-*.log")
        machines.callback(lambda: (pid := detach.process_of(log)) and os.kill(pid, signal.SIGKILL))
        machines.wait_until_training()
        wait_for(lambda: "paceline: training\n" in log.read_text())
        with contextlib.chdir(tmp_path / "worker"):
            assert [cli.run(["stop"]), cli.run(["stop"])] == [0, 2]
        assert "has left its run" in capsys.readouterr().out
        assert saved_updates(machines.folder)
        wait_for(lambda: "paceline: paused: waiting for" in machines.output("server"))


def test_a_reused_process_id_is_not_taken_for_a_joiner(tmp_path):
    (log := tmp_path / "join-a.log").touch()
    log.with_suffix(".pid").write_text(f"{os.getsid(0)} {platform.node()}")
    assert detach.process_of(log) is None


def test_a_script_that_joins_by_itself_is_told_to_run_with_python(tmp_path):
    (script := tmp_path / "main.py").write_text("import paceline\nworker = paceline.join()\ndef train(): ...\n")
    with pytest.raises(ScriptError, match="above the line where it starts or joins a run") as raised:
        loading.verify(loading.parse(str(script)))
    assert raised.value.fix.startswith("run such a script with python")
