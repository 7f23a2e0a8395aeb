"""The status follows the coordinator's state, and a resume names the files that were edited since."""

import pytest

from paceline.protocol import messages as m
from paceline.protocol.actions import LogEvent
from paceline.protocol.coordinator.run_status import run_status
from paceline.protocol.membership.leases import INCARNATIONS_PER_PROCESS
from paceline.protocol.status import Status
from tests.protocol.test_several_optimizers import SPEC
from tests.protocol.test_slow_start import Run

PAUSED = Status("paused", "waiting for machine 1")


def training(examples=8):
    run = Run(0, 1, launched=0)
    for rank in 0, 1:
        run.prepare(rank, examples)
    return run


def test_a_start_names_whom_it_waits_for():
    run = Run(0, launched=0)
    run.prepare(0)
    assert str(run_status(run.state)) == "starting: waiting for worker 1 to join"
    run.coordinator.connect(("worker", 1), 0, 0.0)
    assert str(run_status(run.state)) == "starting: waiting for worker 1 to call prepare()"
    assert run_status(run.state, Status("training", "1 spare machine")).state == "starting"


def test_a_run_is_paused_only_without_workers():
    run = training()
    for rank in 0, 1:
        assert run_status(run.state) == Status("training")
        run.coordinator.disconnect(("worker", rank), 0, "killed", 0.0)
    assert str(run_status(run.state)) == "paused: waiting for a worker to join"
    run.coordinator.connect(("worker", 1), INCARNATIONS_PER_PROCESS, 0.0)
    assert str(run_status(run.state)) == "paused: waiting for worker 1 to call prepare()"
    run.prepare(1, incarnation=INCARNATIONS_PER_PROCESS)
    assert run_status(run.state) == Status("training")


def test_a_lost_worker_with_its_own_data_is_named():
    run = training(examples=0)
    run.coordinator.disconnect(("worker", 1), 0, "killed", 0.0)
    assert str(run_status(run.state)) == "training: waiting for a replacement for worker 1"
    run.coordinator.receive(("worker", 0), 0, m.Finished(), 0.0)
    assert str(run_status(run.state)) == "paused: waiting for a replacement for worker 1"


def test_an_end_still_names_the_machine_that_holds_it_up():
    run = training()
    assert run_status(run.state, PAUSED) == PAUSED
    run.coordinator.interrupt()
    assert str(run_status(run.state, PAUSED)) == "stopping: the workers finish their steps; waiting for machine 1"
    for rank in 0, 1:
        run.coordinator.receive(("worker", rank), 0, m.Finished(), 0.0)
    assert str(run_status(run.state)) == "saving: the final weights"


@pytest.mark.parametrize("digest", ["same", "edited"])
def test_a_resume_that_accepts_changes_logs_the_new_code(digest):
    run, actions = Run(0, 1), []
    run.state.on_mismatch, run.state.resumed_code = "stop", {"train.py": "same", "model.py": "same"}
    files = {"__main__": ("train.py", "same"), "model": ("model.py", digest), "new": ("new.py", "any")}
    for rank in 0, 1:
        actions += run.coordinator.receive(
            ("worker", rank), 0, m.Register(SPEC, m.DataSpec(8), setup=m.Setup(files, accepts_changes=True)), 0
        )
    for message in m.ShardReady(), m.ShardInitialised():
        actions += run.coordinator.receive(("server", 0), 0, message, 0)
    assert LogEvent("code", {"files": dict(files.values())}) in actions
    assert run.state.phase == "running"
