"""A checkpoint after which processes exit counts as saved only once their machines and mirrors are done with it."""

import zlib

import msgspec
import pytest

from paceline.protocol import messages as m
from paceline.protocol.actions import (
    CompleteCheckpoint,
    DiscardCheckpoint,
    EndRun,
    LogEvent,
    OfferCheckpoint,
    RequestStage,
    SetAsideCheckpoint,
)
from paceline.protocol.completion import events
from paceline.protocol.completion.mirrors import IDLE_REPLY_S, STALLED_S
from paceline.run.server.stage_copies import StageCopies
from paceline.store.checkpoints.owner import FolderOwner
from tests.protocol.test_checkpoint_timing import Served
from tests.protocol.test_several_optimizers import sent

STAGE = m.CheckpointFile("stage-1.safetensors", 10, 7)


class Pooled(Served):
    """The second of two machines keeps its stage files on its own disk."""

    def __init__(self):
        super().__init__()
        self.event(events.MachinesFormed(2))
        self.step(1.0)

    def event(self, event, after_s=0.0):
        self.now_s += after_s
        return self.coordinator.checkpoint_event(event, self.now_s)

    def tick(self, after_s):
        self.now_s += after_s
        return self.coordinator.tick(self.now_s)

    def write(self, cause):
        number = self.state.checkpoints.number
        for message in cause, m.StateCaptured(number), m.CheckpointSaved(number):
            self.say(0, message)
        self.say(None, m.CheckpointSaved(number))
        return self.event(events.ManifestWritten(number, missing={1: STAGE}))

    def copy(self, number, after_s=0.0):
        assert CompleteCheckpoint(number) in self.event(events.StageReceived(number, 1), after_s)
        return self.event(events.CheckpointCompleted(number))


def asked(out):
    return [
        (each.request.number, each.request.is_urgent)
        for each in out
        if isinstance(each, RequestStage) and each.request.part
    ]


def endings(out):
    return [each.error for each in out if isinstance(each, EndRun)]


def test_a_slow_link_skips_checkpoints_and_rests_between_copies():
    run = Pooled()
    outs = [run.write(m.RequestCheckpoint()) for _ in range(4)]
    assert all(sent(out, m.CheckpointDone) and asked(out) == [(0, False)] for out in outs)
    assert DiscardCheckpoint(1, "") in outs[3]
    assert not asked(run.copy(0, after_s=10) + run.tick(19))
    assert asked(run.tick(1)) == [(3, False)]


@pytest.mark.parametrize("mirror", ["copies", "cannot read", "leaves", "stalls"])
def test_the_final_checkpoint_overtakes_a_copy_and_waits_for_a_mirror(mirror):
    run = Pooled()
    run.write(m.RequestCheckpoint())
    assert run.event(events.MirrorAsked(5)) == [OfferCheckpoint(5, -1)]
    run.event(events.MirrorAsked(5))
    out = run.write(m.Suspend())
    assert asked(out) == [(1, True)]
    out += run.copy(1) + run.event(events.MirrorRead(5), STALLED_S - 1) + run.tick(STALLED_S - 1)
    assert OfferCheckpoint(5, 1) in out
    assert not endings(out)
    last = {"copies": events.MirrorAsked(5, 1), "cannot read": events.MirrorAsked(5), "leaves": events.MirrorLeft(5)}
    assert endings(run.event(last[mirror]) if mirror in last else run.tick(1)) == ["Suspended"]


def notices(out):
    return [each.fields["text"] for each in out if isinstance(each, LogEvent) and each.kind == "notice"]


@pytest.mark.parametrize("alone", [False, True])
def test_sigterm_waits_for_a_slow_copy_and_leaves_a_stalled_one_pending(alone):
    run = Pooled()
    limit_s = run.state.checkpoints.stop_s
    run.tick(10 * limit_s)
    out = run.write(m.Suspend(alone))
    for _ in range(100):
        out += run.tick(limit_s - 1) + run.event(events.StageAdvanced())
    out += run.event(events.MirrorAsked(5), limit_s - 1)
    assert not sent(out, m.Abort) + notices(out)
    out = run.tick(1)
    assert {abort.error for abort in sent(out, m.Abort)} == {"Suspended"}
    out += run.event(events.MachinesDismissed(keeps_stages=True)) + run.tick(limit_s)
    [line] = notices(out)
    assert "checkpoint 0, whose copy from machine 1 has stalled for 60 s" in line
    assert not any(isinstance(each, DiscardCheckpoint | SetAsideCheckpoint) for each in out)


def test_a_copy_that_has_arrived_does_not_stall_while_it_is_completed():
    run = Pooled()
    run.write(m.Suspend())
    assert not endings(run.event(events.StageReceived(0, 1)) + run.tick(1000))


def test_each_stored_part_of_a_stage_file_counts_as_progress(tmp_path):
    heard, data = [], b"0123456789"
    owner = FolderOwner(tmp_path, 1, lambda call: call())
    copies = StageCopies(owner, None, heard.append)
    for start in 0, 5:
        write = m.WriteFile(f"cuts/0/{STAGE.file}", start, len(data), zlib.crc32(data))
        copies.receive(1, msgspec.msgpack.encode((write, data[start : start + 5])), lambda _: None)
    owner.close(60)
    assert heard == [events.StageAdvanced(), events.StageReceived(0, 1)]


def test_a_waiting_mirror_hears_from_the_server():
    run = Pooled()
    run.event(events.MirrorAsked(5))
    assert not run.event(events.MirrorAsked(5)) + run.tick(IDLE_REPLY_S - 1)
    assert run.tick(1) == [OfferCheckpoint(5, -1)]


def test_a_second_sigterm_during_a_copy_still_releases_the_worker():
    run = Pooled()
    out = run.write(m.Suspend(alone=True)) + run.write(m.Suspend(alone=True))
    assert not sent(out, m.Abort)
    while not sent(out, m.Abort):
        out = run.copy(asked(out)[-1][0])
    assert [abort.error for abort in sent(out, m.Abort)] == ["Suspended"]


@pytest.mark.parametrize(("machine", "name"), [(-1, "worker 0"), (0, "machine 0"), (1, "machine 1")])
def test_the_farewell_names_the_machine_that_got_sigterm(machine, name):
    run = Pooled()
    run.write(m.Suspend(alone=True, machine=machine))
    [abort] = sent(run.copy(0), m.Abort)
    assert abort.what.startswith(f"{name} left after SIGTERM")


def test_a_failed_copy_is_discarded_and_a_final_one_is_taken_again():
    run = Pooled()
    run.write(m.RequestCheckpoint())
    warning = "checkpoint 0 was not copied from the machines: no space"
    assert DiscardCheckpoint(0, warning) in run.event(events.StageReceived(0, 1, "no space"))
    run.write(m.Suspend())
    out = run.event(events.StageReceived(1, 1, "no space"))
    assert sent(out, m.CheckpointDue) == [m.CheckpointDue(2, last=True)]


def test_only_checkpoints_that_need_a_lost_disk_are_set_aside():
    run = Pooled()
    run.event(events.FolderOpened(0, {1: {1: STAGE}, 2: {1: STAGE}}))
    out = run.event(events.DisksLost([()], survivors=[1]))
    out += run.event(events.DisksLost([[(1, STAGE.file, STAGE.crc32), (2, STAGE.file, 0)]], survivors=[0]))
    assert [each for each in out if isinstance(each, SetAsideCheckpoint)] == [SetAsideCheckpoint(2)]


@pytest.mark.parametrize("has_finished", [False, True])
def test_a_finished_run_discards_pending_checkpoints_unless_they_have_arrived(has_finished):
    run = Pooled()
    run.write(m.RequestCheckpoint())
    run.write(m.RequestCheckpoint())
    run.event(events.StageReceived(0, 1))
    assert run.event(events.MachinesDismissed(not has_finished)) == [DiscardCheckpoint(1, "")] * has_finished
