"""When real processes crash or hang, the run continues or raises a clear error, and no process is leaked."""

import functools
import json
import os
import signal
import subprocess
import sys
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

import paceline
from paceline.errors import JobError, PacelineError, ServerLost, TrainError, WorkerLost
from paceline.launching.processes.spec import ProcessSpec
from paceline.protocol.lifecycle import supervision
from paceline.run.launcher import launched_process
from paceline.run.launcher import launcher as local_launcher
from paceline.run.launcher.threads import launch_threads
from tests.scripts import ends_early, trains
from tests.support.models import HANGS_S, wait_for
from tests.support.raw_events import read
from tests.support.warm_python import WarmPython


def pids(folder: Path) -> list[int]:
    return [e["pid"] for e in read(folder / "events" / "launcher.jsonl") if e["kind"] == "spawn"]


def is_alive(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()[0] != "Z"
    except FileNotFoundError, ProcessLookupError:
        return False


def parent_of(pid: int) -> int:
    with open(f"/proc/{pid}/stat") as file:
        return int(file.read().rsplit(")", 1)[1].split()[1])


def used_positions(folder: Path) -> Counter[int]:
    """How often each position of the epoch's order is in an update."""
    updates = [e for e in read(folder / "events" / "server-0.jsonl") if e["kind"] == "update"]
    return Counter(i for e in updates for start, stop in e["ranges"] for i in range(start, stop))


def settings(tmp_path: Path, **more: Any) -> dict[str, Any]:
    """With a lease that no test lives to see the end of: what is lost is noticed by its process or its link."""
    return {"workers": 3, "servers": 1, "runs": str(tmp_path), "name": "run", "lease_s": 1000, "progress": False} | more


@pytest.mark.parametrize(("when", "batches"), [("asp", [4, 4, 4]), ("bsp", [9, 2, 5])])
def test_a_killed_worker_is_left_behind_and_every_example_is_used_once(
    tmp_path: Path, when: str, batches: list[int]
) -> None:
    args = {"marker": str(tmp_path / "died"), "batches": batches}
    run = paceline.launch(trains.die, **settings(tmp_path, when=when, on_failure="continue", args=args))
    assert (tmp_path / "died").exists()
    assert used_positions(run.folder) == Counter(range(96))
    epochs = [e for e in read(run.folder / "events" / "server-0.jsonl") if e["kind"] == "epoch"]
    assert [(e["used"], e["skipped"], e["examples"]) for e in epochs] == [(96, 0, 96)]
    assert not any(is_alive(pid) for pid in pids(run.folder))


def test_a_killed_worker_starts_again_and_joins(tmp_path: Path) -> None:
    args = {"marker": str(tmp_path / "died")}
    run = paceline.launch(trains.die, **settings(tmp_path, when="ssp:2", on_failure="restart", args=args))
    assert used_positions(run.folder) == Counter(range(96))
    joins = [
        (e["worker"], e["incarnation"]) for e in read(run.folder / "events" / "server-0.jsonl") if e["kind"] == "join"
    ]
    assert (1, 0) in joins
    assert [
        p
        for p in read(run.folder / "events" / "launcher.jsonl")
        if p.get("name") == "worker-1" and p["kind"] == "spawn"
    ][1:]


@pytest.mark.parametrize(("when", "on_failure"), [("bsp", "continue"), ("bsp", "restart"), ("ssp:1", "restart")])
def test_a_worker_that_is_killed_between_two_optimizers_steps(tmp_path: Path, when: str, on_failure: str) -> None:
    """What its first optimizer has used counts; nobody waits for its second one."""
    args = {"marker": str(tmp_path / "died")}
    run = paceline.launch(trains.die_between_steps, **settings(tmp_path, when=when, on_failure=on_failure, args=args))
    assert (tmp_path / "died").exists()
    assert used_positions(run.folder) == Counter(dict.fromkeys(range(96), 2))


def test_workers_start_again_however_they_died_but_not_after_an_error(tmp_path: Path) -> None:
    """By `exit` of a native library, with or without a code, or by a signal of their own."""
    args = {"marker": str(tmp_path / "ended")}
    run = paceline.launch(trains.end_once, **settings(tmp_path, when="asp", on_failure="restart", args=args))
    assert used_positions(run.folder) == Counter(range(96))
    started = Counter(e["name"] for e in read(run.folder / "events" / "launcher.jsonl") if e["kind"] == "spawn")
    assert started == {"server-0": 1, "worker-0": 2, "worker-1": 2, "worker-2": 2}
    with pytest.raises(TrainError, match="a bug"):
        paceline.launch(
            trains.raises, **settings(tmp_path, name="raises", on_failure="restart", args={"when": "after"})
        )
    assert len(pids(tmp_path / "raises")) == 4


@pytest.mark.parametrize(
    ("on_failure", "ends", "error"),
    [("stop", 1, "code 3"), ("continue", 1, ""), ("restart", 1, ""), ("restart", 99, "3")],
)
def test_a_worker_that_dies_while_the_script_is_loaded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, on_failure: str, ends: int, error: str
) -> None:
    """It ends the run at once, is left behind, or is started again; but not for ever."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "ends").write_text(str(ends))
    begin = functools.partial(
        paceline.launch, ends_early.fit, **settings(tmp_path, on_failure=on_failure, start_s=1000)
    )
    if error:
        with pytest.raises(PacelineError, match=error):
            begin()
    else:
        assert used_positions(begin().folder) == Counter(range(96))
        assert len(pids(tmp_path / "run")) == (5 if on_failure == "restart" else 4)


@pytest.mark.parametrize("on_failure", ["stop", "restart"])
def test_a_worker_that_dies_before_it_has_connected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, on_failure: str
) -> None:
    """As when memory runs out: killed before it was told what to be."""
    start, killed = launched_process._start, []

    def start_and_kill(spec: ProcessSpec, *rest: Any) -> launched_process.Child:
        child = start(spec, *rest)
        if (spec.role, spec.index, spec.incarnation) == ("worker", 1, 0):
            child.send_signal(signal.SIGKILL)
            killed.append(child.pid)
        return child

    monkeypatch.setattr(launched_process, "_start", start_and_kill)
    begin = functools.partial(paceline.launch, trains.fit, **settings(tmp_path, on_failure=on_failure, start_s=1000))
    if on_failure == "stop":
        with pytest.raises(TrainError, match=r"worker-1: killed by SIGKILL.*log"):
            begin()
    else:
        assert used_positions(begin().folder) == Counter(range(96))
    assert len(killed) == 1


def test_a_killed_worker_raises_worker_lost(tmp_path: Path) -> None:
    with pytest.raises(WorkerLost, match=r"worker 1 .*SIGKILL"):
        paceline.launch(trains.die, **settings(tmp_path, args={"marker": str(tmp_path / "died")}))
    assert not any(is_alive(pid) for pid in pids(tmp_path / "run"))


def test_a_stopped_worker_is_lost_after_its_lease(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(supervision, "GRACE_S", 0.5)  # One worker never exits by itself.
    args = {"marker": str(tmp_path / "died"), "signal": "SIGSTOP"}
    with pytest.raises(WorkerLost, match=r"worker 1 .*silent for .*lease 2 s"):
        paceline.launch(trains.die, **settings(tmp_path, lease_s=2, args=args))
    assert not any(is_alive(pid) for pid in pids(tmp_path / "run"))


@pytest.mark.parametrize("server", [0, 1])
def test_a_killed_server_is_detected_before_its_lease_expires(tmp_path: Path, server: int) -> None:
    with pytest.raises(ServerLost, match=rf"server {server} .*SIGKILL") as caught:
        paceline.launch(trains.kill_server, **settings(tmp_path, workers=2, servers=2, args={"server": server}))
    assert caught.value.exit_code == 4
    assert not any(is_alive(pid) for pid in pids(tmp_path / "run"))


def test_a_long_evaluation_does_not_time_out(tmp_path: Path) -> None:
    run = paceline.launch(trains.long_evaluation, **settings(tmp_path, workers=2, lease_s=1, args={"seconds": 2.5}))
    assert used_positions(run.folder) == Counter(range(96))


@pytest.mark.parametrize("when", ["before", "after"])
def test_a_bug_in_the_script_ends_the_run_with_its_traceback(tmp_path: Path, when: str) -> None:
    with pytest.raises(TrainError, match=r"worker 1: ValueError: a bug") as caught:
        paceline.launch(trains.raises, **settings(tmp_path, workers=2, args={"when": when}))
    assert caught.value.exit_code == 1
    assert "ValueError: a bug" in (tmp_path / "run" / "log" / "worker-1.log").read_text()


LAUNCHER = """
import sys, paceline
from tests.scripts import trains
if __name__ == "__main__":
    paceline.launch(trains.fit, workers=2, servers=1, runs=sys.argv[1], name="run", progress=False,
                    args={"sleep_s": 0.05, "epochs": 1000})
"""


@pytest.mark.parametrize(("number", "code"), [(signal.SIGKILL, -9), (signal.SIGTERM, 143), (signal.SIGINT, 130)])
def test_nothing_survives_the_launcher(tmp_path: Path, number: signal.Signals, code: int) -> None:
    script = tmp_path / "launcher.py"
    script.write_text(LAUNCHER)
    env = os.environ | {"PYTHONPATH": os.getcwd()}
    cli = [sys.executable, "-m", "paceline", "train", "tests.scripts.trains:fit", "--args.sleep_s", "0.05"]
    cli += ["--args.epochs", "1000", "--workers", "2", "--runs", str(tmp_path), "--name", "run"]
    command = [sys.executable, str(script), str(tmp_path)] if number == signal.SIGKILL else cli
    launcher = subprocess.Popen(command, env=env, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    folder = tmp_path / "run"
    try:
        path = folder / "events" / "worker-1.jsonl"
        wait_for(lambda: path.exists() and any(e["kind"] == "step" for e in read(path)))
        children = pids(folder)
        assert len(children) == 3
        children += {parent_of(pid) for pid in children} - {launcher.pid}  # the fork server
        assert all(is_alive(pid) for pid in children)
        launcher.send_signal(number)
        assert launcher.wait(timeout=HANGS_S) == code
        wait_for(lambda: not any(is_alive(pid) for pid in children))
    finally:
        launcher.kill()
        launcher.wait()
    if number != signal.SIGKILL:
        last = json.loads((folder / "events" / "launcher.jsonl").read_text().splitlines()[-1])
        assert (last["kind"], last["status"]) == ("end", "interrupted")


@pytest.mark.parametrize("launch", [paceline.launch, launch_threads])
def test_too_many_local_processes_raise_before_anything_starts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, launch: Any
) -> None:
    monkeypatch.setattr(local_launcher, "MAX_PROCESSES", 3)
    with pytest.raises(JobError, match="workers = 2 and servers = 2 exceed the limit of 3"):
        launch(trains.fit, workers=2, servers=2, runs=str(tmp_path))
    assert not list(tmp_path.iterdir())


def test_two_jobs_run_at_the_same_time(tmp_path: Path) -> None:
    command = ["-m", "paceline", "train", "tests.scripts.trains:fit", "--workers", "2", "--runs", tmp_path]
    jobs = [WarmPython(command) for _ in "ab"]
    assert [job.wait(timeout=HANGS_S) for job in jobs] == [0, 0]
    assert len(list(tmp_path.glob("*/model.safetensors"))) == 2


def test_a_slow_message_does_not_time_out(tmp_path: Path) -> None:
    """1 MB takes 2 seconds each way."""
    slow = settings(tmp_path, workers=1, lease_s=1, link="tcp", lanes=1, link_bits_per_s=4e6)
    run = paceline.launch(trains.one_large_tensor, **slow)
    assert run.metrics["updates"] == 1
