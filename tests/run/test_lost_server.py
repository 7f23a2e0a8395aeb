"""The work survives on another machine when the serving machine and its disk vanish."""

import contextlib
import shutil
import signal
import subprocess

import pytest
import torch
from safetensors.torch import load_file

import paceline
from paceline.errors import FrameError, JobError
from paceline.launching.cluster.invitation import Invitation
from paceline.links import transport
from paceline.protocol import messages as m
from paceline.run.launcher.mirror import Mirror
from paceline.store.checkpoints.checkpoint_folder import MIRROR_MARK
from tests.machines.pool import assert_speaks_only_of_machines
from tests.scripts.left_running import BATCHES, EPOCHS, SLOW_FROM
from tests.support.machines import Machines, saved_updates
from tests.support.models import HANGS_S, wait_for
from tests.support.processes import descendants, signal_all


@pytest.fixture
def machines(tmp_path):
    with Machines(tmp_path) as started:
        yield started


def vanish(machines, *processes):
    for process in processes:
        signal_all([process.pid, *descendants(process.pid)], signal.SIGKILL)
        process.wait(HANGS_S)
    gone = machines.folder.rename(machines.root / "gone")
    shutil.rmtree(gone, ignore_errors=True)


def test_the_run_continues_on_a_mirror_with_the_same_result(machines):
    server = machines.serve("--save-every", 4, "--reconnect-s", 0.5)
    near, far = machines.join("server", log="joined"), machines.join("far", "--mirror", "copy")
    mirror = machines.root / "far" / "copy"
    wait_for(lambda: saved_updates(mirror) > SLOW_FROM)
    vanish(machines, server, near)
    assert far.wait(HANGS_S) == 4
    [rescued] = (machines.root / "far" / "runs").glob("r.worker-?.safetensors")
    assert f"are in {rescued}" in machines.output("far")
    assert not (mirror / "credentials").exists()

    machines.hurry()
    server = machines.start("far", "-m", "paceline", "serve", "--resume", "copy", log="served")
    machines.read_invitation(mirror)
    workers = [machines.join(name) for name in ("far", "new")]
    assert [process.wait(HANGS_S) for process in (server, *workers)] == [0, 0, 0]
    run = paceline.Run(mirror)
    machines.assert_uninterrupted_result(run)
    assert run.metrics["updates"] == EPOCHS * BATCHES
    assert load_file(rescued).keys() == run.weights().keys()


def test_the_mirror_gets_the_last_checkpoint_of_a_preempted_pipeline(machines):
    server = machines.serve("--machines", 2, "--pipeline", 2)
    joined = [machines.join("near"), machines.join("far", "--mirror", "copy")]
    machines.wait_until_training()
    server.terminate()
    assert [process.wait(HANGS_S) for process in (server, *joined)] == [75, 75, 75]
    assert_speaks_only_of_machines(*map(machines.output, ("server", "near", "far")))
    assert saved_updates(machines.root / "far" / "copy") == saved_updates(machines.folder) >= SLOW_FROM


def test_a_stopped_run_waits_for_a_slow_mirror(machines):
    server, joined = machines.serve("--workers", 2), [machines.join(name) for name in "ab"]
    machines.wait_until_training()
    invited = Invitation.read(machines.invitation)
    with transport.connect_to_server(invited.address, invited.token, HANGS_S) as sock:

        def next_offer(*has):
            return transport.ask(sock, m.NextCheckpoint(*has), m.DECODER, (m.CheckpointOffer,), HANGS_S)

        next_offer()
        server.send_signal(signal.SIGINT)
        offer = wait_for(lambda: (found := next_offer()).number >= 0 and found)
        with pytest.raises(subprocess.TimeoutExpired):
            server.wait(2)
        assert "was saved" not in machines.output("server")
        with contextlib.suppress(FrameError):  # The server ends instead of answering.
            next_offer(offer.session, offer.number)
    assert [process.wait(HANGS_S) for process in (server, *joined)] == [130, 0, 0]
    assert "was saved" in machines.output("server")


def test_a_mirror_without_a_checkpoint_says_so(tmp_path):
    (tmp_path / MIRROR_MARK).touch()
    with pytest.raises(JobError, match="has not received a whole checkpoint"):
        paceline.serve(resume=tmp_path)


def assert_all_weights_were_kept(machines, files):
    kept = [load_file(file) for file in machines.root.glob("[ab]/runs/r.worker-0.rank-?.safetensors")]
    assert len(kept) == files
    assert {name for part in kept for name in part} == {f"{i}.{kind}" for i in (0, 2, 3) for kind in ("bias", "weight")}


def lose_server(machines, *flags, is_direct=True):
    """Return machines 0 and 1, which are "a" and "b" in either order, once both know that the server is gone."""
    server = machines.serve("--machines", 2, *flags)
    joined = {name: machines.join(name, SAME_HOST="1" * is_direct) for name in "ab"}
    machines.wait_until_training()
    vanish(machines, server)
    wait_for(lambda: all("reconnecting" in machines.output(name) for name in joined))
    return [joined[name] for name in sorted(joined, key=lambda name: "as machine 1" in machines.output(name))]


@pytest.mark.parametrize("is_direct", [True, False], ids=["direct", "relayed"])
def test_each_machine_of_a_pipeline_keeps_its_stage(machines, is_direct):
    joined = lose_server(machines, "--pipeline", 2, "--reconnect-s", 3, is_direct=is_direct)
    assert [process.wait(HANGS_S) for process in joined] == [4, 4]
    assert_all_weights_were_kept(machines, 2)


@pytest.mark.parametrize(("number", "code"), [(signal.SIGTERM, 143), (signal.SIGINT, 130)], ids=["kill", "Ctrl-C"])
@pytest.mark.parametrize(
    ("way", "is_direct"), [("--pipeline 2", False), ("--shares 1,1", True), ("--pipeline 2 --workers 1:2", True)]
)
def test_a_signal_ends_machines_that_wait_for_the_server(machines, way, is_direct, number, code):
    joined = lose_server(machines, *way.split(), is_direct=is_direct)
    for process in joined:
        process.send_signal(number)
    assert [process.wait(HANGS_S) for process in joined] == [code, code]
    assert_all_weights_were_kept(machines, 2)


@pytest.mark.parametrize("signalled", [0, 1])
def test_ctrl_c_on_one_waiting_machine_keeps_both_stages(machines, signalled):
    joined = lose_server(machines, "--pipeline", 2)
    joined[signalled].send_signal(signal.SIGINT)
    assert [process.wait(HANGS_S) for process in joined] == [130, 130]
    assert "saving a checkpoint" not in machines.output("a") + machines.output("b")
    assert_all_weights_were_kept(machines, 2)


def test_a_machine_keeps_its_stage_and_waits_on_when_the_other_one_gets_sigterm(machines):
    leader, follower = lose_server(machines, "--pipeline", 2)
    follower.terminate()
    assert follower.wait(HANGS_S) == 143
    wait_for(lambda: "restarting the script" in machines.output("a") + machines.output("b"))
    assert leader.poll() is None
    assert_all_weights_were_kept(machines, 2)


def test_each_rank_of_a_joined_pipeline_keeps_its_stage_at_sigterm(machines):
    server, worker = machines.serve("--workers", 1, "--pipeline", 2), machines.join("a")
    machines.wait_until_training()
    vanish(machines, server)
    wait_for(lambda: "reconnecting" in machines.output("a"))
    worker.terminate()
    assert worker.wait(HANGS_S) == 143
    assert_all_weights_were_kept(machines, 2)


def test_sigterm_while_waiting_for_the_server_keeps_the_newest_weights(machines):
    server, worker = machines.serve("--workers", 1, "--args.waits", "true"), machines.join("far")
    wait_for((machines.root / "held-0.pt").exists)
    vanish(machines, server)
    machines.hurry()
    wait_for(lambda: "reconnecting" in machines.output("far"))
    worker.terminate()
    assert worker.wait(HANGS_S) == 143
    rescued = load_file(machines.root / "far" / "runs" / "r.worker-0.safetensors")
    torch.testing.assert_close(rescued, torch.load(machines.root / "held-0.pt"), rtol=0, atol=0, check_stride=False)


def test_a_mirror_takes_no_folder_with_other_contents(tmp_path):
    settings = {"runs": tmp_path, "progress": False}
    (tmp_path / "documents").mkdir()
    (tmp_path / "documents" / "thesis.txt").write_text("mine")
    with paceline.serve(**settings) as served, paceline.serve(save_every=0, **settings) as unsaved:
        invited = Invitation.read(served.invitation)
        for folder in tmp_path / "documents", served.folder:
            with pytest.raises(JobError, match="holds other files"):
                Mirror(str(folder), invited).start()
        with pytest.raises(JobError, match="saves no checkpoints"):
            Mirror(str(tmp_path / "copy"), Invitation.read(unsaved.invitation)).start()
        with transport.connect(invited.address, invited.token, HANGS_S) as sock, pytest.raises(FrameError):
            transport.ask(sock, m.ReadFile("credentials", 0, 100), m.DECODER, (m.FileData,), HANGS_S)
    assert [path.name for path in (tmp_path / "documents").iterdir()] == ["thesis.txt"]
