"""Coordinator, shards and workers together, under any schedule of deliveries, deaths, sleeps, joins and repeats."""

import dataclasses
import itertools
import random

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, precondition, rule

from paceline.policies import BSP
from paceline.protocol import messages as m
from paceline.protocol.actions import EndRun, LogEvent, SendTo
from paceline.protocol.coordinator.coordinator import Coordinator
from paceline.protocol.coordinator.state import RunState
from tests.support.policy_world import POLICIES
from tests.support.protocol_world import SPEC, Setting, Worker, World


def random_setting(rng: random.Random, **fixed: object) -> Setting:
    settings: dict[str, object] = {
        "workers": rng.randint(1, 4),
        "servers": rng.randint(1, 4),
        "examples": rng.randint(1, 14),
        "batches": tuple(rng.randint(1, 3) for _ in range(rng.randint(1, 3))),
        "epochs": rng.randint(1, 3),
        "assignment": rng.choice(["dynamic", "fixed"]),
        "on_failure": rng.choice(["continue", "restart"]),
        "accumulate": rng.choice([1, 1, 2]),
        "own": rng.choice([(), (), (), (3, 2, 0)]),
        "grows": rng.choice([0, 0, 3]),
        "twice": rng.choice([0.0, 0.3]),
        "bad": rng.choice([0.0, 0.0, 0.2]),
        "clips": rng.choice([0.0, 0.5, 1.0]),
        "edits": rng.choice([0.0, 0.3, 1.0]),
        "breaks": rng.choice([0.0, 0.0, 0.1]),
        "looks": rng.choice([0.0, 0.0, 0.2]),
        "skips": rng.choice([0.0, 0.0, 0.2]),
        "stops": rng.choice([0.0, 0.0, 0.0, 0.1]),
        "seed": rng.randrange(10**9),
    }
    return Setting(**{**settings, **fixed})  # type: ignore[arg-type]


def play(world: World, rng: random.Random, moves: int, faults: float) -> None:
    """Make random moves, then bring the run to its end. `faults` is the share of deaths, sleeps and joins."""
    for _ in range(moves):
        if world.end is not None:
            break
        mortal, absent = world.mortal(), world.absent()
        if rng.random() < faults and (world.asleep or world.training()):
            if world.asleep and rng.random() < 0.5:
                world.wake(rng.choice(sorted(world.asleep, key=lambda worker: worker.rank)))
            elif training := world.training():
                world.sleep(rng.choice(training), rng.randint(1, 7))
        elif rng.random() < faults and (mortal or absent):
            if mortal and (not absent or rng.random() < 0.5):
                world.kill(rng.choice(mortal))
            else:
                world.join(rng.choice(absent))
        elif (computing := sorted(world.computing - world.asleep, key=lambda w: w.rank)) and rng.random() < 0.2:
            world.compute(rng.choice(computing))
        elif links := world.busy():
            world.deliver(rng.choice(links))
    world.finish(rng)


@pytest.mark.parametrize("policy", POLICIES, ids=str)
def test_random_schedules(policy: object) -> None:
    for seed in range(60):
        rng = random.Random(seed)
        setting = random_setting(rng, policy=policy)
        world = World(setting)
        try:
            play(world, rng, moves=rng.choice([0, 100, 400]), faults=rng.choice([0.0, 0.02, 0.1]))
        except Exception as error:
            raise AssertionError(f"seed {seed}, {setting}") from error


@pytest.mark.parametrize("policy", POLICIES, ids=str)
def test_external_workers_join_and_leave(policy: object) -> None:
    """In every phase, by a crash, by Ctrl-C or by an error; the run ends well once somebody comes to its end."""
    for seed in range(15):
        rng = random.Random(seed)
        setting = random_setting(rng, policy=policy, guests=True, on_failure="restart", stops=0.0)
        world = World(setting)
        try:
            for _ in range(rng.choice([10, 50, 100, 400])):
                here = world.mortal()
                if here and rng.random() < (0.01 if world.coordinator.run.phase == "running" else 0.05):
                    rng.choice([world.kill, world.interrupt])(rng.choice(here))
                if len(world.training()) > 1 and rng.random() < 0.01:
                    world.fail(rng.choice(world.training()))
                if (ranks := world.absent()) and rng.random() < 0.02:
                    world.join(ranks[0])
                if world.end is None and (world.busy() or world.computing):
                    move(world, rng)
            world.finish(rng)
        except Exception as error:
            raise AssertionError(f"seed {seed}, {setting}") from error


class Protocol(RuleBasedStateMachine):
    """The same, with a schedule that is made small when it fails."""

    @initialize(policy=st.sampled_from(POLICIES), seed=st.integers(0, 10**6))
    def start(self, policy: object, seed: int) -> None:
        self.rng = random.Random(seed)
        self.world = World(random_setting(self.rng, policy=policy))

    @rule(number=st.integers(0, 99), count=st.integers(1, 20))
    def deliver(self, number: int, count: int) -> None:
        for _ in range(count):
            if self.world.end is None and (links := self.world.busy()):
                self.world.deliver(links[number % len(links)])

    @precondition(lambda self: self.world.computing - self.world.asleep)
    @rule(number=st.integers(0, 9))
    def compute(self, number: int) -> None:
        workers = sorted(self.world.computing - self.world.asleep, key=lambda worker: worker.rank)
        self.world.compute(workers[number % len(workers)])

    @precondition(lambda self: self.world.end is None and self.world.mortal())
    @rule(number=st.integers(0, 9))
    def kill(self, number: int) -> None:
        workers = self.world.mortal()
        self.world.kill(workers[number % len(workers)])

    @precondition(lambda self: self.world.end is None and self.world.training())
    @rule(number=st.integers(0, 9), quarters=st.integers(1, 7))
    def sleep(self, number: int, quarters: int) -> None:
        workers = self.world.training()
        self.world.sleep(workers[number % len(workers)], quarters)

    @precondition(lambda self: self.world.asleep)
    @rule(number=st.integers(0, 9))
    def wake(self, number: int) -> None:
        workers = sorted(self.world.asleep, key=lambda worker: worker.rank)
        self.world.wake(workers[number % len(workers)])

    @precondition(lambda self: self.world.end is None and self.world.absent())
    @rule(number=st.integers(0, 9))
    def join(self, number: int) -> None:
        ranks = self.world.absent()
        self.world.join(ranks[number % len(ranks)])

    def teardown(self) -> None:
        if hasattr(self, "world"):
            self.world.finish(self.rng) if self.world.end is None else self.world.check_end()


Protocol.TestCase.settings = settings(max_examples=60, stateful_step_count=40, deadline=None)
TestProtocol = Protocol.TestCase


def move(world: World, rng: random.Random) -> None:
    """Deliver a message, or let a worker compute."""
    links, computing = world.busy(), sorted(world.computing, key=lambda worker: worker.rank)
    if links and (not computing or rng.random() < 0.8):
        world.deliver(rng.choice(links))
    else:
        world.compute(rng.choice(computing))


@pytest.mark.parametrize("on_failure", ["stop", "restart"])
def test_a_script_that_raises_ends_the_run_with_its_error_and_the_newest_values(on_failure: str) -> None:
    for seed in range(40):
        rng = random.Random(seed)
        setting = random_setting(rng, policy=rng.choice(POLICIES), workers=rng.randint(1, 3), examples=14)
        world = World(dataclasses.replace(setting, on_failure=on_failure, breaks=0.0, stops=0.0, own=()))
        able: list[Worker] = []
        while world.end is None and (not able or rng.random() < 0.8):
            move(world, rng)
            able = [worker for worker in world.training() if worker.is_computing]
        if world.end is not None:
            continue  # nobody has failed in time
        failed = rng.choice(able)
        world.fail(failed)
        while world.end is None:
            world.deliver(rng.choice(world.busy()))
        assert world.end == EndRun("TrainError", f"worker {failed.rank}: a bug", "mend it")
        assert failed.arrived.versions[0] == world.coordinator.run.versions[0], "it has saved the newest values"


def test_an_interrupted_run_keeps_the_newest_values_though_others_are_lost() -> None:
    for seed in range(60):
        rng = random.Random(seed)
        setting = random_setting(rng, policy=rng.choice(POLICIES), workers=rng.randint(1, 4), examples=14)
        world = World(dataclasses.replace(setting, breaks=0.0, stops=0.0, own=()))
        while len(world.training()) < setting.workers or rng.random() < 0.8:
            move(world, rng)
        for worker in world.training():
            world.say(worker, m.Interrupted())
        left = world.training()
        rng.shuffle(left)
        while left or world.end is None:
            if left and (rng.random() < 0.2 or not (world.busy() or world.computing)):
                worker = left.pop()
                if worker not in world.finished:
                    world.kill(worker) if left and rng.random() < 0.5 else world.interrupt(worker)
            else:
                move(world, rng)
        assert world.end == EndRun()
        assert any(worker.arrived.versions[0] == world.coordinator.run.versions[0] for worker in world.finished)


@pytest.mark.parametrize("on_failure", ["continue", "restart"])
def test_a_standby_worker_saves_the_latest_weights(on_failure: str) -> None:
    """That one is lost: with "restart", it comes again first, and trains to the end."""
    for seed in range(20):
        rng = random.Random(seed)
        world = World(Setting(rng.choice(POLICIES), workers=2, examples=14, epochs=2, on_failure=on_failure, seed=seed))
        while len(world.training()) < 2 or rng.random() < 0.8:
            move(world, rng)
        early, last = rng.sample(world.training(), 2)
        world.interrupt(early)
        while world.busy():
            world.deliver(rng.choice(world.busy()))
        world.kill(last)
        while world.busy() and world.end is None:
            world.deliver(rng.choice(world.busy()))
        assert (world.end is None) == (on_failure == "restart")
        if on_failure == "restart":
            world.join(last.rank)
            world.finish(rng)
        assert world.end == EndRun()
        assert early.arrived.versions[0] == world.coordinator.run.versions[0]


def greeted(workers: int) -> Coordinator:
    """A coordinator that has heard from one server and so many workers."""
    state = RunState(workers, 1, BSP(), "fixed", lease_s=10.0, start_s=60.0, on_failure="stop", piece_bytes=4)
    made = Coordinator(state)
    for member in [("server", 0), *[("worker", rank) for rank in range(workers)]]:
        made.connect(member, 0, 0.0)  # type: ignore[arg-type]
    return made


def test_workers_that_return_before_prepare_end_the_run_well() -> None:
    made = greeted(3)
    for rank in (2, 0, 1):
        outs = made.receive(("worker", rank), 0, m.Finished(), 0.0)
        assert SendTo(("worker", rank), m.Goodbye(False)) in outs
        assert (EndRun() in outs) == (rank == 1)
    (notice,) = [out.fields["text"] for out in outs if isinstance(out, LogEvent)]
    assert "no worker has called prepare()" in notice


@pytest.mark.parametrize("first", [True, False])
def test_others_go_on_without_one_that_returns_before_prepare(first: bool) -> None:
    made = greeted(3)
    steps: list[tuple[int, m.Message]] = [(0, m.Register(SPEC, m.DataSpec())), (2, m.Register(SPEC, m.DataSpec()))]
    steps.insert(0 if first else 2, (1, m.Finished()))
    outs = [made.receive(("worker", rank), 0, message, 0.0) for rank, message in steps]
    assert any(isinstance(out, SendTo) and isinstance(out.message, m.SetUpShard) for out in outs[-1]), (
        "nobody is waited for"
    )
    notices = [out.fields["text"] for each in outs for out in each if isinstance(out, LogEvent)]
    assert notices == ["worker 1 returned before prepare(); the others continue without it"]


def test_one_sequence_for_all_shards_with_clipping() -> None:
    for seed in range(5):
        world = World(Setting(BSP(), workers=3, servers=3, clips=1.0, seed=seed))
        world.finish(random.Random(seed))
        kinds = [type(order).__name__ for order in world.hosts[0].orders]
        assert kinds.count("ComputeNorm") == kinds.count("Update") == 4
        assert all(b == "Update" for a, b in itertools.pairwise(kinds) if a == "ComputeNorm")
