"""Scenarios in which seeds have found a fault. They are spelled out, because a seed's meaning changes with the code."""

import pytest

from paceline.protocol import messages as m
from paceline.protocol.worker.machines import StepReports
from paceline.protocol.worker.requests import Await, WorkerProtocol
from tests.schedules.scenario import Fault, Scenario
from tests.schedules.world import world_of

ONE = {"workers": 1, "save_every": 1000}


def play(settings, *faults, seeds=8, **more):
    scenario = Scenario(settings, faults, **{"is_served": True, "epochs": 1, "examples": 8} | more)
    return [world_of(seed, scenario).play() for seed in range(seeds)]


def first_codes(worlds):
    return {world.codes[0] for world in worlds}


@pytest.mark.parametrize("backend", [{"via": "servers"}, {"via": "allreduce"}, {"machines": 2}], ids=str)
def test_a_served_run_ends_if_its_final_weights_cannot_be_saved(backend):
    assert first_codes(play(ONE | backend, Fault("fill the disk"), seeds=2)) == {8}


def test_a_served_run_ends_if_a_worker_cannot_write_the_final_checkpoint():
    assert first_codes(play(ONE, Fault("fill the disk"), Fault("sigterm"))) == {8}


def test_sigterm_during_the_final_save_applies_if_that_worker_is_lost():
    faults = Fault("sigterm", "leave"), Fault("kill a worker", "leave", delay_s=20.0)
    assert 75 in first_codes(play(ONE, *faults, write_s=50.0))


def test_a_worker_saves_the_final_weights_after_its_link_drops_while_it_loads_them():
    worlds = play(ONE | {"servers": 2}, Fault("drop a link", "leave", delay_s=0.5), latency_s=0.5, examples=1, seeds=30)
    assert first_codes(worlds) == {0}


def test_an_earlier_commit_does_not_let_training_pass_the_final_checkpoint():
    worlds = play(ONE | {"save_every": 1}, Fault("sigterm", "commit"), write_s=10.0, examples=20)
    assert 75 in first_codes(worlds)


def test_servers_save_for_a_hung_worker_that_would_not_be_replaced():
    for world in play(ONE | {"workers": 2}, Fault("hang"), is_served=False, seeds=4):
        assert world.codes == [75, 0]
        assert {len(update) for update in world.folder.final_weights} == {2}, "no update lacks a worker"


def test_workers_exit_with_75_only_once_the_servers_have_saved_alone():
    assert first_codes(play(ONE | {"workers": 2}, Fault("hang"), Fault("fill the disk", "cut"), write_s=50.0)) == {8}


def test_a_replacement_does_not_give_its_initial_weights_to_a_resumed_run():
    settings = ONE | {"via": "allreduce", "on_failure": "restart"}
    for world in play(settings, Fault("sigterm"), Fault("kill a worker", "resume"), is_served=False, seeds=2):
        assert world.codes == [75, 0]


def test_a_run_does_not_finish_without_weights_if_a_replacement_returns_before_prepare():
    faults = Fault("kill a worker"), Fault("return early", "leave")
    assert first_codes(play(ONE | {"on_failure": "restart"}, *faults, is_served=False, seeds=2)) == {3}


def test_a_stopped_leader_does_not_step_past_its_capture():
    reports = StepReports(WorkerProtocol(), runs_ahead=True, versions=[0], has_captured=True, is_stopped=True)
    step = reports.report(0, 0, 1.0, ())
    assert isinstance(next(step).message, m.Announce)
    assert next(step, None) == Await((m.Release,))


@pytest.mark.parametrize(("kind", "code"), [("ctrl-c", 130), ("stop", 130), ("ctrl-c to a joined worker", 0)])
def test_a_stopped_run_keeps_a_checkpoint_that_is_only_on_its_machines(kind, code):
    worlds = play(ONE | {"machines": 2}, Fault("stall an upload", "join"), Fault(kind), examples=40, seeds=3)
    assert first_codes(worlds) == {code}
