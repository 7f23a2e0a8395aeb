"""All-reduce updates are applied by all workers or by none, despite failures and joins."""

import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from paceline.errors import OptimizerError, WorkerLost
from paceline.policies import BSP
from paceline.protocol import messages as m
from paceline.protocol.actions import EndRun, SendTo
from paceline.protocol.backends.allreduce_group import GroupState
from paceline.protocol.coordinator.coordinator import Coordinator
from paceline.protocol.coordinator.state import RunState
from paceline.protocol.membership.admission import Admission
from paceline.protocol.membership.leases import INCARNATIONS_PER_PROCESS
from tests.support.allreduce_world import World
from tests.support.protocol_world import SPEC


def play(workers: int, examples: int, epochs: int, on_failure: str, faults: float, rng: random.Random) -> World:
    """Make random moves until the run ends."""
    world = World(workers, examples, epochs, on_failure, rng.randrange)
    for _ in range(20_000):
        if world.end is not None:
            return world
        mortal = world.mortal()
        absent = [rank for rank in range(workers + 1) if rank not in world.workers]
        if world.lost < 4 and mortal and rng.random() < faults:
            world.kill(rng.choice(mortal))
        elif absent and world.coordinator.run.phase == "running" and rng.random() < faults:
            world.join(rng.choice(absent))
        elif moves := world.moves():
            rng.choice(moves)()
        elif absent and on_failure == "restart":
            world.join(rng.choice(absent))
        else:
            doing = {w.rank: (w.doing, w.sum) for w in world.workers.values()}
            raise AssertionError(f"they wait for ever: {doing}, {world.coordinator.run.training.updates}")
    raise AssertionError("no end")


@settings(max_examples=150, deadline=None)
@given(
    workers=st.integers(1, 4),
    examples=st.integers(1, 12),
    epochs=st.integers(1, 3),
    on_failure=st.sampled_from(["continue", "restart"]),
    faults=st.sampled_from([0.0, 0.02, 0.1]),
    rng=st.randoms(use_true_random=True),
)
def test_any_schedule(
    workers: int, examples: int, epochs: int, on_failure: str, faults: float, rng: random.Random
) -> None:
    world = play(workers, examples, epochs, on_failure, faults, rng)
    assert world.end == EndRun()
    assert world.saved is not None
    assert world.saved.made == world.updates, "the one that saves has made all updates"
    assert [ended["epoch"] for ended in world.epochs_ended] == list(range(epochs))
    assert all(ended["used"] + ended["skipped"] == examples for ended in world.epochs_ended), "every batch once"
    steps = [(rank, step) for update in world.updates for rank, step, _ in update]
    if not world.lost:
        assert len(steps) == len(set(steps)), "no contribution counts twice"


def announce(world: Coordinator, rank: int, step: int, changed: bool = False, generation: int = 0) -> list[m.Release]:
    said = m.Announce(step, step, 1.0, (), (), changed=changed, generation=generation)
    outs = world.receive(("worker", rank), 0, said, 0.0)
    return [out.message for out in outs if isinstance(out, SendTo) and isinstance(out.message, m.Release)]


def test_a_model_edit_reaches_all_workers() -> None:
    """They take it over after the update; at the end, who has it saves it."""
    state = RunState(3, 1, BSP(), "fixed", 10.0, 60.0, "stop", 4, complete="summed")
    run = Coordinator(state)
    run.connect(("server", 0), 0, 0.0)
    for rank in range(3):
        run.connect(("worker", rank), 0, 0.0)
        run.receive(("worker", rank), 0, m.Register(SPEC, m.DataSpec()), 0.0)
    assert announce(run, 0, 0) == announce(run, 1, 0, changed=True) == []
    for go in announce(run, 2, 0):
        assert go.group is not None
        assert (go.group.generation, go.group.source, go.group.new) == (1, 1, (0, 2))
    gos = [go for rank in range(3) for go in announce(run, rank, 1, generation=1)]
    assert [go.group for go in gos] == [None] * 3
    run.receive(("worker", 0), 0, m.ModelEdited(), 0.0)
    outs = [out for rank in range(3) for out in run.receive(("worker", rank), 0, m.Finished(), 0.0)]
    byes = {
        out.member[1]: out.message.save
        for out in outs
        if isinstance(out, SendTo) and isinstance(out.message, m.Goodbye)
    }
    assert byes == {0: True, 1: False, 2: False}


@pytest.mark.parametrize(("incarnation", "keeps_model"), [(1, True), (INCARNATIONS_PER_PROCESS, False)])
def test_a_sole_worker_that_rejoins_after_ctrl_c_keeps_the_model(incarnation, keeps_model):
    run = Coordinator(RunState(1, 1, BSP(), "fixed", 10.0, 60.0, "stop", 4, complete="summed"))
    worker, register = ("worker", 0), m.Register(SPEC, m.DataSpec())
    run.connect(("server", 0), 0, 0.0)
    run.connect(worker, 0, 0.0)
    run.receive(worker, 0, register, 0.0)
    assert announce(run, 0, 0)
    run.receive(worker, 0, m.Interrupted(), 0.0)
    outs = run.connect(worker, incarnation, 0.0) + run.tick(1.0) + run.receive(worker, incarnation, register, 1.0)
    outs += run.receive(worker, incarnation, m.Finished(), 1.0)
    assert (SendTo(worker, m.Goodbye(True, (1,))) in outs) == keeps_model
    assert any(isinstance(out, EndRun) and "held the model" in out.what for out in outs) != keeps_model


def test_a_failed_worker_is_not_asked_to_join_the_step_under_way():
    """It would wait for the next group instead of exiting."""
    state = RunState(
        2, 1, BSP(), "fixed", 10.0, 60.0, "continue", 4, complete="summed", admission=Admission(0, 2, 60.0)
    )
    run = Coordinator(state)
    run.connect(("server", 0), 0, 0.0)
    for rank in range(2):
        run.connect(("worker", rank), 0, 0.0)
        run.receive(("worker", rank), 0, m.Register(SPEC, m.DataSpec()), 0.0)
    run.receive(("worker", 0), 0, m.AllReduceStarted(0, 0), 0.0)
    outs = run.receive(("worker", 1), 0, m.Failed("TrainError", "a bug", ""), 0.0)
    assert [type(out.message) for out in outs if isinstance(out, SendTo) and out.member == ("worker", 1)] == [m.Goodbye]


def member(rank: int) -> m.GroupMember:
    return m.GroupMember(rank, 0, f"address {rank}", "host")


def grouped(count: int) -> GroupState:
    peers = GroupState()
    group = peers.regroup({rank: member(rank) for rank in range(count)})
    assert (group.source, group.new) == (0, tuple(range(1, count)))
    return peers


def test_members_that_step_different_optimizers_are_told() -> None:
    peers = grouped(3)
    assert peers.begin(0, 1, 0) == {}
    with pytest.raises(OptimizerError, match="worker 0 stepped optimizer 1, worker 2 stepped optimizer 0"):
        peers.begin(2, 0, 0)


def test_idle_members_contribute_zeros() -> None:
    peers = grouped(3)
    assert peers.mark_idle(1) == {}
    assert peers.begin(0, 0, 0) == {1: m.ContributeZeros(-2, 0)}
    assert peers.begin(0, 0, 0) == {}
    assert peers.mark_idle(2) == {2: m.ContributeZeros(-3, 0)}


def test_the_model_is_lost_with_the_last_that_held_it() -> None:
    peers = grouped(2)
    assert peers.remove(0)
    with pytest.raises(WorkerLost, match="held the model"):
        peers.regroup({})
