"""The position that each kind of loop logs, also after a resume, and the time left on logs with known times."""

import io
import time

import pytest
import torch
from rich.console import Console
from torch.utils.data import DataLoader, IterableDataset

from paceline.monitor.live.progress import Progress
from paceline.monitor.watch.monitor import Monitor
from paceline.run.launcher.threads import launch_threads
from paceline.store.events import event_types as ev
from paceline.store.events.reader import replay
from tests.monitor.test_watch import write

NOW_S = int(time.time()) + 10**6
"""It lies ahead, so that a run counts as running however long the tests take."""


class Stream(IterableDataset):
    def __iter__(self):
        return iter(torch.ones(16, 1))


def train(worker):
    """An epoch of 16 examples has four steps on two workers."""
    loop, data = worker.args["loop"], worker.args.get("data", "sized")
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
    batches = {"sized": DataLoader(torch.ones(16, 1), 2), "stream": DataLoader(Stream(), 2)}
    batches |= {"own": [torch.ones(2, 1)] * 4, "list": [torch.ones(2, 1)] * 8}
    if "steps" in loop:
        model, optimizer = worker.prepare(model, optimizer)
    else:
        model, optimizer, loader = worker.prepare(model, optimizer, batches[data], shard=data != "own")
    if loop == "stated":
        worker.expect_steps(12)
    for _ in worker.epochs(3) if "epochs" in loop else range(1 if loop == "steps" else 3):
        for _ in worker.steps(5, 29, 2) if loop == "steps" else worker.steps(4) if "steps" in loop else loader:
            if worker.version == worker.args.get("stops_at"):
                worker.stop()
            model(torch.ones(2, 1)).sum().backward()
            optimizer.step()
            optimizer.zero_grad()
            if "slow" not in worker.args:
                scheduler.step()


def positions(folder, rank):
    steps = replay(folder / f"events/worker-{rank}.jsonl", ev.Step)
    return [(e.position.unit, e.position.number, e.position.total, e.position.share) for e in steps]


STEPS = [("step", number, 12, 1) for number in range(1, 13)]
EPOCHS = [("epoch", 1 + i // 4, 3, (1 + i % 4) / 4) for i in range(12)]
LOOPS = {
    ("epochs", "sized"): (EPOCHS, "epoch 3 of 3, 100%"),
    ("epochs", "own"): (EPOCHS, "epoch 3 of 3, 100%"),
    ("epochs", "list"): (EPOCHS, "epoch 3 of 3, 100%"),
    ("epochs", "stream"): ([(*each[:3], None) for each in EPOCHS], "epoch 3 of 3, 100%"),
    ("epochs of steps", "none"): (EPOCHS, "epoch 3 of 3, 100%"),
    ("steps", "none"): (STEPS, "step 12 of 12, 100%"),
    ("stated", "stream"): (STEPS, "step 12 of 12, 100%"),
    ("range", "sized"): ([(*each[:2], 0, each[3]) for each in EPOCHS], "epoch 3, 100% of this epoch"),
    ("range", "stream"): ([(*each[:2], 0, None) for each in EPOCHS], "epoch 3"),
}


@pytest.mark.parametrize(("loop", "data"), LOOPS)
def test_positions_and_learning_rates_continue_after_a_resume(tmp_path, loop, data):
    settings = {"runs": tmp_path, "save_every": 7, "args": {"loop": loop, "data": data}}
    folder = launch_threads(train, **settings).folder
    launch_threads(train, resume=folder, **settings)  # It repeats the steps after the checkpoint.
    run = Monitor(folder).complete()
    foremost = list(map(max, positions(folder, 0), positions(folder, 1)))
    assert (foremost, str(run.progress)) == LOOPS[loop, data]
    assert 7 <= next(mark.step for mark in run.timeline if mark.text == "The run resumed") < 12
    assert run.charts[0].by_step == {"learning rate": [(step + 1, 1e-3 / 2**step) for step in range(12)]}


def test_a_stopped_run_is_not_shown_as_complete(tmp_path):
    run = launch_threads(train, runs=tmp_path, args={"loop": "epochs", "stops_at": 8})
    assert str(Monitor(run.folder).complete().progress) == "epoch 3 of 3, 75%"


def test_workers_of_any_speed_follow_the_common_epoch(tmp_path):
    run = launch_threads(train, runs=tmp_path, when="asp", slow={1: 20.0}, args={"loop": "epochs", "slow": True})
    both = sorted(positions(run.folder, 0) + positions(run.folder, 1))
    assert both == [("epoch", 1 + i // 8, 3, (1 + i % 8) / 8) for i in range(24)]


def test_the_batches_of_a_departed_worker_count_when_they_are_trained_on(tmp_path):
    def leave_after_two_steps(worker):
        model = torch.nn.Linear(1, 1)
        optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
        model, optimizer, loader = worker.prepare(model, optimizer, DataLoader(torch.ones(20, 1)))
        for x in loader:
            model(x).sum().backward()
            optimizer.step()
            optimizer.zero_grad()
            if worker.rank == 1 and worker.version == 2:
                return

    run = launch_threads(leave_after_two_steps, runs=tmp_path)
    assert [share for *_, share in positions(run.folder, 0)][2:] == [done / 20 for done in range(5, 21)]


def record(folder, times_s, position, rank=0, first=0):
    """Log steps at these times relative to `NOW_S`."""
    for i, at_s in enumerate(times_s, first):
        write(folder, f"worker-{rank}", "step", NOW_S + at_s, step=i, position=position(i))


def shown(folder):
    """Return the progress of `paceline watch`, which the live display must show too."""
    out, found = io.StringIO(), str(Monitor(folder).complete().progress)
    with Progress(folder, Console(file=out, width=200)) as live:
        live.update()
        assert f"; {found}; " in live._line()
    return found


def of_thousand(i):
    return "step", i + 1, 1000


def test_the_time_left_follows_the_recent_speed_and_needs_two_steps(tmp_path):
    record(tmp_path, [-2000], of_thousand)
    assert shown(tmp_path) == "step 1 of 1,000, 0%"
    record(tmp_path, range(-1990, -990, 10), of_thousand, first=1)
    record(tmp_path, range(-995, 1, 5), of_thousand, first=101)
    assert shown(tmp_path) == "step 301 of 1,000, 30%, 58 min left"  # 699 steps of 5 s


def test_the_time_left_ignores_the_pause_and_the_speed_before_a_resume(tmp_path):
    record(tmp_path, range(-500, -400), of_thousand)
    write(tmp_path, "worker-0", "resume", NOW_S - 90, pause_s=310)
    record(tmp_path, [-30], of_thousand, first=100)
    assert shown(tmp_path) == "step 101 of 1,000, 10%"
    record(tmp_path, [-20, -10, 0], of_thousand, first=101)
    assert shown(tmp_path) == "step 104 of 1,000, 10%, 2 h 29 min left"  # 896 steps of 10 s


def test_the_slowest_worker_decides_until_it_is_lost(tmp_path):
    record(tmp_path, range(-99, 1), of_thousand)
    record(tmp_path, range(-98, 1, 2), of_thousand, rank=1)
    assert shown(tmp_path) == "step 50 of 1,000, 5%, 32 min left"
    write(tmp_path, "worker-1", "error", NOW_S, message="a bug")
    assert shown(tmp_path) == "step 100 of 1,000, 10%, 15 min left"


def test_only_the_epoch_is_estimated_without_their_number(tmp_path):
    record(tmp_path, range(-129, 1), lambda i: ("epoch", 1 + i // 100, 0, (1 + i % 100) / 100, True))
    record(tmp_path, [-50], lambda i: ("epoch", 1, 0, 0.8, True), rank=1)
    assert shown(tmp_path) == "epoch 2, 30% of this epoch, 70 s left in this epoch"


def test_epochs_without_a_length_are_timed_by_their_ends(tmp_path):
    record(tmp_path, range(-50, -10), lambda i: ("epoch", 1, 3, None))
    assert shown(tmp_path) == "epoch 1 of 3, 0%"
    write(tmp_path, "worker-0", "progress", NOW_S - 10, position=("epoch", 1, 3, 1))
    record(tmp_path, range(-9, 1), lambda i: ("epoch", 2, 3, None), first=40)
    assert shown(tmp_path) == "epoch 2 of 3, 33%, 70 s left"


def test_a_second_loop_is_timed_afresh(tmp_path):
    record(tmp_path, range(-200, -100, 10), lambda i: ("step", i + 1, 10))
    record(tmp_path, range(-3, 1), lambda i: ("step", i - 9, 10), first=10)
    assert shown(tmp_path) == "step 4 of 10, 40%, 6 s left"


def test_a_silent_run_has_no_time_left(tmp_path):
    record(tmp_path, range(1 - NOW_S, 101 - NOW_S), of_thousand)
    assert str(Monitor(tmp_path).complete().progress) == "step 100 of 1,000, 10%"


def test_a_resumed_federation_counts_its_planned_rounds(tmp_path):
    write(tmp_path, "server", "start", NOW_S - 500, rounds=2)
    (tmp_path / "federation.toml").touch()
    for number, at_s in enumerate((-490, -480, -40, -20, 0), 1):
        if number == 3:
            write(tmp_path, "server", "resume", NOW_S - 60, round=2, rounds=10)
        write(tmp_path, "server", "round", NOW_S + at_s, round=number, bytes_up=0)
    assert str(Monitor(tmp_path).complete().progress) == "round 5 of 10, 50%, 2 min left"
