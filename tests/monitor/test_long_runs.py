"""Reports use bounded memory, however long the run was."""

import tracemalloc
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path
from typing import Any

import msgspec
import pytest

from paceline.monitor.report import plots
from paceline.monitor.report.comparison import compare
from paceline.monitor.report.loss_curves import curve, time_to
from paceline.store.events.downsampling import Downsampled
from paceline.store.events.prediction_error import StepProfile
from paceline.store.events.summary import summarise
from tests.monitor.test_reports import log, step

MOST = 64


def run(folder: Path, updates: int) -> Path:
    """Two workers in turn; an epoch is a hundred updates; every tenth contribution is late."""
    account = msgspec.to_builtins(StepProfile(1.0, 0.6, 0.1, 0.2, 0.1))
    log(folder, "launcher", (0, "job", {"when": {"kind": "asp"}}), (0, "end", {"status": "ok"}))
    log(folder, "launcher", (1, "prediction", {"computing": "profile", "account": account}))
    workers: list[list[Any]] = [[], []]
    server: list[Any] = []
    for n in range(updates):
        t, worker = 100.0 + n, n % 2
        values = {"loss": 1 / (1 + n), "lr": 0.1}
        workers[worker] += [step(t, n // 2), (t + 0.1, "log", {"step": n // 2, "values": values})]
        server.append((t, "update", {"version": n + 1, "parts": [[worker, n // 2, 4.0, int(n % 10 == 9)]]}))
        server.append((t, "discard", {"worker": worker, "step": n // 2, "weight": 2.0, "reason": "late"}))
        if n % 100 == 99:
            server.append((t, "epoch", {"epoch": n // 100, "examples": 400, "used": 400, "skipped": 0}))
    for rank, events in enumerate(workers):
        log(folder, f"worker-{rank}", *events)
    end = {"updates": updates, "apply_s": 1.0, "idle_s": 1.0, "bytes_in": 0, "bytes_out": 0}
    log(folder, "server-0", *server, (100.0 + updates, "end", end))
    return folder


def peak_bytes(tell: Callable[[], object]) -> int:
    tell()  # what is made once, as by imports, is there now
    tracemalloc.start()
    try:
        tell()
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


def test_memory_does_not_grow_with_the_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("paceline.store.events.downsampling.MAX_POINTS", MOST)
    short, long = run(tmp_path / "short", 200), run(tmp_path / "long", 2000)
    peaks = [peak_bytes(lambda folder=folder: compare({"asp": [folder]})) for folder in (short, long)]
    assert peaks[1] < peaks[0] + 20_000
    plots.draw_run(long, tmp_path / "run.png")


def test_downsampling_preserves_the_report(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    folder = run(tmp_path, 1000)
    whole, summary = curve(folder), summarise(folder)
    assert (summary.updates, summary.examples, summary.staleness) == (1000, 4000.0, {0: 900, 1: 100})
    assert (summary.discarded, summary.workers[1].discarded, summary.workers[1].steps) == ({"late": 1000}, 500, 500)
    assert [epoch.epoch for epoch in summary.epochs] == list(range(10))
    assert summary.calibration is not None
    monkeypatch.setattr("paceline.store.events.downsampling.MAX_POINTS", MOST)
    thin, again = curve(folder), summarise(folder)
    assert MOST / 2 <= len(thin.loss) <= MOST + 1
    points = list(zip(whole.seconds, whole.examples, whole.loss, strict=True))
    kept = list(zip(thin.seconds, thin.examples, thin.loss, strict=True))
    assert set(kept) <= set(points)
    assert (kept[0], kept[-1]) == (points[0], points[-1])
    assert thin.metrics["lr"][-1] == whole.metrics["lr"][-1]
    assert time_to(thin, 0.1) == pytest.approx(time_to(whole, 0.1), abs=1000 / MOST * 2)
    assert again.calibration is not None
    assert again.calibration.measured.step_s == pytest.approx(summary.calibration.measured.step_s)


@pytest.mark.parametrize("count", [0, 1, 5, 8, 9, 16, 17, 100])
def test_thinned_series_keep_both_ends_and_are_even(count: int) -> None:
    kept = list(Downsampled(range(count), most=8))
    assert (kept[0], kept[-1]) == (0, count - 1) if count else not kept
    assert len(kept) <= 9
    assert len({b - a for a, b in pairwise(kept[:-1])}) <= 1
