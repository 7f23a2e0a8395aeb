"""Workers of several ranks under `launch` and `join`: output, failures and signals."""

import ipaddress
import os
import signal
import socket
import threading
from pathlib import Path

import pytest

import paceline
from paceline.errors import Suspended, TrainError, WorkerLost
from tests.run.test_joining import end, python
from tests.scripts import multi_rank
from tests.support.models import wait_for
from tests.support.raw_events import stream

TRAIN = f"{multi_rank.__file__}:train"


@pytest.fixture(autouse=True)
def _no_orphans(tmp_path):
    yield
    assert list(tmp_path.glob("*.pid"))
    assert not multi_rank.running(tmp_path)


def settings(folder, args=None, **more):
    args = {"marks": str(folder), **(args or {})}
    return {"workers": 1, "threads": 1, "runs": str(folder), "name": "run", "progress": False, "args": args} | more


def events(folder, process, kind):
    return list(stream(folder / "run" / "events" / f"{process}.jsonl", kind))


def train_on_loopback(worker):
    multi_rank.train(worker)
    hosts = []
    for file in Path("/proc/self/fd").iterdir():
        if file.is_socket():
            with socket.socket(fileno=os.dup(int(file.name))) as sock:
                hosts += [] if sock.family == socket.AF_UNIX else [sock.getsockname()[0].removeprefix("::ffff:")]
    assert hosts
    assert all(ipaddress.ip_address(host).is_loopback for host in hosts), hosts


def test_ranks_use_loopback_and_print_once(tmp_path, capsys):
    run = paceline.launch(train_on_loopback, **settings(tmp_path, fsdp=2, progress=True))
    multi_rank.check_weights(run.folder, data_ranks=2)
    assert capsys.readouterr().err.count("printed by rank") == 1
    assert "printed by rank 1" in (run.folder / "log" / "worker-0-rank-1.log").read_text()


@pytest.mark.parametrize("args", [{"rank": 0}, {"rank": 1}, {"rank": 1, "others_hang": True}], ids=str)
def test_the_original_error_is_reported(tmp_path, args):
    with pytest.raises(TrainError, match="ValueError: the original error") as raised:
        paceline.launch(TRAIN, **settings(tmp_path, args | {"fault": "raise"}, fsdp=2, on_failure="restart"))
    assert "_fail_once" in Path(raised.value.fix.rpartition(" ")[2]).read_text()
    assert len(list(tmp_path.glob("*.pid"))) == 2


@pytest.mark.parametrize(("fault", "lease_s"), [("SIGKILL", 1000), ("SIGSTOP", 3)])
def test_a_lost_rank_stops_the_run(tmp_path, fault, lease_s):
    with pytest.raises(WorkerLost, match=r"worker 0 was lost.*its rank.*to replace a lost worker$"):
        paceline.launch(TRAIN, **settings(tmp_path, {"fault": fault}, fsdp=2, lease_s=lease_s))


@pytest.mark.parametrize(("on_failure", "rank", "processes"), [("continue", 0, 5), ("restart", 1, 7)])
def test_other_workers_follow_the_failure_policy(tmp_path, on_failure, rank, processes):
    args = {"fault": "SIGKILL", "worker": 1, "rank": rank}
    run = paceline.launch(TRAIN, **settings(tmp_path, args, workers=2, fsdp=2, on_failure=on_failure))
    assert len(events(tmp_path, "launcher", "spawn")) == processes
    assert run.metrics["examples"] == 96 * multi_rank.EPOCHS


def test_a_sole_worker_restarts_without_losing_a_step(tmp_path):
    run = paceline.launch(TRAIN, **settings(tmp_path, {"fault": "SIGKILL"}, fsdp=2, on_failure="restart"))
    multi_rank.check_weights(run.folder, data_ranks=2)


def test_sigterm_to_a_follower_saves_a_checkpoint(tmp_path):
    with pytest.raises(Suspended):
        paceline.launch(TRAIN, **settings(tmp_path, {"fault": "SIGTERM"}, fsdp=2, save_every=1000))
    multi_rank.check_weights(paceline.launch(TRAIN, resume=tmp_path / "run", progress=False).folder, data_ranks=2)


def test_ctrl_c_saves_the_whole_model(tmp_path):
    def interrupt():
        wait_for(lambda: events(tmp_path, "worker-0", "step"))
        signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)

    threading.Thread(target=interrupt, daemon=True).start()
    with pytest.raises(KeyboardInterrupt, match="the weights so far"):
        paceline.launch(TRAIN, **settings(tmp_path, {"epochs": 10**6}, fsdp=2))
    assert paceline.Run(tmp_path / "run").weights()["0.weight"].shape == (7, 5)


def test_a_worker_joins_again_if_the_server_restarts_while_its_ranks_start(tmp_path):
    gate = tmp_path / "gate"
    with paceline.serve(**settings(tmp_path, save_every=1000, on_failure="restart")) as served:
        joiner = python("tests.scripts.multi_rank", PACELINE_INVITATION=served.invitation, STALL_FOLLOWER=str(gate))
        wait_for(gate.exists)
        os.kill(events(tmp_path, "launcher", "spawn")[0]["pid"], signal.SIGKILL)
        code, printed = end(joiner)
        assert code == 0, printed
        assert "to rejoin the run: server 0 closed the link while the ranks of this worker were starting" in printed
        multi_rank.check_weights(served.wait().folder, data_ranks=2)


def test_a_joining_script_starts_its_own_ranks(tmp_path):
    with paceline.serve(**settings(tmp_path, tls="on")) as served:
        code, printed = end(python("tests.scripts.multi_rank", PACELINE_INVITATION=served.invitation))
        assert code == 0, printed
        multi_rank.check_weights(served.wait().folder, data_ranks=2)
    assert printed.count("\n") == 2, printed  # Only the leader says that it has joined, and is done.
