"""A run keeps its work when the terminal closes, at Ctrl-C and at `paceline stop`, also if a worker hangs."""

import contextlib
import os
import pty
import re
import signal
import termios

import pytest

import paceline
from paceline import cli
from paceline.errors import JobError
from paceline.monitor.watch.monitor import Monitor
from paceline.run.api.serve import server_launcher
from paceline.store.checkpoints import checkpoint_folder
from tests.scripts.left_running import SLOW_FROM
from tests.support.machines import TARGET, Machines, saved_updates
from tests.support.models import HANGS_S, wait_for
from tests.support.processes import signal_all


@pytest.fixture
def machines(tmp_path):
    with Machines(tmp_path) as started:
        yield started


def test_only_serve_saves_checkpoints_by_default(tmp_path):
    (tmp_path / "silent.toml").write_text("workers = 3")
    (tmp_path / "never.toml").write_text("save_every = 0")
    served = {
        "default": server_launcher(None),
        "job": server_launcher(paceline.Job(workers=3), preset="auto"),
        "silent": server_launcher(tmp_path / "silent.toml"),
        "never": server_launcher(tmp_path / "never.toml"),
        "given": server_launcher(None, save_every=5),
        "gossip": server_launcher(None, via="gossip"),
    }
    expected = {"default": "auto", "job": "auto", "silent": "auto", "never": 0, "given": 5, "gossip": 0}
    assert {name: launcher.job.save_every for name, launcher in served.items()} == expected
    assert paceline.Job().save_every == 0
    with pytest.raises(JobError, match="gossip"):
        paceline.Job(via="gossip", save_every="Auto")


def test_closing_the_terminal_of_the_server_and_its_worker_saves_a_checkpoint(machines):
    """The display writes to the dead terminal, and the loader's process gets the signal too."""
    ours, theirs = pty.openpty()
    server = machines.serve("--workers", 1, "--args.num_workers", 1, terminal=theirs, TERM="xterm")
    worker = machines.join("worker", terminal=theirs)
    os.close(theirs)
    os.set_blocking(ours, False)

    def is_training():
        try:
            os.read(ours, 1 << 16)
        except BlockingIOError:
            return (machines.root / "slow-0").exists()

    wait_for(is_training)
    os.close(ours)
    for process in (server, worker) * 2:  # from the shell, and then from the kernel
        os.killpg(process.pid, signal.SIGHUP)
    assert [server.wait(HANGS_S), worker.wait(HANGS_S)] == [75, 75]
    machines.assert_resumes_exactly(machines.folder, workers=1)


def test_a_terminal_that_nothing_reads_holds_up_neither_the_run_nor_paceline_stop(machines):
    """Output is suspended as by Ctrl-S. A silent SSH link has the same effect once the display has filled it."""
    ours, theirs = pty.openpty()
    machines.callback(os.close, ours)
    machines.callback(os.close, theirs)
    termios.tcflow(theirs, termios.TCOOFF)
    server, worker = machines.serve("--workers", 1, terminal=theirs, TERM="xterm"), machines.join("worker")
    machines.wait_until_training()
    assert cli.run(["stop", str(machines.folder), "--wait-s", str(HANGS_S)]) == 0
    assert worker.wait(HANGS_S) == 0
    assert saved_updates(machines.folder) >= SLOW_FROM

    termios.tcflow(theirs, termios.TCOON)
    os.set_blocking(ours, False)
    shown = bytearray()

    def has_shown_the_end():
        with contextlib.suppress(BlockingIOError):
            shown.extend(os.read(ours, 1 << 16))
        return b"--resume" in shown

    wait_for(has_shown_the_end)
    assert shown.index(b"waits for 1 worker") < shown.index(b"--resume")
    assert server.wait(HANGS_S) == 130


def test_ctrl_c_saves_a_checkpoint_and_the_weights(machines):
    launcher = machines.command("train", "--save-every", "1h", "--servers", "colocated")
    machines.wait_until_training(2)
    launcher.send_signal(signal.SIGINT)
    assert launcher.wait(HANGS_S) == 130
    assert f"--resume {machines.folder}" in machines.output("server")
    assert (machines.folder / "model.safetensors").exists()
    machines.assert_resumes_exactly(machines.folder, servers="colocated")


def test_ctrl_c_on_the_only_holder_of_the_model_saves_a_checkpoint(machines):
    server, worker = machines.serve("--workers", 1, "--via", "allreduce"), machines.join("worker")
    machines.wait_until_training()
    worker.send_signal(signal.SIGINT)
    assert [worker.wait(HANGS_S), server.wait(HANGS_S)] == [130, 0]
    assert "checkpoint 0 was saved" in machines.output("worker")
    assert "has ended the run early" in machines.output("server")
    assert "partly trained" in machines.output("server").partition("examples in")[2], "the summary says so too"
    assert Monitor(machines.folder).complete().detail == "interrupted"
    assert saved_updates(machines.folder) >= SLOW_FROM


def test_a_second_ctrl_c_skips_the_checkpoint_and_keeps_the_weights(machines):
    launcher = machines.command("train", "--workers", 1, "--save-every", "1h", "--stop-s", 1000, "--args.hangs", 0)
    wait_for((machines.root / "hung").exists)
    launcher.send_signal(signal.SIGINT)
    wait_for(lambda: "press Ctrl-C again" in machines.output("server"))
    launcher.send_signal(signal.SIGINT)
    assert launcher.wait(HANGS_S) == 130
    assert (machines.folder / "model.safetensors").exists()
    assert not checkpoint_folder.any_saved(machines.folder)


def test_detached_commands_run_until_paceline_stop(machines, capsys):
    def detached_pid(machine):
        machines.callback(signal_all, [pid := int(re.search(r"is process (\d+)", machines.output(machine))[1])], 9)
        return pid

    assert machines.serve("--workers", 1, "--detach").wait(HANGS_S) == 0
    assert os.getsid(pid := detached_pid("server")) == pid
    join = "-m", "paceline", "join", "--detach", TARGET
    assert machines.start("worker", *join, PACELINE_INVITATION=machines.invitation).wait(HANGS_S) == 0
    detached_pid("worker")
    assert machines.start("late", *join, PACELINE_INVITATION=machines.invitation).wait(HANGS_S) == 2
    assert "error: " in machines.output("late")
    machines.wait_until_training()
    assert cli.run(["stop", str(machines.folder)]) == 0
    assert f"continue from the last checkpoint with --resume {machines.folder}" in capsys.readouterr().out
    assert saved_updates(machines.folder) >= SLOW_FROM
    assert paceline.Run(machines.folder).weights()
    assert not any(machines.invitation.strip() in log.read_text() for log in machines.root.rglob("*.log"))
    assert cli.run(["stop", str(machines.folder)]) == 0
    assert "is not running" in capsys.readouterr().out


def test_machines_keep_their_ranks_when_they_return_in_another_order(machines):
    """Otherwise rank 0's first machine would keep a partly trained model under the name of the final one."""

    def rank_of(machine, log):
        processes.append(machines.join(machine, log=log))
        return int(wait_for(lambda: re.search(r"as worker (\d)", machines.output(machine, log)))[1])

    processes = [machines.serve()]
    assert [rank_of(machine, "first") for machine in "ab"] == [0, 1]
    machines.wait_until_training(2)
    assert cli.run(["stop", str(machines.folder)]) == 0
    assert [process.wait(HANGS_S) for process in processes] == [130, 0, 0]
    assert all(machines.output(machine, "first").count("ends inside its training loop") == 1 for machine in "ab")

    machines.hurry()
    processes = [machines.start("server", "-m", "paceline", "serve", "--resume", machines.folder)]
    machines.read_invitation(machines.folder)
    wait_for(lambda: "workers: #0 absent, #1 absent" in machines.output("server"))
    assert [rank_of(machine, "second") for machine in "bc"] == [1, 0]
    assert [process.wait(HANGS_S) for process in processes] == [0, 0, 0]
    assert re.search(r"rank 0 has moved from \S+/a to \S+/c\.", machines.output("server"))


def test_stop_names_the_problem(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    assert [cli.run(["stop"]), cli.run(["stop", "runs/absent"])] == [2, 2]
    said = capsys.readouterr().err
    assert "no runs in runs are training" in said
    assert "runs/absent is not the folder" in said


@pytest.mark.parametrize(("lacks", "reason"), [("loader", "without a loader"), ("shard", "worker 0 has its own data")])
def test_a_script_without_default_checkpoints_trains_and_keeps_its_weights_at_sigterm(machines, lacks, reason):
    server, worker = machines.serve("--workers", 1, f"--args.{lacks}", "false"), machines.join("worker")
    machines.wait_until_training()
    server.terminate()
    assert [server.wait(HANGS_S), worker.wait(HANGS_S)] == [143, 0]
    assert f"this run saves no checkpoints: {reason}" in machines.output("server")
    assert not checkpoint_folder.any_saved(machines.folder)
    assert paceline.Run(machines.folder).weights()


def test_a_hung_worker_does_not_block_sigterm(machines):
    server = machines.serve("--workers", 1, "--stop-s", 1, "--args.hangs", 0, "--save-every", 0)
    machines.join("worker")
    wait_for((machines.root / "hung").exists)
    server.terminate()
    assert server.wait(HANGS_S) == 143


def test_sigterm_saves_a_launched_run_with_a_hung_worker(machines):
    """Without dropout, the random states that such a checkpoint lacks make no difference."""
    launcher = machines.command("train", "--save-every", "1h", "--stop-s", 1, "--args.hangs", 0, "--args.dropout", 0.0)
    wait_for((machines.root / "hung").exists)
    launcher.terminate()
    assert launcher.wait(HANGS_S) == 75
    machines.assert_resumes_exactly(machines.folder)
    assert "without the workers" in (machines.folder / "log" / "worker-0.log").read_text()


def test_a_hung_worker_exits_after_its_own_sigterm(machines):
    server = machines.serve("--workers", 1, "--stop-s", 1, "--args.hangs", 0)
    worker = machines.join("worker", QUICK_UNWIND="1")
    wait_for((machines.root / "hung").exists)
    worker.terminate()
    assert worker.wait(HANGS_S) == 143
    assert "did not reach its next batch" in machines.output("worker")
    wait_for(lambda: "worker 0 has left" in machines.output("server"))
    server.terminate()
    assert server.wait(HANGS_S) == 75
    assert saved_updates(machines.folder) == SLOW_FROM


def test_the_run_says_that_no_worker_had_rank_0_at_the_end(machines):
    server = machines.serve()
    first, _ = machines.join("first", "--rank", 0), machines.join("second", "--rank", 1)
    machines.wait_until_training(2)
    first.kill()
    wait_for(lambda: "runs nowhere" in machines.output("server"))
    machines.hurry()
    assert server.wait(HANGS_S) == 0
    assert "`if worker.rank == 0:` has not run" in machines.output("server")
