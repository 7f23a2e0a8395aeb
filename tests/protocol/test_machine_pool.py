"""Who forms a worker, who is spare, and when a missing machine is replaced, on virtual time."""

import itertools
import random

import pytest

from paceline.protocol import messages as m
from paceline.protocol.membership.machines import RETURN_S, SPARE_AFTER_S, Dissolve, Form, MachinePool, PoolMember
from paceline.protocol.status import Status

RECONNECT_S = 600.0
TRAINING = Status("training")


class Hub:
    """Carries out the pool's decisions as server 0 does."""

    def __init__(self, size=2, workers=1, **settings):
        self.pool = MachinePool(size, workers, RECONNECT_S, "server", **settings)
        self.now_s, self.dissolved, self._ids = 0.0, [], itertools.count()

    def join(self, host="far", **fields):
        self.wait(0.01)
        name = f"m{next(self._ids)}"
        self.pool.add(machine := PoolMember(m.MachineHello(name, host, "", name=name, **fields), self.now_s))
        self.wait(0)
        return machine

    def drop(self, machine):
        self.wait(0.01)
        self.pool.disconnect(machine, self.now_s)
        self.wait(0)

    def wait(self, seconds):
        self.now_s += seconds
        while decision := self.pool.decide(self.now_s):
            if isinstance(decision, Form):
                assert all(each.is_connected and not each.group for each in decision.machines)
                self.pool.form(decision.machines)
            elif isinstance(decision, Dissolve):
                self.dissolved.append(decision)
                self.pool.remove(decision.group)


def test_a_spare_waits_out_a_short_sleep_and_replaces_a_machine_that_stays_away():
    hub = Hub()
    _, sleeper, spare = hub.join(), hub.join(), hub.join()
    hub.wait(3600)
    assert hub.pool.status_of(spare, TRAINING).state == "spare"
    hub.drop(sleeper)
    hub.wait(SPARE_AFTER_S - 1)
    assert str(hub.pool.status()) == "paused: waiting up to 120 s for machine 1 (m1); then a spare one takes over"
    hub.pool.reconnect(sleeper, hub.now_s)
    hub.wait(3600)
    assert (hub.dissolved, str(hub.pool.status())) == ([], "training: 1 spare machine")
    hub.drop(sleeper)
    hub.wait(SPARE_AFTER_S + 1)
    assert [each.successors for each in hub.dissolved] == [[spare]]


@pytest.mark.parametrize("is_spare", [False, True])
def test_a_machine_that_joins_during_a_pause_takes_over_unless_it_is_a_spare_that_reconnects(is_spare):
    hub = Hub()
    hub.join()
    hub.drop(hub.join())
    hub.wait(2 * SPARE_AFTER_S)
    hub.join(is_spare=is_spare)
    assert len(hub.dissolved) == (not is_spare)


def test_a_spare_does_not_replace_a_machine_that_has_finished():
    hub = Hub()
    _, follower, _ = hub.join(), hub.join(), hub.join()
    follower.has_left = True
    hub.drop(follower)
    hub.wait(2 * RECONNECT_S)
    assert not hub.dissolved


@pytest.mark.parametrize("returning", [1, 2])
def test_after_a_restart_a_spare_takes_only_a_place_that_stays_free(returning):
    hub = Hub()
    spare = hub.join(is_spare=True)
    others = [hub.join() for _ in range(returning)]
    assert not spare.group
    hub.wait(RETURN_S)
    assert hub.pool.groups == [[*others, spare][:2]]


@pytest.mark.parametrize(("flops", "leader"), [(1.4, "server"), (1.6, "far")])
def test_the_servers_host_leads_unless_another_is_much_faster(flops, leader):
    hub = Hub()
    hub.join(flops=flops)
    assert hub.join("server", flops=1.0).group[0].hello.host == leader


def test_launched_machines_keep_their_workers_and_ranks():
    hub = Hub(workers=2)
    a1, b0, a0, b1 = (hub.join(group=key, rank=int(rank)) for key, rank in ("a1", "b0", "a0", "b1"))
    assert (a0.group, b0.group) == ([a0, a1], [b0, b1])


def run_schedule(seed):
    """Machines join, sleep, wake and become idle at random. Return the reasons for which workers ended."""
    rng, reasons = random.Random(seed), set()
    hub = Hub(rng.randint(2, 3), rng.randint(1, 2), survives_loss=rng.random() < 0.8)
    pool, away_since_s = hub.pool, {}
    for _ in range(80):
        present = [each for each in pool.members.values() if each.is_connected]
        absent = [each for each in pool.members.values() if not each.is_connected]
        event = rng.choice(["join", "join", "spare", "drop", "drop", "wake", "idle", "wait", "wait"])
        if event in ("join", "spare"):
            hub.join(is_spare=event == "spare")
        elif event == "drop" and present:
            away_since_s[machine := rng.choice(present)] = hub.now_s
            hub.drop(machine)
        elif event == "wake" and absent:
            pool.reconnect(rng.choice(absent), hub.now_s)
        elif event == "idle" and pool.groups:
            rng.choice(pool.groups)[-1].is_idle = True
        hub.wait(rng.choice([1, 20, 100, 400]) if event == "wait" else 0)

        while hub.dissolved:
            ended = hub.dissolved.pop()
            away_s = max(hub.now_s - away_since_s[each] for each in ended.group if each.is_missing)
            patience_s = SPARE_AFTER_S if pool.survives_loss and ended.successors else RECONNECT_S
            assert event == "join" or away_s > patience_s, "only a user's join may end a pause early"
            reasons.add(ended.why.split(maxsplit=2)[2])
        missing = [each for group in pool.groups for each in group if each.is_missing]
        assert all(hub.now_s - away_since_s[each] < RECONNECT_S + 1 for each in missing)
        assert len(pool.groups) <= pool.max_workers
        assert all(len(set(group)) == pool.size for group in pool.groups)
        assert all(pool.status_of(each.group[0], TRAINING).state == "paused" for each in missing)
        if pool.max_workers == 1:
            assert ((pool.status() or TRAINING).state == "paused") == bool(missing)
        if len(pool.groups) == pool.max_workers:
            assert all(each.is_idle or pool.status_of(each, TRAINING).state == "spare" for each in pool.waiting)
        else:
            assert sum(hub.now_s - each.since_s > RETURN_S or not each.is_spare for each in pool.waiting) < pool.size
    return reasons


def test_seeded_schedules():
    reasons = set()
    for seed in range(200):
        print("seed", seed)
        reasons |= run_schedule(seed)
    assert len(reasons) == 3


def placed(size, arrivals, **fields):
    """Let devices such as "a1" arrive, two from each host, and return them by rank. `fields` describe each host."""
    hub = Hub(size)
    for host, index in arrivals:
        hub.join(host, device=m.OfferedDevice(host, int(index), 2), **fields.get(host, {}))
    return " ".join(f"{each.join}{each.device_index}" for each in hub.pool.groups[0])


def test_the_devices_of_a_host_are_neighbours_however_they_arrive():
    stages = {"stages": ((4, "stage-0", 0), (4, "stage-1", 0))}
    for arrivals in itertools.permutations(["a0", "a1", "b0", "b1"]):
        assert placed(4, arrivals) in ("a0 a1 b0 b1", "b0 b1 a0 a1")
        assert placed(4, arrivals, b={"flops": 1.0}) == "b0 b1 a0 a1"
        assert placed(3, arrivals, b=stages) in ("a0 b0 b1", "b0 b1 a0")


def test_separate_joins_of_a_host_are_neighbours_but_no_siblings():
    hub = Hub(4)
    machines = [hub.join(host) for host in "abab"]
    assert [each.rank for each in machines] == [0, 2, 1, 3]
    assert not any(each.siblings for each in machines)
