"""`paceline check` accepts correct Trainer, accelerate and Lightning scripts, and keeps their checkpoints."""

from pathlib import Path
from typing import Any

import pytest

from paceline.check.runner import check
from paceline.job import job
from tests.support.warm_programs import use_warm_programs

pytestmark = pytest.mark.timeout(900)

SCRIPT = f"{Path(__file__).with_name('scripts.py')}:train"


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[2]))
    use_warm_programs(monkeypatch.setattr)


@pytest.mark.parametrize(
    ("script", "options"), [("trainer", {"save_total_limit": 1}), ("accelerate", {}), ("lightning", {}), ("manual", {})]
)
def test_a_correct_script_agrees(script: str, options: dict[str, Any], tmp_path: Path) -> None:
    trained = tmp_path / "out-0" / "checkpoint-500" / "model.safetensors"
    trained.parent.mkdir(parents=True)
    trained.write_text("trained")
    report = check(job(script=SCRIPT, args={"script": script, "folder": str(tmp_path), "examples": 43, **options}))
    statuses = {name: finding.status for name, finding in report.findings.items()}
    assert statuses == dict.fromkeys(["one process", "global batch", "resume"], "agrees"), str(report)
    assert report.findings["one process"].detail == "8 steps"
    assert trained.read_text() == "trained"


def test_only_the_global_batch_reveals_a_summed_loss(tmp_path: Path) -> None:
    args = {"script": "accelerate_by_hand", "folder": str(tmp_path), "examples": 24, "sums": True}
    findings = check(job(script=SCRIPT, args=args), steps=2).findings
    assert (findings["one process"].status, findings["global batch"].status) == ("agrees", "differs")
    assert "not a mean" in findings["global batch"].cause


def test_a_schedule_that_is_divided_by_the_processes_is_no_fault(tmp_path: Path) -> None:
    args = {"script": "accelerate_by_hand", "folder": str(tmp_path), "examples": 24, "steps_of_all": 12}
    finding = check(job(script=SCRIPT, args=args), steps=3).findings["global batch"]
    assert finding.status == "agrees"
    assert "at the workers' learning rates" in finding.detail
