"""Whatever happens to a machine or its link, a pooled run ends with the bits of the uninterrupted one."""

import os
import shutil
import signal

import pytest
from safetensors.torch import load_file

import paceline
from paceline.errors import NoPlace, Suspended, WorkerLost
from paceline.monitor.watch.monitor import Monitor
from paceline.protocol import messages as m
from paceline.protocol.lifecycle.state_machine import Event
from paceline.store.export import export
from tests.machines import script
from tests.machines.pool import TARGET, Pool, assert_speaks_only_of_machines, assert_weights, launch
from tests.support.deployment import in_background, wait_for
from tests.support.flaky_relay import FlakyRelay
from tests.support.raw_events import stream

RANDOM = {"dropout": 0.2, "frozen": True}


@pytest.fixture(scope="module")
def uninterrupted(tmp_path_factory):
    return launch(tmp_path_factory.mktemp("uninterrupted"), RANDOM).weights()


@pytest.fixture(autouse=True)
def check_words(tmp_path, capfd):
    """Every terminal, and every error that a run ends or restarts with, speaks only of machines."""
    yield
    print(*(printed := capfd.readouterr()))
    events = stream(tmp_path / "run" / "events" / "launcher.jsonl")
    assert_speaks_only_of_machines(*printed, *(event.get("error") or event.get("lost", "") for event in events))


def restarts(pool):
    return [event["how"] for event in stream(pool.folder / "events" / "launcher.jsonl", "again")]


def test_a_killed_machine_resumes_from_its_own_disk(tmp_path, uninterrupted):
    with Pool(tmp_path, holds=[3, 5, 7]) as pool:
        pool.serve(RANDOM, save_every=2)
        machines = {disk: pool.join(disk) for disk in "ab"}
        pool.release_when_saved(3, 5)
        pid = pool.wait_at(7)[0]
        wait_for(lambda: pool.saved_steps(is_complete=False) == 6)
        disk = next(disk for disk, process in machines.items() if process.pid == pid)
        machines[disk].kill()
        pool.release(7)
        machines[disk] = pool.join(disk)
        assert_weights(pool.serving.wait().weights(), uninterrupted)
        assert [process.wait(60) for process in machines.values()] == [0, 0]
        assert restarts(pool) == ["from checkpoint 2 at update 6, repeating 1 update"]
        assert not list(tmp_path.glob("*/runs/.stages/*"))


def test_dropped_links_only_pause_training(tmp_path, uninterrupted):
    with Pool(tmp_path) as pool:
        pool.serve(RANDOM)
        with FlakyRelay(pool.invitation, [(m.Segment, count) for count in (10, 40, 60, 80, 100)]) as relay:
            machines = [pool.join(disk, invitation=relay.invitation) for disk in "ab"]
            run = pool.serving.wait()
            assert [process.wait(60) for process in machines] == [0, 0]
        assert not relay.faults
        assert_weights(run.weights(), uninterrupted)
        assert run.metrics["updates"] == script.STEPS
        assert not restarts(pool)
        assert "reconnected to the run" in pool.output("a")


def test_a_spare_machine_leaves_the_place_to_one_that_returns_with_its_disk(tmp_path, uninterrupted):
    with Pool(tmp_path, holds=[3, 5, 7]) as pool:
        pool.serve(RANDOM, save_every=2)
        near, far = pool.join("near", is_far=False), pool.join("far")
        pool.release_when_saved(3, 5)
        pool.wait_at(7)
        spare = pool.join("spare")
        wait_for(lambda: "spare: " in pool.output("spare") and pool.saved_steps(is_complete=False) == 6)
        far.kill()
        wait_for(lambda: "paused: waiting up to 120 s for machine 1" in pool.output("near"))
        wait_for(lambda: Monitor(pool.folder).complete().state == "paused")
        pool.release(7)
        far = pool.join("far")
        run = pool.serving.wait()
        assert [process.wait(60) for process in (near, far, spare)] == [0, 0, NoPlace.exit_code]
        assert_weights(run.weights(), uninterrupted)
        assert restarts(pool) == ["from checkpoint 2 at update 6, repeating 1 update"]
        assert all("done: " in pool.output(disk).splitlines()[-1] for disk in ("near", "far"))
        assert run.metrics["machine_bytes"] > 0
        assert 7 in [event["step"] for event in stream(pool.folder / "events" / "worker-0.jsonl", "pipeline")]


def test_a_replacement_starts_from_the_newest_complete_copy(tmp_path, uninterrupted):
    with Pool(tmp_path, holds=[3, 5, 7]) as pool:
        pool.serve(RANDOM, save_every=2)
        near, far = pool.join("near", is_far=False), pool.join("far")
        pool.wait_at(3)
        wait_for(lambda: pool.saved_steps(is_complete=True) == 2)
        (tmp_path / "far" / script.NO_UPLOADS).touch()
        pool.release(3)
        pool.release_when_saved(5)
        pool.wait_at(7)
        wait_for(lambda: pool.saved_steps(is_complete=False) == 6)
        far.kill()
        pool.release(7)
        new = pool.join("new")
        assert_weights(pool.serving.wait().weights(), uninterrupted)
        assert [near.wait(60), new.wait(60)] == [0, 0]
        assert restarts(pool) == ["from checkpoint 0 at update 2, repeating 5 updates"]


def test_sigterm_on_one_machine_saves_and_the_other_waits_for_a_replacement(tmp_path, uninterrupted):
    with Pool(tmp_path, holds=[1]) as pool:
        pool.serve(RANDOM, save_every=100)
        near, far = pool.join("near", is_far=False), pool.join("far")
        pool.wait_at(1)
        (tmp_path / "slow").touch()
        far.terminate()
        pool.release(1)
        assert far.wait(90) == 75
        (tmp_path / "slow").unlink()
        new = pool.join("new")
        assert_weights(pool.serving.wait().weights(), uninterrupted)
        assert [near.wait(60), new.wait(60)] == [0, 0]
        assert "machine 1 left after SIGTERM" in pool.output("far")
        assert "machine 1 has left after SIGTERM" in pool.output("near")
        marks = [mark.text for mark in Monitor(pool.folder).complete().timeline]
        assert any("machine 1 left after SIGTERM" in text for text in marks)
        assert "The run resumed" not in marks


def test_a_suspended_run_exports_and_resumes_under_any_split(tmp_path):
    expected = script.train().state_dict()
    with Pool(tmp_path, holds=[1]) as pool:
        pool.serve(save_every=100)
        machines = [pool.join(disk) for disk in "ab"]
        pool.wait_at(1)
        (tmp_path / "slow").touch()
        pool.serving._launcher.events.put(Event.SIGTERM)
        pool.release(1)
        with pytest.raises(Suspended):
            pool.serving.wait()
        assert [process.wait(60) for process in machines] == [75, 75]
    (tmp_path / "slow").unlink()
    steps = pool.saved_steps(is_complete=True)
    assert export(pool.folder, tmp_path / "out.safetensors") == f"the checkpoint of update {steps}"
    assert_weights(load_file(tmp_path / "out.safetensors"), script.train(steps=steps).state_dict(), 1e-10)
    splits = {"machines": 3, "pipeline": 3}, {"machines": 1, "parallel": "none"}, {"machines": 1, "cuts": [1]}
    for index, split in enumerate(splits):
        copy = shutil.copytree(pool.folder, tmp_path / f"copy-{index}")
        run = paceline.launch(TARGET, resume=copy, progress=False, **split)
        assert_weights(run.weights(), expected, 1e-10)


def test_losing_a_machine_without_checkpoints_says_how_to_survive_it(tmp_path):
    with Pool(tmp_path, holds=[2]) as pool:
        pool.serve(reconnect_s=1, lease_s=4, save_every=0)
        near, far = pool.join("near", is_far=False), pool.join("far")
        pool.wait_at(2)
        far.kill()
        pool.release(2)
        with pytest.raises(WorkerLost, match=r"(?s)machine 1 did not return within 1 s.*save_every"):
            pool.serving.wait()
        assert near.wait(60) != 0


def test_ctrl_c_on_any_machine_saves_the_weights_of_a_whole_step(tmp_path):
    with Pool(tmp_path, holds=[2]) as pool:
        pool.serve()
        near = pool.join("near", is_far=False)
        far = pool.join("far")
        pool.wait_at(2)
        (tmp_path / "slow").touch()
        far.send_signal(signal.SIGINT)
        pool.release(2)
        run = pool.serving.wait()
        assert [near.wait(60), far.wait(60)] == [130, 0]
    assert "machine 1 got Ctrl-C" in pool.output("near")
    assert all("has ended training early" in pool.output(disk) for disk in ("near", "far"))
    marks = [mark.text for mark in Monitor(pool.folder).complete().timeline]
    assert any("Ctrl-C on machine 1 has ended" in text and f"--resume {pool.folder}" in text for text in marks)
    assert 2 <= run.metrics["updates"] < script.STEPS
    assert_weights(run.weights(), script.train(steps=run.metrics["updates"]).state_dict(), 1e-10)

    (tmp_path / "slow").unlink()
    with Pool(tmp_path) as again, paceline.serve(resume=pool.folder) as serving:
        assert serving.invitation == pool.invitation
        for disk in "near", "far":
            again.join(disk, is_far=disk == "far", invitation=pool.invitation)
        assert_weights(serving.wait().weights(), script.train().state_dict(), 1e-10)
    assert not (pool.folder / "credentials").exists()


def test_a_checkpoint_of_ctrl_c_resumes_before_it_has_reached_the_server(tmp_path, uninterrupted):
    with Pool(tmp_path, holds=[2]) as pool:
        pool.serve(RANDOM, save_every=100)
        machines = [pool.join(disk) for disk in "ab"]
        pool.wait_at(2)
        for path in "slow", f"a/{script.NO_UPLOADS}", f"b/{script.NO_UPLOADS}":
            (tmp_path / path).touch()
        pool.serving._launcher.events.put(Event.CTRL_C)
        pool.release(2)
        with pytest.raises(KeyboardInterrupt):
            pool.serving.wait()
        assert [process.wait(60) for process in machines] == [0, 0]
        assert all("done: training was stopped" in pool.output(disk) for disk in "ab")
        assert all("The model so far goes to" in pool.output(disk) for disk in "ab")
        assert pool.saved_steps(is_complete=True) == 0 < pool.saved_steps(is_complete=False) < script.STEPS
    (tmp_path / "slow").unlink()
    with Pool(tmp_path) as pool, paceline.serve(resume=pool.folder) as serving:
        machines = [pool.join(disk, invitation=serving.invitation) for disk in "ba"]
        assert_weights(serving.wait().weights(), uninterrupted)
        assert [process.wait(60) for process in machines] == [0, 0]
        assert not list(tmp_path.glob("*/runs/.stages/*"))


def test_launched_machines_restart_from_a_checkpoint_when_one_is_killed(tmp_path, uninterrupted):
    pool = Pool(tmp_path, holds=[3, 5])
    args = RANDOM | {"gates": str(tmp_path)}
    running = in_background(launch, tmp_path, args, name="run", save_every=2, on_failure="restart")
    pool.release_when_saved(3)
    pid = pool.wait_at(5)[1]
    wait_for(lambda: pool.saved_steps(is_complete=True) == 4)
    os.kill(pid, signal.SIGKILL)
    pool.release(5)
    assert_weights(running.result(120).weights(), uninterrupted)
    assert len(restarts(pool)) == 1
