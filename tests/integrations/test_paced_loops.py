"""The programs of `python -m benchmarks paced_loops`, for two steps in one process. Nothing timed is asserted."""

import json
from pathlib import Path

import pytest

from benchmarks.paced import jobs
from benchmarks.paced.runs import program_command
from benchmarks.pooled.runs import ROOT
from tests.support.terminals import execute


@pytest.mark.parametrize("loop", jobs.LOOPS)
def test_a_loop_trains_evaluates_and_reports_each_step(loop: str, tmp_path: Path) -> None:
    scenario = jobs.SCENARIOS["deep"]._replace(loop=loop, steps=2, job=jobs.DEEP._replace(passes=2))
    path = tmp_path / "report.json"
    command = program_command("deep", scenario, "plain")
    output = execute(tmp_path, command, PYTHONPATH=str(ROOT), GPU_SPEED="1", STEP_REPORT=str(path))
    assert "eval_loss" in output or "evaluation: loss" in output
    report = json.loads(path.read_text())
    assert len(report["times_s"]) == 3
    # An untrained model guesses among 64 tokens. A loss that is not the mean of the passes would be far from this.
    assert report["losses"] == pytest.approx([4.16, 4.16], abs=0.2)
    assert len(report["gradient_norms"]) == (0 if loop == "lightning" else 2)
