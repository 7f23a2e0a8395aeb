"""Grid expansion, and aggregation over seeds."""

import io
from pathlib import Path
from typing import Any

import pytest
from rich.console import Console

from paceline import job as jobs
from paceline.errors import JobError
from paceline.monitor.report import comparison_plot
from paceline.monitor.report.comparison import Baseline, Comparison, compare
from paceline.monitor.report.comparison_verdict import conclusion
from paceline.run.compare import grid
from tests.monitor.test_reports import log, run, step


def made(point: dict[str, Any]) -> jobs.Job:
    return jobs.job(**point)


def test_every_combination_is_a_method() -> None:
    found = grid.methods({"when": ["bsp", "ssp"], "every": [1, 16]}, made)
    assert list(found) == ["bsp, every=1", "bsp, every=16", "ssp:3, every=1", "ssp:3, every=16"]
    assert {label: (jobs.label(job.when), job.every) for label, job in found.items()}["ssp:3, every=16"] == (
        "ssp:3",
        16,
    )


@pytest.mark.parametrize(
    ("values", "said"),
    [
        ({"when": ["bsp", "qourum:2"]}, "did you mean 'quorum'"),
        ({"every": [1, 0]}, "every=0: every = 0"),
        ({"every": [16]}, "compare got 1 methods"),
        ({"when": ["ssp", "ssp:3"]}, "got 'ssp:3' twice"),
    ],
)
def test_invalid_grids_raise(values: dict[str, Any], said: str) -> None:
    with pytest.raises(JobError, match=said):
        grid.methods(values, made)


@pytest.mark.parametrize("text", ["every", "every=", "=1,2", "every=1,,2"])
def test_an_axis_has_a_name_and_values(text: str) -> None:
    with pytest.raises(JobError, match="write an axis as"):
        grid.axes([text])


def over_seeds(tmp_path: Path, **paces: list[float]) -> Comparison:
    """Methods whose runs reach the target after 3 steps of so many seconds each."""
    return compare(
        {
            label: [run(tmp_path / f"{label}-{i}", pace) for i, pace in enumerate(found)]
            for label, found in paces.items()
        }
    )


def test_seeds_give_medians_and_ranges(tmp_path: Path) -> None:
    result = over_seeds(tmp_path, bsp=[2.0, 1.0, 4.0], asp=[1.0, 1.0, 1.0])
    bsp, asp = result.rows
    assert (bsp.to_target_s, bsp.range_of("to_target_s")) == (
        pytest.approx(6.001),
        (pytest.approx(3.001), pytest.approx(12.001)),
    )
    assert asp.range_of("to_target_s")[0] == asp.range_of("to_target_s")[1]
    out = io.StringIO()
    result.show(Console(file=out, width=140))
    assert "6.00 s ±4.5" in out.getvalue()
    comparison_plot.draw(result, tmp_path / "compare.png")


def test_methods_tie_that_differ_by_less_than_their_seeds(tmp_path: Path) -> None:
    tied = conclusion(over_seeds(tmp_path / "a", bsp=[1.0, 2.0, 4.0], asp=[1.0, 1.5, 2.0]))
    assert tied.startswith("asp and bsp reached a loss of")
    assert "about the same time" in tied
    assert "within the spread of 3 seeds" in tied
    apart = conclusion(over_seeds(tmp_path / "b", bsp=[4.0, 4.5, 5.0], asp=[1.0, 1.5, 2.0]))
    assert "asp reached a loss of" in apart
    assert "3.0 times as fast as bsp" in apart


def test_a_failed_seed_is_excluded_and_reported(tmp_path: Path) -> None:
    runs = [run(tmp_path / "seed-0"), run(tmp_path / "seed-1", status="failed")]
    result = compare({"asp": runs, "bsp": [run(tmp_path / "bsp")]})
    assert result.rows[0].status == "ok"
    assert result.rows[0].ended == ["seed-1 ended as: failed"]
    assert conclusion(result).endswith("1 of 2 runs of asp failed.")


def test_bytes_are_compared_where_there_was_a_network(tmp_path: Path) -> None:
    for name, pace_s, sent in (("dense", 1.0, 4_000_000), ("coded", 2.0, 10_000)):
        folder = run(tmp_path / name, pace_s)
        log(folder, "launcher", (0, "hosts", {"network": "100mbit"}))
        log(folder, "worker-0", step(120, 3, bytes_out=sent), (121, "log", {"step": 3, "values": {"loss": 0.2}}))
        log(folder, "worker-1", (121, "end", {"steps": 3, "bytes_in": 0, "bytes_out": sent}))
    result = compare({name: [tmp_path / name] for name in ("dense", "coded")}, target=0.9)
    assert [row.sent_bytes for row in result.rows] == [4_000_020, 10_020]
    assert conclusion(result).endswith(" and 4.0 MB sent, where coded sent 10.0 kB.")
    comparison_plot.draw(result, tmp_path / "compare.png")


@pytest.mark.parametrize(
    ("alone", "target", "expected"),
    [
        ({"pace_s": 1.0}, 0.6, "One worker alone wins: it reached a loss of 0.6 in 3.00 s, 2.00 times as fast as asp"),
        ({"pace_s": 2.0}, 0.6, "One worker alone ties with asp"),
        ({"pace_s": 3.0}, 0.6, "One worker alone loses: asp reached a loss of 0.6 in 6.00 s, 1.50 times as fast"),
        ({"losses": (1.0, 1.0, 1.0)}, 0.6, "One worker alone misses the target"),
        ({"losses": (0.1, 0.1, 0.1)}, 0.2, "and no distributed method did"),
        ({"losses": (0.1,)}, 0.6, "The baseline trained on 6 examples, and bsp on 14"),
        ({}, 0.01, "No run reached a target loss. By training time"),
        ({"status": "failed"}, 0.6, "The baseline of one worker alone failed"),
    ],
)
def test_the_baseline_is_compared_with_the_fastest_method(
    tmp_path: Path, alone: dict[str, Any], target: float, expected: str
) -> None:
    settings = {"bsp": {"pace_s": 4.0}, "asp": {"pace_s": 2.0}, "alone": alone}
    runs = {label: [run(tmp_path / label, **given)] for label, given in settings.items()}
    assert expected in conclusion(compare(runs, target, Baseline("alone")))
