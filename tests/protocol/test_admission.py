"""Slot assignment for external workers, and runs that they join and leave."""

import random
from collections import Counter

import pytest

from paceline import job as jobs
from paceline.errors import JobError, NoPlace
from paceline.policies import BSP
from paceline.protocol import messages as m
from paceline.protocol.actions import CommitCheckpoint, EndRun
from paceline.protocol.dispatch import batch_dispatcher as dispatch
from paceline.protocol.membership import leases
from paceline.protocol.membership.admission import Admission
from paceline.protocol.membership.leases import INCARNATIONS_PER_PROCESS, Membership
from tests.support.protocol_world import Setting, World


def membership(*here: int) -> Membership:
    made = Membership(10.0)
    for rank in here:
        leases.step(made, leases.Arrive(("worker", rank), 0, 0.0))
    return made


def test_a_joiner_gets_the_lowest_free_slot() -> None:
    admission = Admission(launched=0, slots=4, wait_s=60.0)
    assert admission.assign_slot(membership()) == (0, 0)
    assert admission.assign_slot(membership(0, 2)) == (1, 0)
    assert admission.assign_slot(membership(0, 2), timed_out={1}) == (3, 0)
    assert admission.assign_slot(membership(0, 2, 3), timed_out={1}) == (1, 0)
    with pytest.raises(NoPlace, match="full"):
        admission.assign_slot(membership(0, 1, 2, 3))


def test_a_joiner_gets_its_former_slot_only_if_that_is_free() -> None:
    admission = Admission(launched=0, slots=3, wait_s=60.0)
    assert admission.assign_slot(membership(), former={1}) == (1, 0)
    assert admission.assign_slot(membership(1), former={1}) == (0, 0)
    assert admission.assign_slot(membership(2), timed_out={0, 1}, former={1}) == (1, 0)


def test_slots_of_launched_workers_are_reserved() -> None:
    admission = Admission(launched=2, slots=3, wait_s=60.0)
    assert admission.assign_slot(membership()) == (2, 0)
    with pytest.raises(NoPlace, match="cannot join as rank 1"):
        admission.assign_slot(membership(), wanted=1)


def test_a_reused_slot_gets_a_higher_incarnation() -> None:
    members, admission = membership(0), Admission(launched=0, slots=1, wait_s=60.0)
    for incarnation in (1, 2):  # it was taken for lost, and came back
        leases.step(members, leases.Arrive(("worker", 0), incarnation, 1.0))
    rank, first = admission.assign_slot(members, wanted=0)
    assert (rank, first) == (0, INCARNATIONS_PER_PROCESS)
    assert leases.step(members, leases.Arrive(("worker", rank), first, 2.0))[-1] == leases.Admitted(
        ("worker", 0), INCARNATIONS_PER_PROCESS
    )


def test_a_range_of_workers_is_a_setting_like_any_other() -> None:
    job = jobs.job(workers="2:8")
    assert (job.workers, job.max_workers, job.is_open, job.when_lost) == (2, 8, True, "restart")
    assert jobs.job(**jobs.to_table(job)) == job
    assert jobs.job(**jobs.with_sets({}, ("workers=2:8",))) == job
    assert jobs.job(job, workers=10).max_workers == 10
    alone = jobs.job(workers=3)
    assert (alone.max_workers, alone.is_open, alone.when_lost) == (3, False, "stop")
    for wrong in ("8:2", "2:", "a:b", "0:3"):
        with pytest.raises(JobError, match="workers = "):
            jobs.job(workers=wrong)
    with pytest.raises(JobError, match="colocated"):
        jobs.job(workers="2:8", servers="colocated")
    with pytest.raises(JobError, match="HOST:PORT"):
        jobs.job(listen="7000")


@pytest.mark.parametrize("seed", range(20))
def test_a_worker_joining_mid_epoch_gets_batches(seed: int) -> None:
    """Also where all batches were dealt before it came; and every example is used once."""
    chance = random.Random(seed)
    dispatcher = dispatch.BatchDispatcher(examples=120, assignment="fixed")
    workers, used = [0, 1], Counter[int]()
    for worker in workers:
        dispatch.step(dispatcher, dispatch.AddWorker(worker, 4))
    taken = Counter[int]()
    while True:
        if sum(taken.values()) == 8:
            workers.append(2)
            dispatch.step(dispatcher, dispatch.AddWorker(2, 4))
        hungry = []
        for worker in workers:
            (answer, *_) = dispatch.step(dispatcher, dispatch.RequestBatch(worker, 0, wait=False))
            if isinstance(answer, dispatch.Assigned):
                hungry.append((worker, answer))
        if not hungry:
            break
        chance.shuffle(hungry)
        for worker, granted in hungry:
            taken[worker] += 1
            used.update(i for start, stop in granted.ranges for i in range(start, stop))
            dispatch.step(dispatcher, dispatch.Settle(worker, (granted.grant,), "used"))
    assert used == Counter(range(120))
    assert max(taken[2], taken[0] - 4) - min(taken[2], taken[0] - 4) <= 1


def test_interrupting_a_run_without_workers_writes_a_checkpoint() -> None:
    world = World(Setting(BSP(), workers=2, servers=2, examples=40, guests=True, on_failure="restart"))
    while world.coordinator.run.versions != (3,):
        if world.busy():
            world.deliver(world.busy()[0])
        else:
            world.compute(min(world.computing, key=lambda worker: worker.rank))
    for worker in world.training():
        world.interrupt(worker)
    while world.busy() or world.computing:
        world.deliver(world.busy()[0]) if world.busy() else world.compute(world.computing.pop())
    assert not world.training()
    assert world.end is None, "it waits for others"
    world.coordinator.interrupt()
    outs = [
        out for i in range(2) for out in world.coordinator.receive(("server", i), 0, m.CheckpointSaved(0), world.now_s)
    ]
    (sealed,) = [out.manifest for out in outs if isinstance(out, CommitCheckpoint)]
    assert sealed.versions == world.coordinator.run.versions >= (3,)
    (*_, end) = world.coordinator.checkpoint_committed(sealed.number, "")
    assert isinstance(end, EndRun)
    assert end.error == "Suspended"
