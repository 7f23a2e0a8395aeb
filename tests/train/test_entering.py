"""Resumed, restarted and late workers take the run's position, schedule, frozen layers and kept state."""

import json
import os
import signal
import time
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader

import paceline
from paceline.errors import Suspended
from paceline.run.launcher.threads import launch_threads
from paceline.train.scheduler_pace import SchedulerPace
from tests.support.models import wait_for
from tests.train.test_schedules import KINDS


def prepared(worker: Any, examples: int, lr: float = 1.0, kind: Any = DataLoader) -> Any:
    model = torch.nn.Linear(1, 1)
    torch.nn.init.zeros_(model.weight)
    torch.nn.init.zeros_(model.bias)
    return worker.prepare(model, torch.optim.SGD(model.parameters(), lr=lr), kind(torch.ones(examples, 1)))


def step(model: Any, optimizer: Any, x: torch.Tensor) -> None:
    model(x).mean().backward()
    optimizer.step()
    optimizer.zero_grad()


def die_once(worker: Any, point: str) -> None:
    mark = Path(worker.args["folder"], point)
    if point in worker.args["deaths"] and not mark.exists():
        mark.touch()
        worker._context.exchange.refresh()
        os.kill(os.getpid(), signal.SIGKILL)


def alone(worker: Any) -> None:
    model, optimizer, loader = prepared(worker, 4, kind=list if worker.args.get("stream") else DataLoader)
    each_step, each_epoch = (lr_scheduler.ExponentialLR(optimizer, gamma) for gamma in (0.9, 0.5))
    model.weight.requires_grad_(False)
    assert next(iter(loader)).sum() == 1
    for epoch in (range if worker.args.get("range") else worker.epochs)(4):
        if epoch == 1:
            model.weight.requires_grad_(True)
        die_once(worker, f"top {epoch}")
        for x in loader:
            die_once(worker, f"before {each_step.last_epoch}")
            step(model, optimizer, x)
            die_once(worker, f"after {each_step.last_epoch}")
            each_step.step()
        die_once(worker, f"end {epoch}")
        each_epoch.step()


@pytest.mark.parametrize(
    ("args", "settings"),
    [
        ({"deaths": ["top 1", "after 5", "end 2"]}, {}),
        ({"deaths": ["before 6", "end 2"], "range": True}, {"via": "shared"}),
        ({"deaths": ["before 7", "after 11"], "stream": True}, {"save_every": 3}),
        ({"deaths": ["before 7"]}, {"every": 2, "outer": "sgd:1.0"}),
    ],
)
def test_a_lone_worker_is_restarted_at_the_step_of_its_failure(tmp_path: Path, args: Any, settings: Any) -> None:
    args = args | {"folder": str(tmp_path)}
    run = paceline.launch(alone, workers=1, on_failure="restart", args=args, runs=tmp_path, progress=False, **settings)
    rates = [0.9**step * 0.5 ** (step // 4) for step in range(16)]
    assert all((tmp_path / point).exists() for point in args["deaths"])
    assert run.weights()["bias"].item() == pytest.approx(-sum(rates))
    assert run.weights()["weight"].item() == pytest.approx(-sum(rates[4:]))


def with_a_peer(worker: Any) -> None:
    folder = Path(worker.args["folder"])
    model, optimizer, loader = prepared(worker, 12)
    schedule = lr_scheduler.ExponentialLR(optimizer, 0.999)
    small, large = worker.keep("small", {"epochs": 0}), worker.keep("large", {"mark": torch.zeros(300_000)})
    model.weight.requires_grad_(False)
    completed = 0
    for epoch in worker.epochs(100_000):
        if epoch == 1:
            model.weight.requires_grad_(True)
            large["mark"] += 7
        batches = []
        for x in loader:
            if worker.rank and epoch >= 2:
                die_once(worker, "once")
            time.sleep(0.01)
            step(model, optimizer, x)
            schedule.step()
            batches.append(x)
        small["epochs"] += 1
        completed += 1  # noqa: SIM113
        if worker.rank and epoch >= 2 and not worker.stopped and not (folder / "seen").exists():
            counts = [epoch + 1, small["epochs"], completed, schedule.last_epoch / len(loader)]
            flags = [bool(batches), model.weight.requires_grad, bool((large["mark"] == 7).all())]
            (folder / "seen").write_text(json.dumps([counts, flags, optimizer.param_groups[0]["lr"]]))
            worker.stop()


@pytest.mark.parametrize(
    "settings", [{}, {"when": "asp"}, {"via": "allreduce"}, {"via": "gossip"}, {"via": "shared"}, {"every": 3}], ids=str
)
def test_a_restarted_worker_takes_the_state_of_its_peer(tmp_path: Path, settings: Any) -> None:
    args = {"folder": str(tmp_path), "deaths": ["once"]}
    paceline.launch(with_a_peer, workers=2, on_failure="restart", args=args, runs=tmp_path, progress=False, **settings)
    counts, flags, lr = json.loads((tmp_path / "seen").read_text())
    assert counts == [counts[0]] * 4
    assert flags == [True] * 3
    assert lr == pytest.approx(0.999 ** (6 * counts[0]))


def suspend(worker: Any) -> None:
    worker._context.client.suspend()
    wait_for(lambda: worker._context.state.checkpointer.is_due)


def resumed_rates(folder: Path, make: Any, before: dict[str, Any], after: dict[str, Any]) -> list[float]:
    """Suspend a run in its second epoch, and return the rates that worker 0 uses after the resume."""

    def train(worker: Any) -> None:
        lr, epochs = worker.args.get("lr", 1.0), worker.args.get("epochs", 4)
        model, optimizer, loader = prepared(worker, 12, lr)
        schedule = make(optimizer, epochs * len(loader))
        for _ in loader:
            break
        for _ in worker.epochs(epochs):
            for x in loader:
                if worker.job.save_every and schedule.last_epoch >= len(loader) + 2:
                    wait_for(lambda: worker._context.client.error)
                if worker.rank == 0:
                    worker.log(lr=optimizer.param_groups[0]["lr"], resumed=not worker.job.save_every)
                step(model, optimizer, x)
                schedule.step()
                if worker.job.save_every and schedule.last_epoch == len(loader) + 2:
                    suspend(worker)

    with pytest.raises(Suspended):
        launch_threads(train, runs=folder, name="run", save_every=1000, **before)
    launch_threads(train, resume=folder / "run", **after)
    events = map(json.loads, (folder / "run" / "events" / "worker-0.jsonl").read_text().splitlines())
    return [each["values"]["lr"] for each in events if each["kind"] == "log" and each["values"]["resumed"]]


def plain_rates(make: Any, steps: int, lr: float = 1.0) -> list[float]:
    optimizer = torch.optim.SGD([torch.zeros(1)], lr=lr)
    schedule, rates = make(optimizer, steps), []
    for _ in range(steps):
        rates.append(optimizer.param_groups[0]["lr"])
        optimizer.step()
        schedule.step()
    return rates


@pytest.mark.parametrize(("kind", "before", "after"), [*[(kind, 2, 1) for kind in KINDS], ("one cycle", 1, 2)])
def test_a_schedule_fits_another_number_of_workers(tmp_path: Path, kind: str, before: int, after: int) -> None:
    rates = resumed_rates(tmp_path, KINDS[kind], {"workers": before}, {"workers": after})
    assert rates == pytest.approx(plain_rates(KINDS[kind], 48 // after)[(12 + 2 * before) // after :])


@pytest.mark.parametrize(("lr", "epochs"), [(0.1, 4), (1.0, 6)])
def test_a_resumed_cycle_takes_a_new_peak_or_length(tmp_path: Path, lr: float, epochs: int) -> None:
    def cycle(optimizer: Any, steps: int) -> Any:
        return lr_scheduler.OneCycleLR(optimizer, optimizer.param_groups[0]["lr"], steps)

    rates = resumed_rates(tmp_path, cycle, {"workers": 1}, {"workers": 1, "args": {"lr": lr, "epochs": epochs}})
    assert rates == pytest.approx(plain_rates(cycle, 12 * epochs, lr)[14:])


@pytest.mark.parametrize(("speed", "positions"), [(2.0, [4, 6]), (0.5, [2, 3, 3, 4, 4, 5, 5, 6])])
def test_a_schedule_follows_the_data_when_workers_join_or_leave(speed: float, positions: list[int]) -> None:
    optimizer, pace, seen = torch.optim.SGD([torch.zeros(1)]), SchedulerPace(), []
    schedule = lr_scheduler.ExponentialLR(optimizer, 0.9)
    pace.reset(0, 6)
    for each in [1.0, 1.0, *[speed] * len(positions)]:
        pace.on_batch(each)
        optimizer.step()
        pace.step(schedule, schedule.step)
        seen.append(schedule.last_epoch)
    pace.finish_epoch()
    assert seen == [1, 2, *positions]
    pace.reset(1, 6)
    pace.finish_epoch()  # without any batch
    assert schedule.last_epoch == 12


@pytest.mark.parametrize("discarded", [0, 2, 4])
def test_a_schedule_does_not_count_a_discarded_step(discarded: int) -> None:
    optimizer, pace, used = torch.optim.SGD([torch.zeros(1)]), SchedulerPace(), []
    schedule = lr_scheduler.ExponentialLR(optimizer, 0.9)
    pace.reset(0, 5)
    for attempt in range(6):
        pace.on_batch()
        optimizer.step()
        if attempt == discarded:
            pace.retract()
        else:
            used.append(schedule.last_epoch)
        pace.on_step()
        pace.step(schedule, schedule.step)
    pace.finish_epoch()
    assert (used, schedule.last_epoch) == ([0, 1, 2, 3, 4], 5)
