"""The choices of `preset = "auto"` on a simulated cluster, whose link and speeds a test can change."""

import itertools
import random

import pytest
from msgspec.structs import replace

from paceline.model.spec import FROZEN, ModelSpec, OptimizerSpec, TensorSpec
from paceline.protocol import messages as m
from paceline.protocol.actions import LogEvent, SendTo
from paceline.protocol.autotune.exchange_costs import ExchangeCosts
from paceline.protocol.autotune.tuner import Autotuner
from paceline.protocol.dispatch import batch_dispatcher as batches
from paceline.protocol.dispatch.epochs import create_epochs

WORKERS, BATCH, MBIT = (0, 1), 8, 1e6 / 8
BYTES = {"none": 4, "int8": 1.02, "int4": 0.57}


class Cluster:
    """Two workers that follow the plan. `step_s` is worker 0's time for its batch, of which `fixed` is a fixed cost."""

    def __init__(self, elements, mbit, step_s, *, first_s=None, slow=1, fixed=0.0, noise=0.0, data=None, **settings):
        self.elements, self.mbit, self.step_s, self.slow, self.fixed = elements, mbit, step_s, slow, fixed
        self.noise, self.random, self.coding_s = noise, random.Random(0), settings.pop("coding_s", 8e-9)
        self.timing = m.Timing(1, first_s or step_s, 0.0, settings.pop("run_steps", 0), BATCH, settings.pop("fits", 99))
        tensors = (TensorSpec("adapter", (elements,), "float32", 0), TensorSpec("base", (10**9,), "float32", FROZEN))
        spec = ModelSpec(tensors, (), (OptimizerSpec("torch.optim.sgd:SGD", ({},), True),))
        self.epochs = create_epochs(data or m.DataSpec(10**4, BATCH), [BATCH] * 2, True, True)
        for rank in WORKERS:
            self.epochs.step(batches.AddWorker(rank, BATCH))
        links = {1: m.LinkSpeed(mbit * MBIT, 0.001)} if mbit else {}
        self.tuner = Autotuner(ExchangeCosts(spec, 1, links), self.epochs, **settings)
        self.said, self.updates, self.exchange = [], 0, None
        self.burst = 0
        """The bytes of a message that the link may or may not pass at once."""
        self.hear(self.tuner.report(0, replace(self.timing, is_first=True), WORKERS, 0))

    @property
    def plan(self):
        return self.tuner.plan

    def hear(self, actions):
        self.said += [each.fields["text"] for each in actions if isinstance(each, LogEvent) and each.kind == "notice"]

    def jitter(self):
        return 1 + self.noise * self.random.uniform(-1, 1)

    def round(self):
        """Make one exchange, and return its examples and its duration."""
        plan, sizes = self.plan, self.epochs.dispatcher.shares or dict.fromkeys(WORKERS, BATCH)
        steps = {rank: plan.intervals.get(rank, plan.every) for rank in WORKERS}
        relative = {rank: self.slow**rank * (self.fixed + (1 - self.fixed) * sizes[rank] / BATCH) for rank in WORKERS}
        busy_s = {rank: steps[rank] * self.step_s * relative[rank] * self.jitter() for rank in WORKERS}
        send_s = self.elements * (2e-10 if plan.codec == "none" else self.coding_s)
        nbytes = max(1, self.elements * BYTES[plan.codec] - self.burst * (self.updates // 7 % 3 > 0))
        wire_s = nbytes / (self.mbit * MBIT) * self.jitter() if self.mbit else 0.0
        total_s, longest_s = 0.001 + 2 * wire_s + 3 * send_s, max(busy_s.values())
        period_s = max(longest_s + send_s, total_s) if plan.every > 1 else longest_s + total_s
        for rank in WORKERS:
            spent = {"compute_s": busy_s[rank], "blocked_s": period_s - busy_s[rank], "exchange": self.exchange}
            timing = replace(self.timing, steps=steps[rank], examples=steps[rank] * sizes[rank], **spent)
            self.tuner.report(rank, timing, WORKERS, self.updates)
        self.exchange = m.ExchangeTiming(plan.codec, total_s, send_s, wire_s) if plan.is_local else None
        self.updates += 1
        self.hear(self.tuner.revise(WORKERS, self.updates))
        return sum(steps[rank] * sizes[rank] for rank in WORKERS), period_s

    def run(self, rounds=200):
        """Return the examples per second in the last half of so many exchanges."""
        examples, seconds = zip(*[self.round() for _ in range(rounds)][rounds // 2 :], strict=True)
        return sum(examples) / sum(seconds)


def test_a_small_adapter_on_a_large_frozen_model_stays_synchronous():
    cluster = Cluster(150_000, 100, 2.0)
    cluster.run()
    assert cluster.plan == m.SyncPlan(is_final=True)
    assert len(cluster.said) == 2
    assert "600 kB" in cluster.said[1]


@pytest.mark.parametrize(
    ("elements", "mbit", "step_s", "first_s", "codec", "intervals"),
    [
        (124_000_000, 25_000, 0.08, 2.0, "none", range(4, 10)),
        (25_000_000, 10_000, 0.1, 2.0, "none", range(2, 5)),
        (25_000_000, 100, 0.1, 0.1, "int4", range(29, 50)),
        (25_000_000, 100, 0.1, 9.0, "int4", range(29, 50)),
        (25_000_000, 100, 0.1, 60.0, "int4", range(29, 50)),
    ],
)
def test_short_steps_get_the_shortest_interval_that_hides_the_exchange(
    elements, mbit, step_s, first_s, codec, intervals
):
    cluster = Cluster(elements, mbit, step_s, first_s=first_s)
    assert cluster.run() > 0.9 * 2 * BATCH / step_s
    assert cluster.plan.codec == codec
    assert cluster.plan.every in intervals


@pytest.mark.parametrize("mbit", [30, 100, 300, 1000, 3000, 10_000, 30_000])
@pytest.mark.parametrize("factor", [0.1, 10])
def test_after_a_lasting_change_the_run_is_like_one_that_began_on_that_link(mbit, factor):
    changed, began = Cluster(5_000_000, mbit, 0.5), Cluster(5_000_000, mbit * factor, 0.5)
    changed.run()
    changed.mbit *= factor
    assert changed.run() >= 0.8 * began.run()
    assert changed.plan.every <= 2 * began.plan.every


def test_a_link_that_recovers_ends_compression_and_overlap():
    cluster = Cluster(5_000_000, 30, 0.5)
    cluster.run()
    assert (cluster.plan.codec, cluster.plan.since) == ("int4", 0)
    cluster.mbit = 30_000
    cluster.run()
    assert cluster.plan == m.SyncPlan(1, "none", 0, is_final=True, stays_local=True)
    assert "own optimizer state" in cluster.said[-1]


def test_a_link_that_passes_small_messages_in_a_burst_does_not_keep_tempting_the_plan():
    cluster = Cluster(90_000, 1, 0.1)
    cluster.burst = 64_000
    cluster.run(1500)
    said = len(cluster.said)
    assert cluster.run(1000) > 0.9 * 2 * BATCH / 0.1
    assert len(cluster.said) <= said + 2


def test_a_brief_stall_changes_nothing():
    cluster = Cluster(5_000_000, 10_000, 0.5)
    cluster.run()
    said, cluster.mbit = list(cluster.said), 100
    cluster.run(3)
    cluster.mbit = 10_000
    cluster.run()
    assert (cluster.plan, cluster.said) == (m.SyncPlan(is_final=True), said)


@pytest.mark.parametrize("mbit", [0, 30, 100, 200, 300, 500, 1000, 2000, 3000, 5000, 10_000])
@pytest.mark.parametrize(("slow", "coding_s"), [(1, 8e-9), (4, 8e-9), (1, 1e-7)])
def test_noise_does_not_make_the_plan_flap(mbit, slow, coding_s):
    cluster = Cluster(5_000_000, mbit, 0.5, noise=0.15, slow=slow, coding_s=coding_s)
    cluster.run(30)
    choices = []
    for _ in range(600):
        cluster.round()
        choices.append((cluster.plan.every, cluster.plan.codec, cluster.epochs.dispatcher.shares.get(0)))
    changes = [choice for choice, _ in itertools.groupby(choices)]
    assert len(changes) == len(set(changes)) <= 3, "it returned to an earlier choice"
    assert bool(cluster.epochs.dispatcher.shares) == (slow > 1)


@pytest.mark.parametrize("mbit", [0, 100, 10_000])
@pytest.mark.parametrize(("fixed", "least"), [(0.0, 1.1), (0.2, 0.95)])
def test_a_slower_partner_gets_a_smaller_share_of_the_same_global_batch(mbit, fixed, least):
    cluster = Cluster(5_000_000, mbit, 0.5, slow=4, fixed=fixed)
    assert cluster.run() >= least * BATCH / 0.5
    assert sum(cluster.epochs.dispatcher.shares.values()) == 2 * BATCH
    assert cluster.plan.is_local == (mbit == 100)
    cluster.slow = 1
    cluster.run()
    assert max(cluster.epochs.dispatcher.shares.values()) <= BATCH + 1


def test_a_share_never_outgrows_a_worker_s_memory():
    cluster = Cluster(1000, 0, 0.5, slow=4, fits=10)
    cluster.run()
    assert cluster.epochs.dispatcher.shares == {0: 10, 1: 6}


@pytest.mark.parametrize("mbit", [0, 100])
def test_with_dynamic_assignment_faster_workers_take_more_steps(mbit):
    cluster = Cluster(5_000_000, mbit, 0.5, slow=4, fixed=1.0, assignment="dynamic")
    assert cluster.run() >= 1.2 * BATCH / 0.5
    assert cluster.plan.intervals[0] == 4 * cluster.plan.intervals[1]
    assert cluster.epochs.step(batches.RequestBatch(0, 0, wait=False))[0].message.speed == 5 / 8


@pytest.mark.parametrize(
    ("settings", "figure", "cause"),
    [
        ({"data": m.DataSpec(), "in_lockstep": True}, "2.0 times", "library's loop"),
        ({"data": m.DataSpec()}, "2.0 times", "prepared DataLoader"),
        ({"data": m.DataSpec(800, BATCH, drop_last=True)}, "2.0 times", "drop_last"),
        ({"assignment": "fixed"}, "2.0 times", "keeps the batch sizes"),
        ({"fixed": 1.0}, "3.5 times", 'assignment="dynamic"'),
    ],
)
def test_a_run_that_loses_to_one_machine_says_so_once(settings, figure, cause):
    cluster = Cluster(1000, 0, 0.5, slow=4, **settings)
    cluster.run()
    (text,) = [text for text in cluster.said if "One machine alone would be faster" in text]
    assert all(part in text for part in (figure, cause, "worker 0 would", "--machines N"))


def test_a_straggler_that_still_helps_is_named():
    cluster = Cluster(1000, 0, 0.5, slow=1.6, data=m.DataSpec(), in_lockstep=True)
    cluster.run()
    assert "worker 1 is slower" in cluster.said[-1]


def test_a_run_that_is_too_short_for_its_link_says_so():
    cluster = Cluster(200_000_000, 100, 0.1, run_steps=80)
    cluster.run(8)
    assert cluster.plan.every == 10
    assert all(part in cluster.said[-1] for part in ("One machine alone would be faster", "too short"))


def test_stragglers_and_uneven_batches_are_not_blamed_on_the_link():
    cluster = Cluster(500_000, 10_000, 1.0, noise=0.9, slow=2, data=m.DataSpec())
    cluster.run()
    assert not cluster.plan.is_local


def test_a_remote_latecomer_reopens_the_decision():
    cluster = Cluster(500_000, 0, 0.05)
    assert cluster.plan.is_final
    cluster.mbit, cluster.tuner.costs.links[1] = 100, m.LinkSpeed(100 * MBIT, 0.04)
    assert cluster.tuner.join([1], WORKERS) == [SendTo(("worker", rank), m.SyncPlan()) for rank in WORKERS]
    cluster.run(6)
    assert cluster.plan.is_local


@pytest.mark.parametrize("seed", range(20))
def test_divided_batches_keep_each_step_s_examples_across_changes_and_a_resume(seed):
    """Workers prefetch to different depths. Each step must have the examples of one process's batch."""
    draw, examples, total = random.Random(seed), 500 + seed, 3 * BATCH

    def started():
        state = batches.BatchDispatcher(examples, assignment="fixed", is_even=True)
        for rank in range(3):
            batches.step(state, batches.AddWorker(rank, BATCH))
        return state, [[], [], []]

    (state, queues), sizes = started(), set()
    for start in range(0, examples, total):
        for rank, queue in enumerate(queues):
            for _ in range(draw.randint(1, 3) - len(queue)):
                queue += [a for a in batches.step(state, batches.RequestBatch(rank, 0, False)) if hasattr(a, "grant")]
        taken = [queue.pop(0) for queue in queues if queue]
        found = [position for batch in taken for span in batch.ranges for position in range(*span)]
        assert found == list(range(start, min(start + total, examples)))
        sizes.add(batches.count(taken[0].ranges))
        for batch in taken:
            batches.step(state, batches.Settle(batch.worker, (batch.grant,), "used"))
        if start % (4 * total) == 0:
            first = draw.randint(9, 18)
            batches.step(state, batches.DivideBatches({0: first, 1: 3, 2: total - first - 3}))
        if start == 10 * total:
            position, (state, queues) = batches.position(state), started()
            batches.resume(state, position)
    assert state.used == examples
    assert max(sizes) > BATCH
