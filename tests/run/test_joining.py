"""Separately started workers join a served run."""

import os
import re
import signal
import stat
import subprocess
import sys
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch

import paceline
from paceline import cli, errors
from paceline.config.cpu_count import cores
from paceline.errors import AddressError, AuthError, Interrupted, NoPlace
from paceline.launching.cluster import credentials, invitation
from paceline.launching.processes.interpreter import THREADS
from paceline.run.api.serve import Serving
from paceline.run.launcher import script_restart
from tests.scripts import trains
from tests.support.models import wait_for
from tests.support.raw_events import read
from tests.support.warm_python import WarmPython

ROOT = Path(__file__).parents[2]


def settings(tmp_path: Path, **more: Any) -> dict[str, Any]:
    return {"runs": str(tmp_path), "name": "served", "threads": 1, "lease_s": 1000, "progress": False} | more


def python(*words: str, **variables: str) -> WarmPython:
    """A process of its own, as on another machine."""
    return WarmPython(["-m", *words], cwd=ROOT, env=os.environ | variables)


def new_python(*words: str, **variables: str) -> subprocess.Popen[str]:
    """A process that starts exactly as a user's does."""
    command = [sys.executable, "-m", *words]
    return subprocess.Popen(command, cwd=ROOT, env=os.environ | variables, stderr=subprocess.PIPE, text=True)


def end(process: WarmPython | subprocess.Popen[str]) -> tuple[int, str]:
    """Return the exit code and stderr, without the passing states, of which timing decides how many are seen."""
    _, said = process.communicate(timeout=200)
    return process.returncode, re.sub(r"(?m)^paceline: (starting|training|paused|saving|stopping)(: .*)?\n", "", said)


def joined(served: Serving, rank: int, least: int) -> str:
    """What a worker that has joined says, and nothing else."""
    workers = f"{least} worker{'s' * (least > 1)}"
    return (
        f"paceline: joined {served.folder} as worker {rank}; training begins with {workers}\n"
        "paceline: done: the script has ended. "
        "The final weights go to served/model.safetensors in the server's runs folder\n"
    )


def test_a_plain_script_and_a_function_train_as_launched_workers_do(tmp_path: Path) -> None:
    """One is a plain script, one a function on the command line; over TLS, as from another host. The weights are
    bitwise those of `launch`."""
    with paceline.serve(workers=2, tls="on", **settings(tmp_path)) as served:
        place = served.invitation.partition(":")[2].partition("#")[0]
        assert served.invitation.startswith(f"tls:{place}#")
        script = new_python("tests.scripts.joins", PACELINE_INVITATION=served.invitation)
        wait_for(lambda: (served.folder / "events" / "worker-0.jsonl").exists())
        command = new_python(
            "paceline", "join", place, "tests.scripts.trains:fit", PACELINE_INVITATION=served.invitation
        )
        run = served.wait()
    assert [end(process) for process in (script, command)] == [(0, joined(served, rank, 2)) for rank in range(2)]
    launched = paceline.launch(trains.fit, workers=2, **settings(tmp_path, name="launched"))
    ours, theirs = run.weights(), launched.weights()
    assert all(torch.equal(ours[name], theirs[name]) for name in theirs)
    assert [row["status"] for row in run.metrics["workers"]] == ["finished"] * 2
    assert run.metrics["updates"] == launched.metrics["updates"]


def test_the_summary_waits_for_a_joined_worker_that_is_slow_to_leave(tmp_path):
    with paceline.serve(workers=1, **settings(tmp_path)) as served:
        script = python("tests.scripts.joins", "lingers", PACELINE_INVITATION=served.invitation)
        run = served.wait()
    assert end(script) == (0, joined(served, 0, 1))
    assert [row["status"] for row in run.metrics["workers"]] == ["finished"]


def test_workers_that_join_on_one_host_share_its_cores(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in THREADS:
        monkeypatch.delenv(name, raising=False)
    with paceline.serve(workers=2, **settings(tmp_path, threads=0)) as served:
        scripts = [python("tests.scripts.joins", PACELINE_INVITATION=served.invitation) for _ in range(2)]
        served.wait()
    assert sorted(end(script) for script in scripts) == [(0, joined(served, rank, 2)) for rank in range(2)]
    events = [event for rank in range(2) for event in read(served.folder / "events" / f"worker-{rank}.jsonl")]
    logged = [event["values"] for event in events if event["kind"] == "log"]
    assert [values["threads"] for values in logged if "threads" in values] == [max(1, cores() // 2)] * 2


def test_workers_come_and_go_while_others_train(tmp_path: Path) -> None:
    """One comes in the middle and is ended by Ctrl-C, one fails: the first trains on, until the run is ended."""
    args = {"epochs": 10**6, "sleep_s": 0.01}
    with paceline.serve(workers="1:3", args=args, **settings(tmp_path)) as served:
        events = served.folder / "events" / "server-0.jsonl"

        def count(rank: int) -> int:
            return sum(
                part[0] == rank for event in read(events) if event["kind"] == "update" for part in event["parts"]
            )

        def start(*words: str) -> WarmPython:
            return python("tests.scripts.joins", *words, PACELINE_INVITATION=served.invitation)

        first = start()
        wait_for(lambda: count(0) > 2)
        second, third = start(), start("fails")
        wait_for(lambda: count(1) + count(2) > 2)
        assert "ValueError: a bug" in end(third)[1]
        second.send_signal(signal.SIGINT)
        code, said = end(second)
        assert "KeyboardInterrupt" in said
        assert code in (-signal.SIGINT, 130)
        before = count(0)
        wait_for(lambda: count(0) > before + 2)
        served.stop()
        code, said = end(first)
        assert code == 130
        greeting, *warnings, last = said.splitlines(keepends=True)
        assert greeting + last == joined(served, 0, 1).replace("done: ", "done: training was stopped, and ")
        (stopped,) = (line for line in warnings if "stopped on the machine that started it" in line)
        warnings.remove(stopped)
        if warnings:  # A newcomer can leave an epoch's last step with fewer batches than workers.
            (warning,) = warnings
            assert "worker 0 has no batch for an epoch's last step" in warning
            assert count(0) < sum(event["kind"] == "update" for event in read(events))
    with pytest.raises(Interrupted):
        served.wait()
    run = paceline.Run(served.folder)
    assert run.weights()
    assert run.metrics["status"] == "interrupted"
    whole = [epoch for epoch in run.metrics["epochs"] if epoch["examples"]]
    assert whole
    assert all(epoch["used"] == epoch["examples"] == 96 for epoch in whole)


def test_only_its_owner_can_read_an_invitation(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with paceline.serve(**settings(tmp_path)) as served:
        kept = served.folder / invitation.FILE
        private = [kept, served.folder / credentials.FILE]
        assert [stat.S_IMODE(path.stat().st_mode) for path in private] == [0o600] * 2
        assert cli.run(["invite", str(served.folder)]) == 0
        assert capsys.readouterr().out.strip() == served.invitation
        token = served.invitation.rpartition("/")[2]
        others = [path for path in served.folder.rglob("*") if path.is_file() and path not in private]
        assert others
        assert not any(token in path.read_text() for path in others)
    assert not any(path.exists() for path in private)
    assert cli.run(["invite", str(served.folder)]) == 2
    assert cli.run(["join", served.invitation]) == 7  # on a command line, all could read it


def test_serve_needs_no_script(capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.run(["serve", "--workers", "0"]) == 2  # which says what is wrong with that, and asks for no script
    assert "workers = 0" in capsys.readouterr().err


def test_join_errors_name_their_cause(tmp_path: Path) -> None:
    with paceline.serve(workers=1, **settings(tmp_path)) as served:
        invited = invitation.Invitation.read(served.invitation)
        with pytest.raises(AuthError, match="token"):
            paceline.join(str(invitation.Invitation(invited.address, b"another")))
        with pytest.raises(AuthError, match="neither an invitation"):
            paceline.join("what?")
        with pytest.raises(AuthError, match="nor an existing file"):
            paceline.join("runs/another/invitation")
        with pytest.raises(NoPlace, match="cannot join as rank 5"):
            paceline.join(served.invitation, rank=5)
        with paceline.join(served.invitation), pytest.raises(NoPlace, match="full"):
            paceline.join(served.invitation)
    with pytest.raises(AddressError, match="ECONNREFUSED"):
        paceline.join(served.invitation)


def test_a_first_attempt_to_join_waits_only_for_a_run_that_is_restarting() -> None:
    slot = mock.sentinel.slot
    with mock.patch.object(script_restart, "acquire_slot") as acquire:
        acquire.side_effect = [errors.RunRestarting(""), errors.AddressError(""), slot, errors.RunOver(""), slot]
        assert script_restart.wait_for_slot("", -1, wait_s=0) is slot
        with pytest.raises(errors.RunOver):
            script_restart.wait_for_slot("", -1, wait_s=0)
