"""What signals and exits do to one process, and to a launcher's children."""

import random

import pytest

from paceline.errors import Interrupted, ServerLost
from paceline.protocol.lifecycle import state_machine, supervision
from paceline.protocol.lifecycle.state_machine import Action, Event, Lifecycle, Role, Situation
from paceline.protocol.lifecycle.supervision import EndAll, Kill, Order, Replace, Report, Settings, Supervision, Tell

TRAINING = Situation(is_training=True)
SERVER, FIRST, SECOND = ("server", 0), ("worker", 0), ("worker", 1)


@pytest.mark.parametrize("role", Role, ids=lambda role: role.name)
def test_events_in_any_order_repeat_no_action_and_never_go_back(role):
    states = ["running", "saving", "stopping", "ended"]
    for seed in range(200):
        rng, actions, now_s = random.Random(seed), [], 0.0
        lifecycle = Lifecycle(role, saves=rng.random() < 0.8)
        for _ in range(12):
            before, now_s = lifecycle.state, now_s + rng.choice([0.0, 0.1, 2.0, 30.0])
            seen = Situation(*(rng.random() < chance for chance in (0.7, 0.9, 0.05, 0.3, 0.1, 0.03)))
            actions += lifecycle.handle(rng.choice(list(Event)), seen, now_s)
            assert states.index(before) <= states.index(lifecycle.state)
        repeatable = Action.SUSPEND_RUN, Action.PASS_ON_SIGTERM, Action.END_AT_ONCE
        once = [each for each in actions if each not in repeatable]
        assert len(once) == len(set(once)), seed
        assert lifecycle.exit_code in (0, 75, 130, 143)


def test_ctrl_c_on_a_second_machine_does_not_skip_the_checkpoint():
    for first, second in (Event.CTRL_C, Event.PEER_CTRL_C), (Event.PEER_CTRL_C, Event.CTRL_C):
        lifecycle = Lifecycle(Role.LEADING_MACHINE, saves=True)
        assert lifecycle.handle(first, TRAINING, 0) == [Action.REQUEST_CHECKPOINT]
        assert lifecycle.handle(second, TRAINING, 0) == []
        assert lifecycle.handle(Event.CTRL_C, TRAINING, 0) == [Action.INTERRUPT_SCRIPT]


def test_a_leader_remembers_sigterm_until_it_is_connected():
    lifecycle = Lifecycle(Role.LEADING_MACHINE, saves=True)
    assert lifecycle.handle(Event.PEER_SIGTERM, Situation(has_session=False), 0) == []
    assert lifecycle.handle(Event.TICK, Situation(), 5) == [Action.ASK_TO_LEAVE]
    assert lifecycle.rejoins


def test_a_machine_remembers_sigterm_when_it_becomes_idle():
    lifecycle = Lifecycle(Role.MACHINE, saves=True)
    assert lifecycle.handle(Event.SIGTERM, Situation(), 0) == []
    assert (lifecycle.handle(Event.TICK, Situation(is_idle=True), 0.1), lifecycle.exit_code) == (
        [Action.LEAVE_IDLE],
        75,
    )


def test_ctrl_c_still_interrupts_a_program_whose_machine_has_left():
    lifecycle, offline = Lifecycle(Role.MACHINE, saves=True), Situation(is_offline=True)
    lifecycle.handle(Event.CTRL_C, offline, 0)
    assert lifecycle.handle(Event.TICK, offline, state_machine.LEAVE_DELAY_S) == [Action.LEAVE_OFFLINE]
    assert lifecycle.handle(Event.CTRL_C, Situation(), 60) == [Action.END_AT_ONCE]


def test_an_idle_machine_rejoins_after_sigterm_on_its_leader():
    lifecycle = Lifecycle(Role.MACHINE, saves=True)
    assert lifecycle.handle(Event.PEER_SIGTERM, Situation(is_idle=True), 0) == []
    assert lifecycle.rejoins


def test_a_preempted_worker_exits_only_after_a_long_time_out_of_its_run():
    lifecycle, stranded = Lifecycle(Role.JOINED, saves=True), Situation(is_stranded=True)
    lifecycle.handle(Event.SIGTERM, TRAINING, 0)
    assert lifecycle.handle(Event.TICK, stranded, 1) == [Action.ASK_TO_LEAVE]
    assert lifecycle.handle(Event.TICK, TRAINING, 2) == lifecycle.handle(Event.TICK, stranded, 100) == []
    assert lifecycle.handle(Event.TICK, stranded, 101 + state_machine.UNWIND_S) == [Action.EXIT_HUNG]


def launched(saves=True, has_begun=True):
    launcher = Supervision(Settings(saves, is_open=False, replaces_workers=True, restarts_servers=saves, stop_s=10))
    for member in SERVER, FIRST, SECOND:
        launcher.on_started(member)
        launcher.on_report(member, Report.TRAINING if member == SERVER and has_begun else Report.CONNECTED, 0)
    return launcher


def test_each_ctrl_c_skips_one_state_and_paceline_stop_skips_none():
    launcher = launched()
    expected = Tell((SERVER,), Order.CHECKPOINT), Tell((FIRST, SECOND), Order.INTERRUPT), EndAll()
    for command in expected:
        assert launcher.on_event(Event.CTRL_C, 0) == [command]
        assert launcher.on_event(Event.STOP_COMMAND, 0) == []
    assert isinstance(launcher.outcome(None, has_checkpoint=True), KeyboardInterrupt)


def test_only_the_worker_that_hangs_after_ctrl_c_is_killed():
    launcher = launched(saves=False)
    launcher.on_event(Event.CTRL_C, 0)
    launcher.on_report(SECOND, Report.SCRIPT_ENDED, 0)
    assert launcher.tick(100, active_s=99) == []
    assert launcher.tick(100 + supervision.IDLE_S) == [Kill((FIRST,))]


@pytest.mark.parametrize("is_saving_weights", [True, False])
def test_stop_s_limits_the_scripts_and_not_the_saving(is_saving_weights):
    launcher = launched(saves=False)
    launcher.on_event(Event.SIGTERM, 0)
    launcher.on_report(SERVER, Report.NOT_TRAINING if is_saving_weights else Report.TRAINING, 1)
    assert launcher.tick(11, active_s=11) == ([] if is_saving_weights else [EndAll()])


@pytest.mark.parametrize(("has_checkpoint", "code"), [(True, 75), (False, 143)])
def test_sigterm_is_repeated_to_a_starting_run(has_checkpoint, code):
    launcher, suspend = launched(has_begun=False), [Tell((SERVER, FIRST, SECOND), Order.SUSPEND)]
    assert launcher.on_report(FIRST, Report.PREEMPTED, 0) == launcher.tick(1) == suspend
    assert not launcher.wants_restart(ServerLost("it has exited"))
    assert launcher.outcome(Interrupted("it has ended"), has_checkpoint).exit_code == code


def test_a_crashed_worker_is_replaced_unless_the_run_is_stopping():
    launcher = launched(saves=False)
    assert launcher.on_exit(FIRST, -9, True, 0) == [Replace(0, 1)]
    launcher.on_event(Event.SIGTERM, 0)
    assert launcher.on_exit(SECOND, 143, True, 0) == []


def test_restarts_are_counted_for_each_checkpoint():
    launcher = launched()
    assert [launcher.restart(number) for number in (0, 0, 0, 1, 1, 1, 1)] == [True] * 6 + [False]
