"""Forked processes behave like spawned ones."""

import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import threading
from pathlib import Path
from typing import Any

import pytest

import paceline
from paceline.errors import ServerLost, WorkerLost
from paceline.launching.processes.fork_client import ForkServer, ensure_fork_server
from paceline.run.launcher import children
from paceline.supervisor.output import Output
from tests.scripts import trains
from tests.support.raw_events import read

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="processes are forked on Linux alone")


def settings(tmp_path: Path, **more: Any) -> dict[str, Any]:
    return {"workers": 1, "runs": str(tmp_path), "progress": False} | more


def base() -> ForkServer:
    server = ensure_fork_server()
    assert server is not None
    return server


def test_forked_and_spawned_processes_inherit_the_same_state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Also what has changed since the process that it is forked from was started."""
    monkeypatch.syspath_prepend(os.getcwd())
    base()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PACELINE_TEST", "né\udcff")
    monkeypatch.delenv("HOME")
    seen = {}
    before = os.umask(0o027)
    try:
        for how in ("forked", "spawned"):
            if how == "spawned":
                monkeypatch.setattr(children, "ensure_fork_server", lambda: None)
            args = {"to": str(tmp_path / how)}
            paceline.launch(trains.look_around, **settings(tmp_path, threads=2, args=args))
            seen[how] = json.loads((tmp_path / how).read_text())
    finally:
        os.umask(before)
    assert seen["forked"] == seen["spawned"]
    assert seen["forked"]["cwd"] == str(tmp_path)
    assert (seen["forked"]["umask"], seen["forked"]["stdin"]) == (0o027, "")
    assert seen["forked"]["threads"] == {"blas": 2, "openmp": 2}
    assert seen["forked"]["environment"]["PACELINE_TEST"] == "né\udcff"
    assert "HOME" not in seen["forked"]["environment"]


def test_a_library_that_starts_threads_is_left_to_the_workers(tmp_path: Path) -> None:
    """The fork server would not be whole after that: the one without the library takes its place."""
    threaded = "import threading; threading.Thread(target=threading.Event().wait, daemon=True).start()"
    for statement, whole in ((threaded, False), ("import no_such_library", True), ("import wave", True)):
        server = base().with_imports([statement], sys.path)
        ours, theirs = socket.socketpair()
        output = Output()
        with ours, theirs:
            if not whole:
                with pytest.raises(ConnectionError):
                    server.fork(theirs.fileno(), output)
                assert not server.alive
                server = base()
            child = server.fork(theirs.fileno(), output)
            assert child.poll() is None
        while child.poll() is None:  # The child exits when this closes.
            pass
        child.send_signal(signal.SIGKILL)  # nobody's process id any more
        output.close()


def test_the_fork_server_outlives_the_thread_that_started_it_and_a_run_ends_with_it(tmp_path: Path) -> None:
    thread = threading.Thread(target=ensure_fork_server)
    thread.start()
    thread.join()
    server = base()
    run = paceline.launch(trains.fit, **settings(tmp_path))
    assert base() is server
    assert run.metrics["updates"] == 24
    with pytest.raises((ServerLost, WorkerLost), match="SIGKILL"):  # whoever is noticed first
        paceline.launch(trains.kill_parent, **settings(tmp_path))
    assert paceline.launch(trains.fit, **settings(tmp_path)).metrics["updates"] == 24


def test_lost_workers_are_forked_again(tmp_path: Path) -> None:
    args = {"marker": str(tmp_path / "died")}
    run = paceline.launch(trains.die, **settings(tmp_path, workers=3, when="ssp:2", on_failure="restart", args=args))
    spawned = [e for e in read(run.folder / "events" / "launcher.jsonl") if e["kind"] == "spawn"]
    assert [e["name"] for e in spawned].count("worker-1") == 2


REUSED_IDS = """
from pathlib import Path
import paceline

for last in (1000, 2000, 2000):
    Path("/proc/sys/kernel/ns_last_pid").write_text(str(last))
    assert paceline.launch("script.py:train", workers=1, runs="runs", progress=False).weights()
"""


def test_a_child_does_not_inherit_the_exit_code_of_its_process_id(tmp_path: Path) -> None:
    isolated = ["unshare", "--pid", "--fork", "--kill-child", "--mount-proc"]
    if not shutil.which("unshare") or subprocess.run([*isolated, "true"], capture_output=True).returncode:
        pytest.skip("choosing process ids needs root and a PID namespace")
    script = tmp_path / "script.py"
    script.write_text(
        "import torch\n"
        "def train(worker):\n"
        "    model = torch.nn.Linear(1, 1)\n"
        "    worker.prepare(model, torch.optim.SGD(model.parameters()))\n"
    )
    subprocess.run([*isolated, sys.executable, "-c", REUSED_IDS], cwd=tmp_path, check=True, timeout=200)


def compile_a_check_for_cuda(worker: Any) -> None:
    import torch

    scaled = torch.compile(lambda x: x * (2 + torch.cuda.is_available()), fullgraph=True, backend="eager")
    assert scaled(torch.ones(())) == 2 + torch.cuda.is_available()
    trains.fit(worker)


def test_the_warm_up_leaves_nothing_in_the_compiler(tmp_path: Path) -> None:
    assert paceline.launch(compile_a_check_for_cuda, **settings(tmp_path)).metrics["updates"]
