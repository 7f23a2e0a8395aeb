"""When a range of machines forms its group, gives up a member, and takes in another, on virtual time."""

import pytest

from paceline import job as jobs
from paceline.errors import JobError, MachinesChanged, ServerLost, Suspended, TooFewMachines
from paceline.protocol import messages as m
from paceline.protocol.lifecycle.state_machine import Event
from paceline.protocol.lifecycle.supervision import MAX_RESTARTS, Report, Supervision
from paceline.protocol.membership.arrivals import Timing
from paceline.protocol.membership.elastic import GATHER_S, ElasticPool, Handover
from paceline.protocol.membership.machines import Dissolve, Form, PoolMember
from paceline.protocol.status import Status
from paceline.run.launcher.launcher import check_range_of_machines, settings_of

GRACE_S, START_S, RECONNECT_S = 30.0, 120.0, 600.0


class Range:
    """A pool of up to four machines. A machine's name is also its process."""

    def __init__(self, fewest=1, **settings):
        self.pool = ElasticPool(
            4, 1, RECONNECT_S, "server", fewest=fewest, grace_s=GRACE_S, start_s=START_S, **settings
        )
        self.now_s, self.group, self.dissolved = 0.0, "", ""

    def join(self, names, **fields):
        for name in names:
            self.pool.add(PoolMember(m.MachineHello(name, "far", "", name=name, **fields), self.now_s))
            self.wait(0.0)
        return self

    def drop(self, name):
        self.pool.disconnect(self.pool.members[name], self.wait(1.0).now_s, holds_model=bool(self.group))
        return self.wait(0.0)

    def wait(self, seconds):
        self.now_s += seconds
        match self.pool.decide(self.now_s):
            case Form(machines):
                self.pool.form(machines)
                self.group = "".join(each.hello.name for each in machines)
            case Dissolve(_, why):
                self.dissolved = why
        return self


def processes(names):
    return tuple(f"far/{name}" for name in names)


def test_the_first_group_forms_after_a_quiet_time_or_when_it_is_full():
    run = Range().join("a").wait(GATHER_S - 1).join("b").wait(GATHER_S - 1)
    assert str(run.pool.status()).startswith(
        "starting: 2 machines joined, and the run takes 1 to 4; training starts unless"
    )
    assert run.wait(1).group == "ab"
    assert Range().join("abcd").group == "abcd"


def test_no_group_forms_below_the_minimum_or_without_the_writer():
    assert not Range(fewest=2).join("a").wait(1e6).group
    run = Range(needs_writer=True).join("ab").wait(1e6)
    assert run.join("w", is_writer=True).wait(GATHER_S).group == "wab"


def test_the_devices_of_a_join_arrive_together():
    run = Range().join("a", device=m.OfferedDevice("join", 0, 2)).wait(2 * GATHER_S)
    assert run.join("b", device=m.OfferedDevice("join", 1, 2)).wait(GATHER_S).group == "ab"


def test_the_first_group_waits_for_all_hosts_but_not_for_ever():
    assert not Range(first_size=3).join("ab").wait(START_S).group
    assert Range(first_size=3).join("ab").wait(START_S + 1).group == "ab"
    assert Range(first_size=3).join("ab").drop("b").join("c").wait(GATHER_S).group == "ac"


def test_a_resume_waits_for_the_disks_of_its_checkpoint():
    def resumed():
        return Range(has_stages=lambda group: len(group) > 1).join("a").wait(START_S)

    assert resumed().join("b").wait(GATHER_S).group == "ab"
    assert resumed().wait(1).group == "a"


def test_a_restart_waits_only_for_the_machines_that_it_expects():
    def restarted():
        return Range(handover=Handover(processes("ab"))).wait(1e6).join("ax").wait(START_S)

    assert restarted().join("b").group == "axb"
    assert restarted().wait(1).group == "ax"


def test_after_two_quick_losses_only_the_survivors_get_a_place():
    assert Range(handover=Handover(processes("ab"), quick_losses=2)).join("xyzab").group == "ab"


def test_machines_that_were_too_few_wait_for_another_and_say_why():
    handover = Handover(processes("ab"), processes("ab"), "the model needs 35 GB", must_grow=True)
    run = Range(handover=handover).join("ab").wait(1e6)
    assert run.pool.status().detail.endswith("waiting for another, because the model needs 35 GB")
    assert run.join("c").group == "abc"
    assert not run.drop("c").wait(RECONNECT_S).dissolved, "the same two would fail again"
    assert run.wait(1).dissolved == "machine 2 (c) did not return within 600 s"


def test_the_others_continue_after_the_grace_and_count_spare_machines():
    run = Range(fewest=2).join("ab").wait(GATHER_S).join("s").drop("b").wait(GRACE_S)
    assert run.pool.status() == Status("paused", "waiting up to 30 s for machine 1 (b); then the others continue")
    assert not run.dissolved
    assert run.wait(1).dissolved == "machine 1 (b) was lost"


def test_an_idle_machine_is_not_missed():
    run = Range().join("ab").wait(GATHER_S)
    run.pool.members["b"].is_idle = True
    assert not run.drop("b").wait(1e6).dissolved


@pytest.mark.parametrize(
    ("left_s", "quick_losses", "trained_s", "objection"),
    [
        (41.0, 0, 0.0, ""),
        (39.0, 0, 1e6, "would not repay"),
        (None, 0, 41.0, ""),
        (None, 0, 39.0, "length is unknown"),
        (1e6, 1, 0.0, ""),
        (1e6, 3, 59.0, "lost soon after"),
        (1e6, 3, 61.0, ""),
    ],
)
def test_an_arrival_must_save_more_than_a_restart_costs(left_s, quick_losses, trained_s, objection):
    timing = Timing(script_s=8.0, formed_s=100.0, first_update_s=110.0, checkpoint_s=2.0, left_s=left_s)
    found = timing.objection(0.5, quick_losses, 0.0, 110.0 + trained_s)
    assert objection in found
    assert bool(found) == bool(objection)


def test_changes_do_not_use_up_the_restarts_and_yield_to_sigterm():
    supervision = Supervision(settings_of(jobs.job(machines="1:2", listen="127.0.0.1:0", save_every=5)))
    for error in [MachinesChanged("lost"), TooFewMachines("too few")] * 5 + [ServerLost("lost")] * MAX_RESTARTS:
        assert supervision.wants_restart(error)
        assert supervision.restart(-1, error)
    assert not supervision.restart(-1, ServerLost("lost"))
    supervision.on_report(None, Report.TRAINING, 0.0)
    supervision.on_event(Event.SIGTERM, 0.0)
    assert not supervision.wants_restart(MachinesChanged("lost"))
    assert isinstance(supervision.outcome(MachinesChanged("lost"), has_checkpoint=True), Suspended)


@pytest.mark.parametrize(("launched", "save_every", "fix"), [(1, 5, "paceline serve"), (0, 0, "set save_every")])
def test_a_range_needs_joined_machines_and_checkpoints(launched, save_every, fix):
    with pytest.raises(JobError, match=f"machines = 1:2 .*{fix}"):
        check_range_of_machines(jobs.job(machines="1:2", save_every=save_every), launched)
