"""Membership leases and the batch dispatcher."""

from collections import Counter, deque
from collections.abc import Sequence

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from paceline.policies.core import Paused, Resumed
from paceline.protocol.dispatch import batch_dispatcher as dispatch
from paceline.protocol.dispatch.batch_dispatcher import BatchDispatcher
from paceline.protocol.membership import leases
from paceline.protocol.membership.leases import Member, Membership, is_current

ONE: Member = ("worker", 1)
TWO: Member = ("worker", 2)
SERVER: Member = ("server", 0)


# The membership -------------------------------------------------------------------------------------------------------


def membership(*members: Member, lease_s: float = 10.0) -> Membership:
    made = Membership(lease_s)
    for member in members:
        assert leases.step(made, leases.Arrive(member, 0, 0.0)) == [leases.Admitted(member, 0)]
    return made


def ticks(made: Membership, *times_s: float) -> list[leases.Action]:
    return [action for now_s in times_s for action in leases.step(made, leases.Tick(now_s))]


def test_silence_longer_than_the_lease_is_a_loss() -> None:
    made = membership(ONE, TWO)
    assert ticks(made, 0.0, 4.0, 8.0) == []
    leases.step(made, leases.Seen(TWO, 9.0))
    assert ticks(made, 10.0) == []
    (gone,) = ticks(made, 12.0)
    assert gone == leases.Departed(ONE, 0, "silent for 12.0 s (lease 10 s)")
    assert not is_current(made, ONE, 0)
    assert is_current(made, TWO, 0)
    assert ticks(made, 16.0, 19.0) == []
    assert len(ticks(made, 20.0)) == 1


def test_the_latest_heartbeat_counts_in_any_order() -> None:
    made = membership(ONE)
    for now_s in (9.0, 3.0):
        leases.step(made, leases.Seen(ONE, now_s))
    assert ticks(made, 10.0, 14.0, 18.0) == []


def test_a_clock_that_stood_still_expires_nobody() -> None:
    made = membership(ONE, TWO)
    assert ticks(made, 50.0) == [], "it has been busy since they arrived"
    assert ticks(made, 52.0, 100.0) == [], "this process was suspended: it has not read what they sent"
    leases.step(made, leases.Seen(TWO, 101.0))
    assert ticks(made, 104.0, 108.0) == []
    assert [a.member for a in ticks(made, 111.0)] == [ONE]


def test_one_alone_may_be_silent_for_longer() -> None:
    made = membership(ONE, TWO)
    assert [leases.step(made, leases.Tick(now_s, ONE, 30.0)) for now_s in (0.0, 4.0, 8.0)] == [[], [], []]
    assert leases.step(made, leases.Tick(12.0, ONE, 30.0)) == [
        leases.Departed(TWO, 0, "silent for 12.0 s (lease 10 s)")
    ]
    assert [leases.step(made, leases.Tick(now_s, ONE, 30.0)) for now_s in range(14, 31, 4)] == [[]] * 5
    assert len(leases.step(made, leases.Tick(31.0, ONE, 30.0))) == 1


def test_a_newer_incarnation_replaces_and_an_older_is_refused() -> None:
    made = membership(ONE)
    gone, admitted = leases.step(made, leases.Arrive(ONE, 1, 1.0))
    assert gone == leases.Departed(ONE, 0, "replaced by incarnation 1")
    assert admitted == leases.Admitted(ONE, 1)
    for old in (0, 1):
        assert [type(a) for a in leases.step(made, leases.Arrive(ONE, old, 2.0))] == [leases.Refused]
    assert is_current(made, ONE, 1)
    assert not is_current(made, ONE, 0)


def test_departure_of_an_old_incarnation_is_ignored() -> None:
    made = membership(ONE)
    leases.step(made, leases.Arrive(ONE, 1, 1.0))
    assert leases.step(made, leases.Depart(ONE, 0, "its link closed")) == []
    assert is_current(made, ONE, 1)
    assert leases.step(made, leases.Depart(ONE, 1, "finished")) == [leases.Departed(ONE, 1, "finished")]
    assert leases.step(made, leases.Depart(ONE, 1, "its link closed")) == []
    assert leases.step(made, leases.Arrive(ONE, 1, 2.0)) != [leases.Admitted(ONE, 1)], "an incarnation lives once"


def test_heartbeats_of_non_members_are_ignored() -> None:
    made = membership(ONE)
    leases.step(made, leases.Seen(TWO, 1.0))
    leases.step(made, leases.Seen(SERVER, 1.0))
    assert made.seen_s.keys() == {ONE}


# The dispatcher, by example -------------------------------------------------------------------------------------------


def dispatcher(
    examples: int, batches: Sequence[int], assignment: str = "dynamic", drop_last: bool = False
) -> BatchDispatcher:
    """With one worker for each batch size."""
    made = BatchDispatcher(examples, drop_last, assignment)  # type: ignore[arg-type]
    for worker, batch in enumerate(batches):
        assert dispatch.step(made, dispatch.AddWorker(worker, batch)) == []
    return made


def take(made: BatchDispatcher, worker: int, epoch: int = 0, wait: bool = False) -> list[dispatch.Action]:
    return dispatch.step(made, dispatch.RequestBatch(worker, epoch, wait))


def grant(made: BatchDispatcher, worker: int, epoch: int = 0) -> dispatch.Assigned:
    (granted,) = take(made, worker, epoch)
    assert isinstance(granted, dispatch.Assigned)
    return granted


def positions(granted: Sequence[dispatch.Assigned]) -> list[int]:
    return [i for g in granted for start, stop in g.ranges for i in range(start, stop)]


def settle(made: BatchDispatcher, granted: dispatch.Assigned, fate: str = "used") -> list[dispatch.Action]:
    return dispatch.step(made, dispatch.Settle(granted.worker, (granted.grant,), fate))  # type: ignore[arg-type]


def stand(made: BatchDispatcher, worker: int, epoch: int = 0) -> dispatch.Action:
    """What follows when a worker is done with its last batch."""
    stalled, then, *_ = take(made, worker, epoch, wait=True)
    assert stalled == Paused(worker)
    return then


def test_dynamic_assignment_reserves_one_batch_per_worker() -> None:
    made = dispatcher(7, [3, 3])
    granted = [grant(made, 1), grant(made, 1), grant(made, 0)]
    assert [g.ranges for g in granted] == [((3, 6),), ((6, 7),), ((0, 3),)]
    assert take(made, 0) == [dispatch.NoBatch(0)]
    assert take(made, 0, wait=True) == [Paused(0)]
    assert settle(made, granted[0]) == settle(made, granted[1]) == settle(made, granted[2]) == []
    stalled, ended, *rest = take(made, 1, wait=True)
    assert (stalled, ended) == (Paused(1), dispatch.EpochEnded(0, 7, 0)), "once who trained last asks for more"
    assert rest == [Resumed(0), dispatch.EpochOver(0, 0), Resumed(1), dispatch.EpochOver(1, 0)]
    assert grant(made, 1, epoch=1).ranges == ((3, 6),)


def test_each_gets_batches_of_its_size() -> None:
    made = dispatcher(20, [8, 3])
    slow, fast = grant(made, 1), grant(made, 0)
    assert (slow.ranges, fast.ranges) == (((8, 11),), ((0, 8),))
    assert settle(made, slow, "returned") == []
    assert grant(made, 0).ranges == ((8, 11), (11, 16)), "what came back is filled up"
    assert settle(made, fast, "returned") == []
    assert [grant(made, 1).ranges for _ in range(4)] == [((0, 3),), ((3, 6),), ((6, 8), (16, 17)), ((17, 20),)]


@pytest.mark.parametrize(("drop_last", "sizes"), [(False, [3, 3, 1]), (True, [3, 3])])
def test_the_last_batch_is_short_or_dropped(drop_last: bool, sizes: list[int]) -> None:
    made = dispatcher(7, [3], drop_last=drop_last)
    granted = [grant(made, 0) for _ in sizes]
    assert [dispatch.count(g.ranges) for g in granted] == sizes
    assert take(made, 0) == [dispatch.NoBatch(0)]


@pytest.mark.parametrize("assignment", ["dynamic", "fixed"])
def test_drop_last_leaves_out_what_the_largest_batch_does_not_fit_in(assignment: str) -> None:
    made = dispatcher(17, [5, 2], assignment, drop_last=True)
    granted = [grant(made, worker) for worker in (0, 1, 0, 1)]
    assert [g.ranges for g in granted] == [((0, 5),), ((5, 7),), ((7, 12),), ((12, 14),)]
    assert take(made, 1) == [dispatch.NoBatch(1)]
    assert [settle(made, g) for g in granted][-1] == []
    assert take(made, 0, wait=True) == [Paused(0)]
    assert stand(made, 1) == dispatch.EpochEnded(0, 14, 0)


def test_returned_batches_go_to_a_stalled_worker() -> None:
    made = dispatcher(4, [2, 2, 2])
    first, second = grant(made, 0), grant(made, 1)
    take(made, 2, wait=True)
    resumed, again = settle(made, first, "returned")
    assert resumed == Resumed(2)
    assert isinstance(again, dispatch.Assigned)
    assert (again.worker, again.ranges) == (2, ((0, 2),))
    assert again.grant != first.grant, "what the first holder says of it later means nothing"
    assert settle(made, first) == []
    settle(made, second, "skipped")
    assert settle(made, again) == []
    assert take(made, 2, wait=True) == [Paused(2)], "worker 1 may yet step on the batch that it skipped"
    assert stand(made, 1) == dispatch.EpochEnded(0, 2, 2)


def test_batches_of_a_failed_worker_are_reassigned() -> None:
    for assignment in ("dynamic", "fixed"):
        made = dispatcher(6, [1, 1], assignment)
        lost = [grant(made, 1), grant(made, 1)]
        mine = [grant(made, 0) for _ in range(3 if assignment == "fixed" else 4)]
        take(made, 0, wait=True)
        resumed, first = dispatch.step(made, dispatch.RemoveWorker(1))
        assert resumed == Resumed(0)
        assert isinstance(first, dispatch.Assigned)
        mine += [first, *(grant(made, 0) for _ in range(6 - len(mine) - 1))]
        assert sorted(positions(mine)) == list(range(6))
        assert [settle(made, g) for g in lost] == [[], []]
        assert [settle(made, g) for g in mine][-1] == []
        assert stand(made, 0) == dispatch.EpochEnded(0, 6, 0)


def test_no_worker_left_does_not_end_the_epoch() -> None:
    made = dispatcher(3, [1])
    settle(made, grant(made, 0))
    grant(made, 0)
    assert dispatch.step(made, dispatch.RemoveWorker(0)) == []
    dispatch.step(made, dispatch.AddWorker(0, 1))
    again = [grant(made, 0), grant(made, 0)]
    assert sorted(positions(again)) == [1, 2]
    assert [settle(made, g) for g in again] == [[], []]
    assert stand(made, 0) == dispatch.EpochEnded(0, 3, 0)


def test_fixed_deals_batches_in_turn() -> None:
    made = dispatcher(19, [4, 1, 5], "fixed")
    dealt = {w: [] for w in (2, 0, 1)}  # type: dict[int, list[dispatch.Range]]
    for worker in (2, 2, 1, 0, 1, 0):
        dealt[worker] += grant(made, worker).ranges
    assert dealt == {0: [(0, 4), (10, 14)], 1: [(4, 5), (14, 15)], 2: [(5, 10), (15, 19)]}
    assert all(take(made, worker) == [dispatch.NoBatch(worker)] for worker in range(3))


@pytest.mark.parametrize("assignment", ["dynamic", "fixed"])
def test_one_that_breaks_out_leaves_its_share_and_hangs_nobody(assignment: str) -> None:
    made = dispatcher(6, [1, 1], assignment)
    held = grant(made, 1)
    assert take(made, 1, epoch=1) == [dispatch.NoBatch(1)], "no batch without a look at the newest version"
    assert take(made, 1, epoch=1, wait=True)[0] == Paused(1)
    assert settle(made, held, "skipped") == [], "it came back when its holder went on"
    mine = [grant(made, 0) for _ in range(6)]
    assert sorted(positions(mine)) == list(range(6))
    for granted in mine:
        assert settle(made, granted) == []
    _, ended, *rest, resumed, first = take(made, 0, wait=True)
    assert rest == [Resumed(0), dispatch.EpochOver(0, 0)]
    assert (ended, resumed) == (dispatch.EpochEnded(0, 6, 0), Resumed(1))
    assert isinstance(first, dispatch.Assigned)
    assert (first.worker, first.epoch) == (1, 1)


@pytest.mark.parametrize("assignment", ["dynamic", "fixed"])
def test_when_all_break_out_the_epoch_ends(assignment: str) -> None:
    made = dispatcher(6, [1, 1], assignment)
    settle(made, grant(made, 0))
    take(made, 0, epoch=1, wait=True)
    stalled, ended, *rest = take(made, 1, epoch=2, wait=True)
    assert (stalled, ended) == (Paused(1), dispatch.EpochEnded(0, 1, 0, abandoned=5))
    assert [type(a) for a in rest] == [Resumed, dispatch.Assigned, Resumed, Paused]
    assert isinstance(rest[1], dispatch.Assigned)
    assert (rest[1].worker, rest[1].epoch) == (0, 1)


@pytest.mark.parametrize("assignment", ["dynamic", "fixed"])
@pytest.mark.parametrize("steps", [(1, 1, 1), (3, 1, 2)])
def test_after_all_broke_out_each_has_a_next_epoch(assignment: str, steps: tuple[int, int, int]) -> None:
    made = dispatcher(12, [1, 1, 1], assignment)
    first = {worker: grant(made, worker) for worker in range(3)}
    for epoch in range(4):
        for worker, count in enumerate(steps):
            settle(made, first[worker])
            for _ in range(count - 1):
                settle(made, grant(made, worker, epoch))
        actions = [action for worker in range(3) for action in take(made, worker, epoch + 1, wait=True)]
        assert dispatch.EpochEnded(epoch, sum(steps), 0, 12 - sum(steps)) in actions
        first = {action.worker: action for action in actions if isinstance(action, dispatch.Assigned)}
        assert first.keys() == {0, 1, 2}
        assert {granted.epoch for granted in first.values()} == {epoch + 1}


@pytest.mark.parametrize("assignment", ["dynamic", "fixed"])
def test_peeked_batches_return_to_the_same_worker(assignment: str) -> None:
    made = dispatcher(12, [2, 2], assignment)
    looked = [grant(made, 1), grant(made, 1), grant(made, 1)]
    mine = grant(made, 0)
    assert dispatch.step(made, dispatch.Settle(1, tuple(g.grant for g in looked), "kept")) == []
    assert [grant(made, 1).ranges for _ in looked] == [g.ranges for g in looked]
    assert settle(made, mine) == []


@pytest.mark.parametrize("assignment", ["dynamic", "fixed"])
def test_nothing_is_kept_for_a_worker_that_has_left(assignment: str) -> None:
    made = dispatcher(4, [2, 2], assignment)
    peeked = grant(made, 1)
    dispatch.step(made, dispatch.RemoveWorker(1))
    dispatch.step(made, dispatch.Settle(1, (peeked.grant,), "kept"))
    assert list(made.queues.reserved) == [0]
    assert positions([grant(made, 0), grant(made, 0)]) == [0, 1, 2, 3]


def test_one_that_leaves_lets_the_others_have_its_share_at_once() -> None:
    made = dispatcher(6, [1, 1], "fixed")
    held = grant(made, 1)
    mine = [grant(made, 0) for _ in range(3)]
    take(made, 0, wait=True)
    resumed, more = dispatch.step(made, dispatch.LeaveEpoch(1, 0))
    assert resumed == Resumed(0)
    assert isinstance(more, dispatch.Assigned)
    mine += [more, grant(made, 0)]
    assert [settle(made, g) for g in mine] == [[]] * 5
    assert take(made, 0, wait=True) == [Paused(0)]
    ended, *_ = settle(made, held)
    assert ended == dispatch.EpochEnded(0, 6, 0), "a step after the loop still counts"
    assert dispatch.step(made, dispatch.LeaveEpoch(1, 0)) == []


def test_epochs_may_differ_in_size() -> None:
    made = dispatcher(4, [3])
    for epoch, size in enumerate((7, 1, 4)):
        dispatch.step(made, dispatch.SetEpochSize(epoch, size))
        granted = [grant(made, 0, epoch) for _ in range(0, size, 3)]
        assert positions(granted) == list(range(size))
        assert [settle(made, g) for g in granted][-1] == []
        assert stand(made, 0, epoch) == dispatch.EpochEnded(epoch, size, 0)


@pytest.mark.parametrize("assignment", ["dynamic", "fixed"])
@pytest.mark.parametrize("leaves", [False, True])
def test_deferred_batches_are_nobody_elses_and_hold_the_epoch_open(assignment: str, leaves: bool) -> None:
    """Their worker goes on to the next epoch, or leaves for good."""
    made = dispatcher(4, [2, 2], assignment)
    late, used = grant(made, 0), grant(made, 1)
    assert settle(made, late, "deferred") == settle(made, used) == []
    if leaves:
        dispatch.step(made, dispatch.RemoveWorker(0))
    else:
        assert take(made, 0, epoch=1, wait=True) == [Paused(0)]
    assert take(made, 1, wait=True) == [Paused(1)]
    kept = dispatch.position(made)
    assert sorted([*kept.pool, *(found for left in kept.own.values() for found in left)]) == list(late.ranges)
    assert kept.own.keys() <= made.workers.keys(), "a run that goes on from here finds somebody for it"
    assert dispatch.EpochEnded(0, 4, 0) in settle(made, late)


def test_no_worker_stalls_after_a_stop() -> None:
    made = dispatcher(4, [1, 1, 1], "fixed")
    granted = [grant(made, worker) for worker in (0, 0, 1)]
    take(made, 1, wait=True)
    assert dispatch.step(made, dispatch.Stop()) == [Resumed(1), dispatch.EpochOver(1, 0, stopped=True)]
    assert isinstance(take(made, 2)[0], dispatch.Assigned), "who was not told yet makes its step"
    assert take(made, 2, wait=True) == [dispatch.EpochOver(2, 0, stopped=True)]
    assert [settle(made, g) for g in granted] == [[]] * 3


def test_own_data_ends_when_all_have_run_out() -> None:
    made = dispatcher(0, [1, 1, 1])
    assert take(made, 2, wait=True) == [Paused(2)], "5, 7 and 0 batches"
    assert take(made, 0, wait=True) == [Paused(0)]
    stalled, ended, *rest = take(made, 1, wait=True)
    assert (stalled, ended) == (Paused(1), dispatch.EpochEnded(0, 0, 0))
    assert {a for a in rest if isinstance(a, dispatch.EpochOver)} == {
        dispatch.EpochOver(worker, 0) for worker in range(3)
    }
    take(made, 0, epoch=1, wait=True)
    take(made, 1, epoch=1, wait=True)
    assert dispatch.EpochEnded(1, 0, 0) in dispatch.step(made, dispatch.RemoveWorker(2))


def test_a_grant_settles_once_and_only_by_its_holder() -> None:
    made = dispatcher(4, [1, 1])
    granted = grant(made, 0)
    dispatch.step(made, dispatch.Settle(1, (granted.grant,), "used"))
    assert made.used == 0
    dispatch.step(made, dispatch.Settle(0, (granted.grant, granted.grant, 99), "used"))
    settle(made, granted)
    assert made.used == 1


# The dispatcher, under random schedules -------------------------------------------------------------------------------


class Readers:
    """Workers that run `epochs` epochs of a dispatcher as prepared loaders do; `batches` are their batch sizes, and
    those of newcomers in turn."""

    def __init__(self, made: BatchDispatcher, batches: Sequence[int], epochs: int) -> None:
        workers = len(made.workers)
        self.made = made
        self.batches = batches
        self.epochs = epochs
        self.epoch = dict.fromkeys(range(workers), 0)
        self.doing = dict.fromkeys(range(workers), "drawing")
        self.held: dict[int, list[dispatch.Assigned]] = {worker: [] for worker in range(workers)}
        self.done: dict[int, Counter[int]] = {}
        self.ended: dict[int, dispatch.EpochEnded] = {}
        self.broke = False
        self.newcomer = workers
        self.served: set[tuple[int, int]] = set()
        self.present: dict[int, set[int]] = {}

    def step(self, event: dispatch.Event) -> None:
        actions = dispatch.step(self.made, event)
        if self.made.epoch not in self.present:
            enough = sum(self.made.workers.values()) + max(self.made.workers.values(), default=0) * self.made.drop_last
            self.present[self.made.epoch] = set(self.made.workers) if self.made.examples >= enough else set()
        for action in actions:
            match action:
                case dispatch.Assigned(worker, _, epoch, ranges):
                    assert epoch == self.epoch[worker]
                    self.served.add((worker, epoch))
                    assert self.doing[worker] in ("asking", "resumed")
                    self.held[worker].append(action)
                    self.doing[worker] = "drawing"
                    self.check_batch(worker, ranges)
                case dispatch.NoBatch(worker):
                    assert self.doing[worker] == "asking"
                    self.doing[worker] = "dry"
                case Paused(worker):
                    assert self.doing[worker] in ("asking", "resumed")
                    self.doing[worker] = "standing"
                case Resumed(worker):
                    assert self.doing[worker] == "standing"
                    self.doing[worker] = "resumed"
                case dispatch.EpochOver(worker, epoch):
                    assert epoch == self.epoch[worker]
                    assert self.doing[worker] in ("asking", "resumed")
                    assert (worker, epoch) in self.served or worker not in self.present.get(epoch, ()), "an empty epoch"
                    self.doing[worker] = "over"
                case dispatch.EpochEnded(epoch, used, skipped, abandoned):
                    assert epoch not in self.ended
                    self.ended[epoch] = action
                    done = self.done.get(epoch, Counter())
                    assert sum(done.values()) == used + skipped
                    assert max(done.values(), default=1) == 1, "none is used twice"
                    if not self.made.drop_last:
                        assert len(done) + abandoned == self.made.examples
                    if not self.broke:
                        self.check_left_out(self.made.examples - len(done))
        standing = [w for w, doing in self.doing.items() if doing == "standing"]
        assert not standing or len(standing) < len(self.doing), "all stand still and none will wake them"

    def check_batch(self, worker: int, ranges: tuple[dispatch.Range, ...]) -> None:
        size = self.made.workers[worker]
        assert 0 < dispatch.count(ranges) <= size
        assert dispatch.count(ranges) == size or not self.made.drop_last, "no batch is short"

    def check_left_out(self, count: int) -> None:
        """Every example is used, but for less than a batch with `drop_last`: of those dealt out, and of those that came
        back from the lost."""
        if not self.made.drop_last:
            assert count == 0
        elif self.made.assignment == "dynamic":
            assert count < max(self.made.workers.values(), default=1)
        else:
            assert count <= 2 * (max(self.batches) - 1)

    def can(self) -> list[tuple[int, str]]:
        """What may happen next; the orderly things first."""
        moves: list[tuple[int, str]] = []
        for worker, doing in self.doing.items():
            moves += [(worker, fate) for fate in ("used", "returned", "skipped") if self.held[worker]]
            if doing == "drawing":
                moves.append((worker, "take"))
            elif doing == "dry" and not self.held[worker]:
                moves.append((worker, "wait"))
            elif doing == "over":
                moves.append((worker, "next"))
            if doing in ("drawing", "dry") and self.held[worker]:
                moves.append((worker, "look"))
        return moves

    def move(self, worker: int, what: str) -> None:
        match what:
            case "take" | "wait":
                self.doing[worker] = "asking"
                self.step(dispatch.RequestBatch(worker, self.epoch[worker], what == "wait"))
            case "used" | "returned" | "skipped":
                granted = self.held[worker].pop(0)
                if what != "returned":
                    done = self.done.setdefault(granted.epoch, Counter())
                    done.update(positions([granted]))
                self.step(dispatch.Settle(worker, (granted.grant,), what))
            case "look":
                held, self.held[worker], self.doing[worker] = self.held[worker], [], "drawing"
                self.step(dispatch.Settle(worker, tuple(granted.grant for granted in held), "kept"))
            case "next" | "break" | "leave":
                if what != "next":
                    self.broke = True
                    self.held[worker] = []  # without a word, which is the worst that it can do
                if what == "leave":
                    self.step(dispatch.LeaveEpoch(worker, self.epoch[worker]))
                self.epoch[worker] += 1
                self.doing[worker] = "drawing"
                if self.epoch[worker] == self.epochs:
                    self.leave(worker)
            case "die":
                self.leave(worker)
            case "enter":
                self.epoch[self.newcomer], self.doing[self.newcomer], self.held[self.newcomer] = 0, "drawing", []
                self.step(dispatch.AddWorker(self.newcomer, self.batches[self.newcomer % len(self.batches)]))
                self.newcomer += 1

    def leave(self, worker: int) -> None:
        del self.epoch[worker], self.doing[worker]
        self.held[worker] = []
        self.step(dispatch.RemoveWorker(worker))

    def finish(self) -> None:
        """Bring everybody through, a batch at a time."""
        while self.doing:
            moves = [m for m in self.can() if m[1] not in ("returned", "skipped", "look")]
            assert moves, "none can move"
            self.move(*moves[0])


@given(
    assignment=st.sampled_from(["dynamic", "fixed"]),
    drop_last=st.booleans(),
    size=st.integers(1, 14),
    batches=st.lists(st.integers(1, 5), min_size=1, max_size=4),
    epochs=st.integers(1, 3),
    breaks=st.booleans(),
    schedule=st.lists(st.integers(0, 999), max_size=80),
)
@settings(max_examples=300, deadline=None)
def test_every_example_is_used_once(
    assignment: str, drop_last: bool, size: int, batches: list[int], epochs: int, breaks: bool, schedule: list[int]
) -> None:
    readers = Readers(dispatcher(size, batches, assignment, drop_last), batches, epochs)
    play(readers, schedule, breaks)
    if not breaks:
        assert readers.ended.keys() == set(range(epochs))


def play(readers: Readers, schedule: list[int], breaks: bool) -> None:
    """Let the numbers of `schedule` choose what happens, then bring everybody through."""
    for number in schedule:
        if not readers.doing:
            break
        moves = readers.can() * 3
        if len(readers.doing) > 1:
            moves += [(worker, "die") for worker in readers.doing]
        moves += [(0, "enter")] if readers.newcomer < 7 else []
        busy = [worker for worker, doing in readers.doing.items() if doing in ("drawing", "dry")]
        moves += [(worker, how) for worker in busy for how in ("break", "leave")] if breaks else []
        readers.move(*moves[number % len(moves)])
    readers.finish()


class CutBeforehand(Readers):
    """With equal batch sizes, each grant is a batch of an epoch that was cut into batches when it began."""

    pool: deque[dispatch.Range]
    own: dict[int, deque[dispatch.Range]]
    cut = -1

    def step(self, event: dispatch.Event) -> None:
        held = {grant: ranges for grant, (_, ranges) in self.made.in_flight.items()}
        match event:
            case dispatch.RemoveWorker(worker) if self.cut >= 0:
                lost = [grant for grant, (holder, _) in self.made.in_flight.items() if holder == worker]
                self.pool.extendleft(reversed(self.own.pop(worker, ())))
                self.pool.extendleft(reversed([held[grant][0] for grant in lost]))
            case dispatch.Settle(worker, grants, "returned" | "kept" as fate):
                queue = self.pool if fate == "returned" else self.own.setdefault(worker, deque())
                queue.extendleft(reversed([held[grant][0] for grant in grants]))
            case dispatch.RequestBatch(_, epoch) if epoch > self.cut:
                self.begin(epoch)
            case dispatch.AddWorker() if self.made.is_open and self.made.assignment == "fixed" and not self.pool:
                self.pool.extend(sorted(cut for mine in self.own.values() for cut in list(mine)[1:]))
                self.own = {worker: deque(list(mine)[:1]) for worker, mine in self.own.items()}
        super().step(event)

    def begin(self, epoch: int) -> None:
        batch, examples, workers = self.batches[0], self.made.examples, sorted(self.made.workers)
        size = examples - examples % batch if self.made.drop_last else examples
        cut = [(start, min(start + batch, size)) for start in range(0, size, batch)]
        is_fixed = self.made.assignment == "fixed"
        first = cut if is_fixed else cut[: len(workers)]
        self.own = {w: deque(first[i :: len(workers)]) for i, w in enumerate(workers)}
        self.pool = deque(cut[len(first) :])
        self.cut = epoch

    def check_batch(self, worker: int, ranges: tuple[dispatch.Range, ...]) -> None:
        assert ranges == ((self.own.get(worker) or self.pool).popleft(),)


@given(
    assignment=st.sampled_from(["dynamic", "fixed"]),
    drop_last=st.booleans(),
    size=st.integers(1, 20),
    batch=st.integers(1, 4),
    workers=st.integers(1, 4),
    schedule=st.lists(st.integers(0, 999), max_size=80),
)
@settings(max_examples=300, deadline=None)
def test_equal_batches_keep_their_boundaries(
    assignment: str, drop_last: bool, size: int, batch: int, workers: int, schedule: list[int]
) -> None:
    batches = [batch] * workers
    play(CutBeforehand(dispatcher(size, batches, assignment, drop_last), batches, epochs=2), schedule, breaks=False)


@given(size=st.integers(1, 60), batch=st.integers(1, 7), workers=st.integers(1, 4), fixed=st.booleans())
def test_synchronous_workers_get_equal_counts(size: int, batch: int, workers: int, fixed: bool) -> None:
    """Unless a share of the last ones were a single example."""
    made = dispatcher(size, [batch] * workers, "fixed" if fixed else "dynamic")
    made.is_even = True
    dealt: dict[int, list[dispatch.Assigned]] = {worker: [] for worker in range(workers)}
    for turn in range(workers * size):
        dealt[turn % workers] += [a for a in take(made, turn % workers) if isinstance(a, dispatch.Assigned)]
    assert sorted(positions([granted for mine in dealt.values() for granted in mine])) == list(range(size))
    counts = {len(mine) for mine in dealt.values()}
    assert max(counts) == dispatch.batches_per_epoch(size, [batch] * workers, drop_last=False)
    if size % (batch * workers) == 0 or size % (batch * workers) >= 2 * workers:
        assert len(counts) == 1


@given(
    size=st.integers(1, 30),
    batches=st.lists(st.integers(1, 5), min_size=1, max_size=4),
    drop_last=st.booleans(),
    schedule=st.lists(st.integers(0, 3), max_size=200),
)
@settings(max_examples=100, deadline=None)
def test_fixed_deals_the_same_in_any_order(size: int, batches: list[int], drop_last: bool, schedule: list[int]) -> None:
    made = dispatcher(size, batches, "fixed", drop_last)
    dealt: dict[int, list[dispatch.Range]] = {worker: [] for worker in range(len(batches))}
    for number in [*schedule, *range(len(batches) * size)]:
        for action in take(made, number % len(batches)):
            if isinstance(action, dispatch.Assigned):
                dealt[action.worker] += action.ranges
    expected: dict[int, list[dispatch.Range]] = {worker: [] for worker in range(len(batches))}
    start, turn = 0, 0
    while start < size and not (drop_last and size - start < max(batches)):
        worker = turn % len(batches)
        expected[worker].append((start, min(size, start + batches[worker])))
        start, turn = start + batches[worker], turn + 1
    assert dealt == expected
    assert len(dealt[0]) == dispatch.batches_per_epoch(size, batches, drop_last)
