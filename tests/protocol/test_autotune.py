"""The choices of `preset = "auto"` for given measurements."""

import pytest

from paceline.model.spec import FROZEN, ModelSpec, OptimizerSpec, TensorSpec
from paceline.protocol import messages as m
from paceline.protocol.actions import LogEvent, SendTo
from paceline.protocol.coordinator.autotune import LOCAL_SAMPLES, SYNC_SAMPLES, Autotuner

WORKERS = (0, 1)
SLOW, FAST = m.LinkSpeed(12e6, 0.04), m.LinkSpeed(1e9, 0.0002)


def started(elements, link, step_s, run_steps=0):
    tensors = (TensorSpec("adapter", (elements,), "float32", 0), TensorSpec("base", (10**9,), "float32", FROZEN))
    tuner = Autotuner(ModelSpec(tensors, (), (OptimizerSpec("torch.optim.sgd:SGD", ({},), True),)), servers=1)
    tuner.links = {1: link} if link else {}
    tuner.report(0, m.Timing(1, step_s, 0.0, run_steps), WORKERS, 0)
    return tuner


def measured(tuner, *timings):
    """Repeat each worker's timing until the tuner revises its plan, and return its notice."""
    for _ in range(LOCAL_SAMPLES if tuner.plan.is_local else SYNC_SAMPLES):
        assert tuner.revise(WORKERS, 6) == []
        for rank in WORKERS:
            tuner.report(rank, timings[rank % len(timings)], WORKERS, 6)
    return next(o.fields["text"] for o in tuner.revise(WORKERS, 6) if isinstance(o, LogEvent) and o.kind == "notice")


def test_a_small_adapter_on_a_large_frozen_model_stays_synchronous():
    tuner = started(150_000, SLOW, 2.0)
    assert "600 kB" in measured(tuner, m.Timing(1, 2.0, 0.15))
    assert tuner.plan == m.SyncPlan(is_final=True)


def test_a_slow_first_step_does_not_hide_a_slow_link():
    tuner = started(500_000, SLOW, 10.0)
    measured(tuner, m.Timing(1, 0.05, 0.4))
    assert (tuner.plan.is_local, tuner.plan.since) == (True, 6)


@pytest.mark.parametrize("timings", [[m.Timing(1, 0.1, 0.9), m.Timing(1, 1.0, 0.01)], [m.Timing(1, 1.0, 0.5)]])
def test_stragglers_and_uneven_batches_are_not_blamed_on_the_link(timings):
    tuner = started(500_000, FAST, 1.0)
    measured(tuner, *timings)
    assert not tuner.plan.is_local


def test_the_interval_grows_until_workers_are_not_blocked():
    tuner = started(20_000_000, SLOW, 1.0)
    first = tuner.plan.every
    measured(tuner, m.Timing(first, first, 2 * first))
    assert (tuner.plan.every, tuner.plan.is_final) == (3 * first, False)
    measured(tuner, m.Timing(3 * first, 3 * first, 0.1))
    assert (tuner.plan.every, tuner.plan.is_final) == (3 * first, True)


def test_a_run_that_is_too_short_for_its_link_says_so():
    tuner = started(200_000_000, SLOW, 0.1, run_steps=80)
    assert tuner.plan.every == 10
    assert "One machine alone would be faster" in measured(tuner, m.Timing(10, 1.0, 20.0, 80))


def test_a_remote_latecomer_reopens_the_decision():
    tuner = started(500_000, None, 0.05)
    assert tuner.plan.is_final
    tuner.links[1] = SLOW
    assert tuner.join([1], WORKERS) == [SendTo(("worker", rank), m.SyncPlan()) for rank in WORKERS]
    measured(tuner, m.Timing(1, 0.05, 0.4))
    assert tuner.plan.is_local
