"""The hub's decisions for `--ddp`, on virtual time."""

import itertools
import random
import signal

import pytest
from msgspec.structs import replace

from paceline.errors import NoPlace, StopRequested, TrainError, WorkerLost
from paceline.protocol import messages as m
from paceline.protocol.ddp.attempts import Attempts
from paceline.protocol.ddp.deadlock import PATIENCE_S, DeadlockWatch
from paceline.protocol.ddp.placement import Placement

RECONNECT_S = 100.0
FAILURE = m.RankFailure("TrainError", "it has failed", "")


def new_state(name, ranks=1, **others):
    return m.NodeState(name, name, ranks, m.PROTOCOL, **others)


def running_pair(max_restarts=0):
    states = [replace(new_state(name), attempt=0) for name in "ab"]
    attempts = Attempts(new_state("a"), Placement(2), max_restarts, RECONNECT_S, "id")
    attempts.on_state(new_state("b"))
    attempts.decide(0)
    for state in states:
        attempts.on_state(state)
    return attempts, *states


def test_the_nodes_get_consecutive_ranks_once_their_number_fits():
    attempts = Attempts(new_state("a", 2), Placement(5), 0, RECONNECT_S, "id")
    attempts.on_state(new_state("b"))
    with pytest.raises(NoPlace, match="offers 3 ranks, and the run lacks 2"):
        attempts.on_state(new_state("c", 3))
    attempts.decide(0)
    assert str(attempts.status) == "starting: 3 of 5 ranks have joined"
    attempts.on_state(new_state("d", 2))
    attempts.decide(0)
    orders = [attempts.order(node) for node in attempts.nodes.values()]
    assert [(each.first_rank, each.node_rank, each.nodes) for each in orders] == [(0, 0, 3), (2, 1, 3), (3, 2, 3)]


FIRST = new_state("first", 2)
HOSTS = [new_state("z", 2, host_number=1), new_state("y", 2, host_number=2)]
BY_HAND = [new_state("a"), new_state("b")]


def started(joining):
    """Return a run of `FIRST`, `HOSTS` and `BY_HAND`, which join in this order."""
    attempts = Attempts(FIRST, Placement(8, host_ranks=[2, 2]), 3, RECONNECT_S, "id")
    for state in joining:
        attempts.on_state(state)
        attempts.decide(0)
    return attempts


def restart_without(attempts, *lost):
    for node_id in lost:
        attempts.on_agent_lost(node_id)
    attempts.decide(0)
    assert attempts.status.state == "restarting"


def places(attempts):
    """Return each node's name and first rank, in the order of GROUP_RANK."""
    attempts.decide(0)
    orders = {node.state.name: attempts.order(node) for node in attempts.nodes.values()}
    assert sorted(order.node_rank for order in orders.values()) == list(range(len(orders)))
    return [(name, orders[name].first_rank) for name in sorted(orders, key=lambda name: orders[name].node_rank)]


PLACES = [("first", 0), ("z", 2), ("y", 4), ("a", 6), ("b", 7)]


def test_ranks_follow_the_hosts_and_then_the_names_whoever_joins_first():
    for joining in itertools.permutations(HOSTS + BY_HAND):
        assert places(started(joining)) == PLACES


def test_a_join_by_hand_cannot_take_the_ranks_of_a_host_that_is_late():
    attempts = started(BY_HAND[:1])
    with pytest.raises(NoPlace, match="offers 2 ranks, and the run lacks 1"):
        attempts.on_state(new_state("c", 2))
    attempts.on_state(BY_HAND[1])
    with pytest.raises(NoPlace, match="belong to its --hosts"):
        attempts.on_state(new_state("c"))


def test_machines_that_return_get_their_ranks_again_and_the_others_keep_theirs():
    for count in range(1, 5):
        for lost in itertools.permutations(HOSTS + BY_HAND, count):
            attempts = started(HOSTS + BY_HAND)
            restart_without(attempts, *(state.node for state in lost))
            for state in lost:
                attempts.on_state(replace(state, node=f"new {state.node}"))
            assert places(attempts) == PLACES


def test_a_replacement_fills_the_gap_and_takes_a_hosts_ranks_last():
    attempts = started(HOSTS + BY_HAND)
    restart_without(attempts, "z", "b")
    with pytest.raises(NoPlace, match="not consecutive"):
        attempts.on_state(new_state("c", 3))
    attempts.on_state(new_state("c"))
    attempts.on_state(new_state("d", 2))
    assert places(attempts) == [("first", 0), ("d", 2), ("y", 4), ("a", 6), ("c", 7)]

    restart_without(attempts, "y")
    with pytest.raises(NoPlace, match="taken this host's ranks"):
        attempts.on_state(replace(HOSTS[0], node="new z"))
    attempts.on_state(new_state("renamed", 2, host_number=2))
    assert places(attempts)[2] == ("renamed", 4)


def test_all_ranks_get_the_first_machines_hash_seed():
    attempts = Attempts(new_state("a", hash_seed=7), Placement(3), 0, RECONNECT_S, "id")
    attempts.on_state(new_state("b"))
    attempts.on_state(new_state("c", hash_seed=8))
    attempts.decide(0)
    assert [attempts.order(node).hash_seed for node in attempts.nodes.values()] == [7, 7, 7]
    (notice,) = [text for text in attempts.notices if "PYTHONHASHSEED=7" in text]
    assert notice.endswith("on c")


def test_a_dropped_link_pauses_the_attempt_until_reconnect_s():
    attempts, first, second = running_pair()
    attempts.on_disconnected("b", 0)
    attempts.decide(RECONNECT_S - 1)
    assert str(attempts.status) == "paused: waiting up to 100 s for b (rank 1)"
    attempts.on_state(second)
    attempts.decide(2 * RECONNECT_S)
    assert (attempts.status.state, attempts.number) == ("training", 0)

    attempts.on_disconnected("b", 2 * RECONNECT_S)
    attempts.decide(4 * RECONNECT_S)
    assert attempts.order(attempts.nodes["a"]).signal == signal.SIGTERM
    attempts.on_state(replace(first, ended=(0,), failure=FAILURE))
    attempts.decide(4 * RECONNECT_S)
    assert (attempts.phase, type(attempts.error)) == ("ended", WorkerLost)


def test_a_machine_that_joins_during_a_pause_takes_over_only_with_a_restart():
    attempts, *_ = running_pair(max_restarts=0)
    attempts.on_disconnected("b", 0)
    with pytest.raises(NoPlace, match="--max-restarts"):
        attempts.on_state(new_state("c"))

    attempts, first, second = running_pair(max_restarts=1)
    attempts.on_disconnected("b", 0)
    attempts.on_state(new_state("c"))
    attempts.on_state(replace(first, ended=(0,), failure=FAILURE))
    attempts.decide(1)
    assert attempts.order(attempts.nodes["c"]) == m.NodeOrder(1, 1, 1, 2, "id")
    with pytest.raises(NoPlace):
        attempts.on_state(second)


def test_ctrl_c_prevents_a_restart_but_keeps_a_final_failure():
    for max_restarts, outcome in (1, StopRequested), (0, TrainError):
        attempts, first, second = running_pair(max_restarts)
        attempts.on_state(replace(second, ended=(1,), failure=FAILURE))
        attempts.on_state(replace(first, ended=(0,), signal=signal.SIGINT))
        attempts.decide(1)
        assert (attempts.phase, type(attempts.error)) == ("ended", outcome)


class SimulatedAgent:
    """Follows orders at once. Its ranks end when the schedule says so."""

    def __init__(self, name, ranks):
        self.state = new_state(name, ranks)
        self.order = m.NodeOrder()
        self.ranks = range(0)
        self.is_connected = True

    def follow(self, order):
        self.order = order
        if order.attempt > self.state.attempt and not (self.state.is_running or order.signal or self.state.signal):
            self.ranks = range(order.first_rank, order.first_rank + self.state.ranks)
            assert self.ranks.stop <= 4
            self.state = replace(self.state, attempt=order.attempt, ended=(), failure=None)

    def end_a_rank(self, has_failed):
        if left := [rank for rank in self.ranks if rank not in self.state.ended]:
            is_stopped = self.order.signal or self.order.attempt != self.state.attempt or self.state.signal
            failure = self.state.failure or (FAILURE if has_failed or is_stopped else None)
            self.state = replace(self.state, ended=(*self.state.ended, left[0]), failure=failure)


def run_schedule(seed):
    draw = random.Random(seed)
    max_restarts = draw.randint(0, 3)
    agents = [SimulatedAgent("first", draw.randint(1, 2))]
    attempts = Attempts(agents[0].state, Placement(4), max_restarts, RECONNECT_S, "id")
    finished = set()
    now_s = 0.0
    for step in range(20_000):
        agent = draw.choice(agents)
        match draw.choices(["join", "end", "fail", "link", "signal", "wait"], [10, 20, 1, 3, 0.3, 5])[0]:
            case "join":
                agents.append(agent := SimulatedAgent(f"node {step}", draw.randint(1, 2)))
            case "end" | "fail" as event:
                agent.end_a_rank(has_failed=event == "fail")
                if agent.state.failure is None:
                    finished |= {(agent.state.attempt, rank) for rank in agent.state.ended}
            case "link" if agent is not agents[0]:
                agent.is_connected = not agent.is_connected
                attempts.on_disconnected(agent.state.node, now_s)
            case "signal" if not agent.state.signal:
                agent.state = replace(agent.state, signal=draw.choice([signal.SIGINT, signal.SIGTERM]))
            case "wait":
                now_s += draw.choice([1, 30])
        try:
            if agent.is_connected:
                attempts.on_state(agent.state)
        except NoPlace:
            agents.remove(agent)
        attempts.decide(now_s)
        for each in agents:
            if each.is_connected and draw.random() < 0.7:
                node = attempts.nodes.get(each.state.node)
                each.follow(m.NodeOrder() if node is None else attempts.order(node))

        current = [rank for each in agents if each.state.attempt == attempts.number for rank in each.ranks]
        assert len(current) == len(set(current)), "two processes have one rank"
        assert attempts.number <= max_restarts
        if attempts.phase == "ended":
            has_finished = finished >= {(attempts.number, rank) for rank in range(4)}
            assert attempts.error is not None or has_finished
            return type(attempts.error).__name__, attempts.number
    raise AssertionError(f"seed {seed} stays at {attempts.status}")


def test_every_random_schedule_ends_and_succeeds_only_if_all_ranks_of_one_attempt_do():
    outcomes = {run_schedule(seed) for seed in range(300)}
    assert {("NoneType", 0), ("NoneType", 2), ("TrainError", 0), ("WorkerLost", 0), ("StopRequested", 0)} <= outcomes


def test_a_deadlock_needs_all_ranks_to_wait_with_no_message_under_way():
    first = m.RankReport(sent={1: 3}, received={1: 2}, call="barrier", group=(0, 1))
    second = m.RankReport(sent={0: 2}, received={0: 3}, call="recv", group=(0, 1))
    for other, is_found in (second, True), (replace(second, call=""), False), (replace(second, received={0: 2}), False):
        watch = DeadlockWatch()
        assert not watch.check({0: first, 1: other}, 0)
        assert bool(watch.check({0: first, 1: other}, PATIENCE_S)) == is_found
