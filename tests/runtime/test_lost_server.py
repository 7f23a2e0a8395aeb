"""The work survives on another machine when the serving machine and its disk vanish."""

import contextlib
import shutil
import signal
import subprocess

import pytest
import torch
from safetensors.torch import load_file

import paceline
from paceline.artifacts.checkpoint_folder import MIRROR_MARK
from paceline.comm import transport
from paceline.errors import FrameError, JobError
from paceline.protocol import messages as m
from paceline.runtime.cluster.invitation import Invitation
from paceline.runtime.launch.mirror import Mirror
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
    assert saved_updates(machines.root / "far" / "copy") == saved_updates(machines.folder) >= SLOW_FROM


@pytest.mark.parametrize("job", [("--workers", 2), ("--machines", 2, "--shares", "1,1")], ids=str)
def test_a_stopped_run_waits_for_a_slow_mirror(machines, job):
    server, joined = machines.serve(*job), [machines.join(name) for name in "ab"]
    machines.wait_until_training()
    invited = Invitation.read(machines.invitation)
    with transport.connect_to_server(invited.address, invited.token, HANGS_S) as sock:

        def next_offer(*has):
            return transport.ask(sock, m.NextCheckpoint(*has), m.DECODER, (m.CheckpointOffer,), HANGS_S)

        next_offer()
        server.send_signal(signal.SIGINT)
        offer = wait_for(lambda: (found := next_offer()).cut >= 0 and found)
        with pytest.raises(subprocess.TimeoutExpired):
            server.wait(2)
        assert "was saved" not in machines.output("server")
        with contextlib.suppress(FrameError):  # The server ends instead of answering.
            next_offer(offer.session, offer.cut)
    assert [process.wait(HANGS_S) for process in (server, *joined)] == [130, 0, 0]
    assert "was saved" in machines.output("server")


def test_a_mirror_without_a_checkpoint_says_so(tmp_path):
    (tmp_path / MIRROR_MARK).touch()
    with pytest.raises(JobError, match="has not received a whole checkpoint"):
        paceline.serve(resume=tmp_path)


def test_each_machine_of_a_pipeline_keeps_its_stage(machines):
    server = machines.serve("--machines", 2, "--pipeline", 2, "--reconnect-s", 0.5)
    joined = [machines.join(name) for name in "ab"]
    machines.wait_until_training()
    vanish(machines, server)
    assert [process.wait(HANGS_S) for process in joined] == [4, 4]
    stages = [load_file(file) for file in machines.root.glob("[ab]/runs/r.worker-0.rank-?.safetensors")]
    assert len(stages) == 2
    assert sorted(name for stage in stages for name in stage) == [
        f"{layer}.{kind}" for layer in (0, 2, 3) for kind in ("bias", "weight")
    ]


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
            transport.ask(sock, m.ReadOffered("credentials", 0), m.DECODER, (m.FileData,), HANGS_S)
    assert [path.name for path in (tmp_path / "documents").iterdir()] == ["thesis.txt"]
