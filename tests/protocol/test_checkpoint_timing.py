"""The coordinator spaces automatic checkpoints by their cost, and ends a served run that no worker can continue."""

from itertools import pairwise

import pytest

from paceline.errors import DataError
from paceline.model.spec import ModelSpec, TensorSpec
from paceline.policies import BSP
from paceline.protocol import messages as m
from paceline.protocol.actions import CommitCheckpoint, EndRun, LogEvent
from paceline.protocol.coordinator.checkpoints import AutomaticInterval, CheckpointTracker
from paceline.protocol.coordinator.coordinator import Coordinator
from paceline.protocol.coordinator.shutdown import CHECKPOINT_WAIT_S
from paceline.protocol.coordinator.state import RunState
from paceline.protocol.membership.admission import Admission
from tests.protocol.test_several_optimizers import SGD, sent

SERVER = "server", 0


class Served:
    """Joined workers and one server on virtual time."""

    def __init__(self, workers=1, parameters=4):
        tracker = CheckpointTracker(0, 60.0, may_save_alone=True, automatic=AutomaticInterval())
        self.state = RunState(workers, 1, BSP(), "fixed", 1e9, 60.0, "restart", 1 << 40, checkpoints=tracker)
        self.state.admission = Admission(0, 4, float("inf"))
        self.coordinator, self.now_s, self.workers = Coordinator(self.state), 0.0, workers
        self.coordinator.connect(SERVER, 0, 0.0)
        spec = ModelSpec((TensorSpec("a", (parameters,), "uint8", 0),), (), (SGD,))
        for rank in range(workers):
            self.coordinator.connect(("worker", rank), 0, 0.0)
            self.say(rank, m.Register(spec, m.DataSpec(1000, 1)))
        for message in m.ShardReady(), m.ShardInitialised():
            self.say(None, message)

    def say(self, rank, message, after_s=0.0):
        self.now_s += after_s
        return self.coordinator.receive(SERVER if rank is None else ("worker", rank), 0, message, self.now_s)

    def step(self, seconds):
        [version], out = self.state.versions, []
        self.now_s += seconds
        for rank in range(self.workers):
            out += self.say(rank, m.Announce(version, version, 1.0, (), ({},)))
            out += self.say(None, m.Staged((((rank, 0, 0, version), 0),)))
        return out

    def save(self, number, capture_s=0.0, write_s=0.0):
        self.say(0, m.StateCaptured(number, seconds=capture_s), capture_s)
        self.say(None, m.CheckpointSaved(number), write_s)
        assert any(isinstance(each, CommitCheckpoint) for each in self.say(0, m.CheckpointSaved(number)))
        return self.coordinator.checkpoint_committed(number, "")


def due_times(run, count, **costs):
    times = []
    while len(times) < count:
        for due in sent(run.step(1.0), m.CheckpointDue):
            times.append(run.now_s)
            run.save(due.number, **costs)
    return times


@pytest.mark.parametrize(("capture_s", "write_s"), [(3.0, 0.0), (0.0, 3.0), (4.0, 6.0)])
def test_automatic_checkpoints_take_between_1_and_2_percent_of_the_time(capture_s, write_s):
    for earlier, later in pairwise(due_times(Served(), 4, capture_s=capture_s, write_s=write_s)):
        assert 0.01 < (capture_s + write_s) / (later - earlier) < 0.02


def test_a_checkpoint_is_postponed_while_the_previous_one_is_written():
    run = Served()
    run.state.checkpoints.every_updates = 2
    run.state.checkpoints.automatic = None
    assert [len(sent(run.step(1.0), m.CheckpointDue)) for _ in range(2)] == [0, 1]
    run.say(0, m.StateCaptured(0))
    assert not any(sent(run.step(1.0), m.CheckpointDue) for _ in range(3))
    for member in None, 0:
        run.say(member, m.CheckpointSaved(0))
    assert [len(sent(run.step(1.0), m.CheckpointDue)) for _ in range(2)] == [1, 0]


def test_a_run_waits_only_for_a_while_for_the_checkpoint_that_its_server_is_writing():
    run = Served()
    while not sent(run.step(1.0), m.CheckpointDue):
        pass
    for message in m.StateCaptured(0), m.CheckpointSaved(0), m.Finished(False), m.WeightsSaved():
        run.say(0, message)
    run.coordinator.tick(run.now_s + CHECKPOINT_WAIT_S - 1)
    assert run.state.phase == "saving"
    assert EndRun() in run.coordinator.tick(run.now_s + CHECKPOINT_WAIT_S)


def test_cheap_checkpoints_come_once_a_minute():
    assert due_times(Served(), 3) == [61.0, 121.0, 181.0]


def test_copies_to_other_machines_count_as_cost():
    run = Served()
    [first] = due_times(run, 1)
    run.state.checkpoints.on_copied(10.0)
    assert due_times(run, 1)[0] - first > 10.0 / 0.02


@pytest.mark.parametrize(("parameters", "low_s", "high_s"), [(66_000_000, 300, 600), (7_000_000_000, 1800, 1802)])
def test_the_first_checkpoint_of_a_large_model_waits_longer(parameters, low_s, high_s):
    assert low_s <= due_times(Served(parameters=parameters), 1)[0] <= high_s


def test_slow_steps_extend_the_wait_for_a_requested_checkpoint():
    run = Served()
    run.state.checkpoints.every_s = 1e9
    for _ in range(2):
        run.step(100.0)
    run.say(None, m.RequestCheckpoint())
    assert not any(sent(run.coordinator.tick(run.now_s + waited_s), m.CheckpointDone) for waited_s in (0, 259))
    [done] = sent(run.coordinator.tick(run.now_s + 261), m.CheckpointDone)
    assert "within 260 s" in done.outcome


def endings(actions):
    return [(each.error, each.what) for each in actions if isinstance(each, EndRun)]


def test_the_run_saves_and_ends_when_it_refuses_its_last_worker():
    run = Served(workers=2)
    run.step(1.0)
    assert not sent(run.coordinator.departures.refuse(0, DataError("first"), run.now_s), m.SaveCheckpoint)
    assert sent(run.coordinator.departures.refuse(1, DataError("second"), run.now_s), m.SaveCheckpoint)
    run.say(None, m.CheckpointSaved(0))
    assert endings(run.coordinator.checkpoint_committed(0, "")) == [("DataError", "second")]


@pytest.mark.parametrize("has_raised", [True, False])
def test_a_failing_newcomer_ends_the_run_only_after_a_training_error(has_raised):
    """The run outlasts the preemption of all its workers, and a replacement that cannot find its data."""
    run = Served()
    run.coordinator.connect(("worker", 1), 0, 0.0)
    if has_raised:
        assert not endings(run.say(0, m.Failed("TrainError", "worker 0: a bug", "")))
    else:
        run.coordinator.disconnect(("worker", 0), 0, "its link closed", 0.0)
    ended = endings(run.say(1, m.Failed("TrainError", "worker 1: no such file", "")))
    assert ended == ([("TrainError", "worker 0: a bug")] if has_raised else [])


def overdue_warnings(actions):
    notices = [each.fields["text"] for each in actions if isinstance(each, LogEvent) and each.kind == "notice"]
    return [text for text in notices if "has been due" in text]


@pytest.mark.parametrize(("is_captured", "text"), [(False, "due for 60 updates"), (True, "or a stalled disk")])
def test_a_checkpoint_that_is_never_saved_is_reported_once(is_captured, text):
    run = Served()
    while not (due := sent(run.step(1.0), m.CheckpointDue)):
        pass
    if is_captured:
        run.say(0, m.StateCaptured(due[0].number))
    (warning,) = overdue_warnings([action for _ in range(2000) for action in run.step(1.0)])
    assert text in warning


def test_checkpoints_that_are_saved_are_never_overdue():
    run, actions = Served(), []
    for _ in range(400):
        actions += (out := run.step(10.0))
        for due in sent(out, m.CheckpointDue):
            run.save(due.number)
    assert not overdue_warnings(actions)
