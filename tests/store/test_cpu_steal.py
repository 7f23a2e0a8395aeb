"""CPU steal time is measured, and disturbed measurements are repeated."""

import itertools
import json
from pathlib import Path

import pytest

from paceline.plan.measure import noise_filter
from paceline.plan.measure.noise_filter import least_disturbed
from paceline.plan.report.prediction_accuracy import ledger_table
from paceline.store.events.cpu_steal import StealCounter


def stat(path: Path, user: int, idle: int, stolen: int) -> Path:
    path.write_text(f"cpu  {user} 0 0 {idle} 5 0 0 {stolen} 7 0\ncpu0 1 1 1 1 1 1 1 1 1 1\n")
    return path


def test_idle_time_does_not_count(tmp_path: Path) -> None:
    counting = StealCounter(stat(tmp_path / "stat", user=1000, idle=500, stolen=100))
    assert counting.share() == 0
    stat(tmp_path / "stat", user=1090, idle=90_000, stolen=110)
    assert counting.share() == 0.1


@pytest.mark.parametrize("text", ["", "cpu  1 2\n", "intr 5 5 5 5 5 5 5 5 5\n"])
def test_unknown_steal_time_is_zero(tmp_path: Path, text: str) -> None:
    (tmp_path / "stat").write_text(text)
    assert StealCounter(tmp_path / "stat").share() == StealCounter(tmp_path / "none").share() == 0


def test_the_ledger_keeps_disturbed_runs_apart(tmp_path: Path) -> None:
    rows = [{"axes": {}, "errors": {"step_s": error}, "stolen": stolen} for error, stolen in ((0.01, 0), (-0.5, 0.2))]
    (tmp_path / "ledger.jsonl").write_text("\n".join(map(json.dumps, rows)))
    shown = list(zip(*(column.cells for column in ledger_table(tmp_path).columns), strict=True))
    assert [row[:3] for row in shown[:3]] == [
        ("all runs", "2", "25.5%, -50.0%"),
        ("host disturbed", "1", "50.0%, -50.0%"),
        ("host undisturbed", "1", "1.0%, +1.0%"),
    ]


@pytest.mark.parametrize(
    ("shares", "given"), [([0.0], 0), ([0.1, 0.02], 1), ([0.3, 0.1, 0.2], 1)], ids=["at once", "then quiet", "never"]
)
def test_disturbed_measurements_are_repeated(monkeypatch: pytest.MonkeyPatch, shares: list[float], given: int) -> None:
    left = iter(shares)
    monkeypatch.setattr(StealCounter, "share", lambda _self: next(left))
    tries = itertools.count()
    assert least_disturbed(lambda: next(tries)) == given
    assert next(tries) == len(shares)


def test_long_measurements_are_not_repeated(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(StealCounter, "share", lambda _self: 0.5)
    monkeypatch.setattr(noise_filter, "LONG_S", 0.0)
    tries = itertools.count()
    assert least_disturbed(lambda: next(tries)) == 0
    assert next(tries) == 1
