"""With a range of `machines`, the run ends with one process's weights, whichever machines come and go."""

import pytest

import paceline
from paceline import job as jobs
from paceline.errors import JobError
from paceline.monitor.watch.monitor import Monitor
from tests.machines import script
from tests.machines.pool import Pool, assert_speaks_only_of_machines, assert_weights
from tests.machines.test_recovery import restarts
from tests.support.deployment import wait_for

RANGE = {"machines": "1:2", "reconnect_s": 1}
"""A lost machine is awaited for at most `reconnect_s`."""

BALLAST = 250_000
"""With gradients and Adam's state, the four blocks then take 32 MB."""


def join_both(pool, *flags):
    """The first start takes those that are there, so the second machine must not be late."""
    return pool.join("near", *flags, is_far=False), pool.join("far", *flags)


def test_a_range_is_stored_as_its_two_ends():
    job = jobs.job(machines="1:4")
    assert (job.fewest_machines, job.machines, job.workers) == (1, 4, 1)
    assert jobs.job(**jobs.to_table(job)) == job
    assert jobs.job(job, seed=1).has_elastic_machines
    assert not jobs.job(job, machines=2).has_elastic_machines
    assert not jobs.job(**jobs.with_sets(jobs.to_table(job), ("machines=2",))).has_elastic_machines
    assert jobs.job(machines="2:2") == jobs.job(machines=2)


@pytest.mark.parametrize(
    ("settings", "fix"),
    [
        ({"machines": "0:2"}, "begin the range with 1"),
        ({"machines": "4:2"}, "give the minimum first"),
        ({"machines": "1:2", "workers": 2}, "give a range only to workers"),
        ({"machines": "1:2", "on_failure": "stop"}, "through a checkpoint"),
    ],
)
def test_a_range_that_cannot_work_is_refused(settings, fix):
    with pytest.raises(JobError, match=fix):
        paceline.Job(**settings)


def test_a_survivor_with_all_weights_repeats_only_the_current_step(tmp_path):
    args = {"frozen": True, "counts_passes": True}
    with Pool(tmp_path, holds=[5]) as pool:
        pool.serve(args, shares=[1, 1], save_every=100, **RANGE)
        near, far = join_both(pool)
        pool.wait_at(5)
        far.kill()
        pool.release(5)
        run = pool.serving.wait()
        assert near.wait(60) == 0
    assert_weights(run.weights(), script.train(**args).state_dict(), 1e-10)
    assert restarts(pool) == ["from checkpoint 0 at update 5, repeating 0 updates"]
    assert_speaks_only_of_machines(pool.output("near"))


def test_a_machine_that_gets_sigterm_leaves_and_the_other_continues(tmp_path):
    with Pool(tmp_path, holds=[1]) as pool:
        pool.serve(shares=[1, 1], save_every=100, **RANGE)
        near, far = join_both(pool)
        pool.wait_at(1)
        (tmp_path / "slow").touch()
        far.terminate()
        pool.release(1)
        assert far.wait(90) == 75
        (tmp_path / "slow").unlink()
        run = pool.serving.wait()
        assert near.wait(60) == 0
    assert_weights(run.weights(), script.train().state_dict(), 1e-10)
    assert len(restarts(pool)) == 1


def test_a_preempted_machine_leaves_although_another_ones_loss_restarts_the_run(tmp_path):
    with Pool(tmp_path, holds=[2]) as pool:
        pool.serve(machines="1:3", shares=[1, 1, 1], save_every=100, reconnect_s=3)
        near, far = join_both(pool)
        preempted = pool.join("preempted")
        pool.wait_at(2, machines=3)
        preempted.terminate()
        far.kill()
        assert preempted.wait(90) == 75
        pool.release(2)
        run = pool.serving.wait()
        assert near.wait(60) == 0
    assert_weights(run.weights(), script.train().state_dict(), 1e-10)


def test_a_step_that_has_changed_a_weight_is_not_saved(tmp_path):
    args = {"shrinks": True}
    with Pool(tmp_path, holds=[3]) as pool:
        pool.serve(args, shares=[1, 1], save_every=2, **RANGE)
        _, far = join_both(pool)
        pool.wait_at(3)
        wait_for(lambda: pool.saved_steps(is_complete=True) == 2)
        far.kill()
        pool.release(3)
        run = pool.serving.wait()
    assert_weights(run.weights(), script.train(**args).state_dict(), 1e-10)
    assert restarts(pool) == ["from checkpoint 0 at update 2, repeating 1 update"]


def test_a_survivor_without_the_memory_waits_and_keeps_the_newest_checkpoint(tmp_path):
    args, memory = {"ballast": BALLAST}, ("--memory", "25MB")
    with Pool(tmp_path, holds=[3, 5]) as pool:
        pool.serve(args, pipeline=2, save_every=2, **RANGE)
        near, far = join_both(pool, *memory)
        pool.wait_at(3)
        wait_for(lambda: pool.saved_steps(is_complete=True) == 2)
        (tmp_path / "far" / script.NO_UPLOADS).touch()
        pool.release(3)
        pool.wait_at(5)
        wait_for(lambda: pool.saved_steps(is_complete=False) == 4)
        far.kill()
        pool.release(5)
        wait_for(lambda: "of memory" in Monitor(pool.folder).complete().detail)
        far = pool.join("far", *memory)
        run = pool.serving.wait()
        assert [near.wait(60), far.wait(60)] == [0, 0]
    assert_weights(run.weights(), script.train(**args).state_dict(), 1e-10)
    assert restarts(pool)[-1].startswith("from checkpoint 1 at update 4")
    assert "Traceback" not in pool.output("near")
