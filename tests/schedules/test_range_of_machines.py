"""Runs whose machines come and go: a sample of their seeds, and the scenarios in which seeds have found a fault."""

import functools
from collections import Counter

import pytest

from paceline.protocol.coordinator.checkpoints import CheckpointTracker
from paceline.protocol.coordinator.regrouping import Regrouping
from tests.schedules.folder import Folder
from tests.schedules.scenario import Fault, Scenario
from tests.schedules.world import world_of

SEEDS, BATCH = 48, 8


@pytest.fixture(scope="module")
def played():
    return functools.cache(lambda seed: world_of(seed, is_range=True).play())


@pytest.mark.parametrize("first", range(0, SEEDS, BATCH))
def test_every_run_finishes(played, first):
    for seed in range(first, first + BATCH):
        print(f"python -m tests.schedules --range --trace {seed}")
        assert played(seed).codes[-1] == 0


def test_the_sample_reaches_every_kind_of_change(played):
    seen = sum((played(seed).seen for seed in range(SEEDS)), Counter())
    assert seen.keys() >= {"saved alone", "taken in", "too few", "set aside"}


def play(*faults, seeds=4, save_every=1000, **more):
    settings = {"workers": 1, "machines": "1:3", "save_every": save_every, "lease_s": 4.0}
    defaults = {"is_served": True, "examples": 20, "batch_s": 8.0, "saves_alone": True, "left_s": 1e6}
    scenario = Scenario(settings, faults, **defaults | more)
    return [world_of(seed, scenario).play() for seed in range(seeds)]


def assert_unattended(worlds, *milestones):
    assert [world.codes for world in worlds] == [[0]] * len(worlds)
    assert sum((world.seen for world in worlds), Counter()).keys() >= set(milestones)


def test_a_machine_is_lost_returns_and_is_lost_for_good():
    faults = Fault("kill a worker", count=2), Fault("lose a machine", count=20)
    assert_unattended(play(*faults), "saved alone")


@pytest.mark.parametrize(("left_s", "is_taken_in"), [(1e6, True), (0.1, False)])
def test_an_arrival_is_taken_in_only_if_that_pays(left_s, is_taken_in):
    for world in play(Fault("add a machine"), first_machines=1, left_s=left_s):
        assert ("taken in" in world.seen) == is_taken_in


def machine_keeps_crashing():
    assert_unattended(play(Fault("keep crashing", "formed"), saves_alone=False, batch_s=100.0, examples=10), "restart")


def survivors_cannot_hold_the_model():
    """The handover that named the checkpoints set aside was overwritten by an earlier one."""
    faults = Fault("stall an upload", "join"), Fault("lose a machine", "saved", 2)
    assert_unattended(play(*faults, save_every=2, needed_machines=3, saves_alone=False, seeds=8), "too few")
    faults = (Fault("lose a machine", "saved", 2),)
    assert_unattended(play(*faults, save_every=2, needed_machines=3, saves_alone=False, write_s=50.0), "set aside")


def loss_meets_a_checkpoint():
    """A capture came while an earlier checkpoint was being written, or was on its way when a machine was given up."""
    faults = Fault("lose a machine", count=3, delay_s=10.0), Fault("add a machine", count=2)
    assert_unattended(play(*faults, save_every=1, write_s=50.0, batch_s=30.0, examples=6, seeds=40), "saved alone")


def test_a_crashing_machine_does_not_restart_a_run_with_a_full_disk_for_ever():
    faults = Fault("fill the disk", "start"), Fault("keep crashing")
    assert {world.codes[0] for world in play(*faults, saves_alone=False, batch_s=100.0, examples=10)} <= {4, 8}


def test_too_few_machines_do_not_restart_a_run_with_a_full_disk_for_ever():
    worlds = play(Fault("fill the disk", "start"), first_machines=1, needed_machines=2, saves_alone=False, seeds=2)
    assert [world.codes for world in worlds] == [[1, 0]] * 2


def test_a_leader_that_has_made_its_last_step_saves_the_weights_without_a_lost_machine():
    faults = Fault("lose a machine", count=4), Fault("add a machine", count=4)
    assert_unattended(play(*faults, examples=2, save_every=1, write_s=50.0, batch_s=50.0, seeds=20))


@pytest.mark.parametrize(("signal", "code"), [("sigterm", 75), ("ctrl-c", 130), ("stop", 130)])
@pytest.mark.parametrize("change", ["lose a machine", "add a machine"])
def test_a_request_to_stop_wins_over_a_change(change, signal, code):
    """The signal comes as the checkpoint for the change begins. A lost leader makes none."""
    worlds = play(Fault(change, count=2), Fault(signal, "cut"), first_machines=2, write_s=10.0, batch_s=16.0)
    assert {world.codes[0] for world in worlds if world.seen["cut"]} == {code}


def test_ctrl_c_on_a_machine_and_a_loss_do_not_end_the_run_as_preempted():
    faults = Fault("lose a machine"), Fault("ctrl-c to a joined worker", "fault")
    assert {world.codes[0] for world in play(*faults, seeds=6)} <= {0, 3}


def reuse_the_number_of_a_due_checkpoint(patch):
    patch.setattr(CheckpointTracker, "suspend_afresh", lambda self: (setattr(self, "last", None), self.suspend()))


def wait_for_another_capture(patch):
    check = Regrouping.check_timeout

    def forget_captures(self, now_s):
        self.run.checkpoints.captured.clear()
        return check(self, now_s)

    patch.setattr(Regrouping, "check_timeout", forget_captures)


def leave_checkpoints_aside(patch):
    patch.setattr(Folder, "bring_back", lambda _: None)


@pytest.mark.parametrize(
    ("scenario", "plant", "symptom"),
    [
        (loss_meets_a_checkpoint, reuse_the_number_of_a_due_checkpoint, "repeats finished updates"),
        (loss_meets_a_checkpoint, wait_for_another_capture, "repeats finished updates"),
        (survivors_cannot_hold_the_model, leave_checkpoints_aside, "lost while the run waits"),
    ],
)
def test_a_scenario_fails_with_a_planted_fault(scenario, plant, symptom, monkeypatch):
    plant(monkeypatch)
    with pytest.raises(AssertionError, match=symptom):
        scenario()


@pytest.mark.parametrize("scenario", [loss_meets_a_checkpoint, machine_keeps_crashing, survivors_cannot_hold_the_model])
def test_a_scenario_finishes_unattended(scenario):
    scenario()
