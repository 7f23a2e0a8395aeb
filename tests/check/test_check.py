"""`paceline check` finds planted faults at the right step, and accepts correct scripts."""

import json
import time
from pathlib import Path
from typing import Any

import pytest
import torch

from paceline import cli
from paceline.check.batches import NotComparable, concatenate
from paceline.check.report import Report
from paceline.check.runner import check
from paceline.job import job
from paceline.run.launcher.launcher import Launcher
from tests.support.warm_programs import use_warm_programs

pytestmark = pytest.mark.timeout(600)

ROOT = Path(__file__).parents[2]
SCRIPT = f"{ROOT}/tests/scripts/checked.py:train"
AGREEMENT = dict.fromkeys(["one process", "global batch", "resume"], "agrees")


@pytest.fixture(autouse=True)
def _in_empty_folder(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    if "split" not in request.fixturenames:  # A leader starts its further ranks with its own command line.
        use_warm_programs(monkeypatch.setattr)


def checked(*traits: str, **settings: Any) -> Report:
    return check(job(script=SCRIPT, args={"traits": list(traits)}, **settings))


def statuses(report: Report) -> dict[str, str]:
    return {name: finding.status for name, finding in report.findings.items()}


@pytest.mark.parametrize(
    ("traits", "comparison", "step", "parameter", "cause"),
    [
        (["normalize"], "one process", 5, "2.bias", "changes .grad"),
        (["rebuilt"], "one process", 5, "0.weight", "Decaying steps differently"),
        (["sum", "batch norm"], "global batch", 1, "0.weight", "summed loss"),
        (["padding"], "global batch", 1, "0.weight", "worker.weight"),
        (["generator"], "resume", 6, "0.weight", "worker.keep"),
        (["unseeded"], "repeat", 1, "0.weight", "unseeded"),
    ],
)
def test_a_planted_fault_is_located(traits: list[str], comparison: str, step: int, parameter: str, cause: str) -> None:
    report = checked(*traits)
    assert [name for name, status in statuses(report).items() if status != "agrees"] == [comparison], str(report)
    finding = report.findings[comparison]
    assert (finding.step, finding.parameter, report.exit_code) == (step, parameter, 1), str(report)
    assert cause in finding.cause


def test_a_correct_script_agrees_and_keeps_its_files(tmp_path: Path) -> None:
    files = dict.fromkeys(["model.pt", "model.safetensors", "notes.txt", "log.csv", "old.json"], b"trained")
    for name, content in files.items():
        Path(name).write_bytes(content)
    report = checked("batch norm", "adam", "clip", "padding", "weighted", "saves", accumulate=2, via="allreduce")
    assert statuses(report) == AGREEMENT, str(report)
    assert report.findings["one process"].detail == report.findings["global batch"].detail == "8 steps"
    assert "batch norm" in report.notes[0]
    assert {path.name: path.read_bytes() for path in tmp_path.iterdir() if path.name != "runs"} == files


def test_recomputation_is_compared_and_precision_is_left_out() -> None:
    report = checked("batch norm", recompute=True, precision="fp16")
    assert statuses(report) == AGREEMENT, str(report)
    assert "not used: precision = " in report.notes[0]


@pytest.mark.parametrize(
    ("split", "trait", "status"),
    [("pipeline", "adam", "agrees"), ("fsdp", "clip", "agrees"), ("fsdp", "sum", "differs")],
)
def test_a_split_model_is_compared_with_one_process(split: str, trait: str, status: str) -> None:
    report = checked("blocks", trait, workers=1, parallel={split: 2})
    assert statuses(report) == {"global batch": status, "resume": "agrees"}, str(report)


@pytest.mark.parametrize("last_line", ["def train(worker): pass", "train = None"])
def test_the_first_lines_of_a_script_delete_nothing(last_line: str) -> None:
    Path("out").mkdir()
    Path("out/model.pt").write_text("trained")
    Path("train.py").write_text(f"import shutil\nshutil.rmtree('out')\n{last_line}")
    assert cli.run(["check", "train.py:train"]) == 2
    assert Path("out/model.pt").read_text() == "trained"


def test_a_copy_that_finds_the_run_ended_does_not_hide_why_it_ended(monkeypatch, capsys) -> None:
    """The first copy fails the run, and is slow to exit. The launcher sees the second one's exit before any other."""
    poll = Launcher._poll

    def poll_copies_first(launcher):
        deadline_s = time.monotonic() + 120
        while launcher.programs.copies.error is None and time.monotonic() < deadline_s:
            launcher._poll_programs()
            time.sleep(0.05)
        poll(launcher)

    monkeypatch.setattr(Launcher, "_poll", poll_copies_first)
    Path("train.py").write_text("import atexit, time\natexit.register(time.sleep, 60)\ntrain = None")
    assert cli.run(["check", "train.py:train"]) == 2
    assert "cannot reach" not in "".join(capsys.readouterr())


def test_random_numbers_in_the_step_are_no_fault() -> None:
    report = checked("noise", "batch norm")
    assert "summed loss" in report.notes[0]
    assert not any("was compared" in note for note in report.notes)
    assert (statuses(report), report.exit_code) == (AGREEMENT | {"global batch": "not checked"}, 0), str(report)


def test_command_line(capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.run(["check", f"{ROOT}/examples/gan.toml", "--steps", "6", "--codec", "int8", "--json"]) == 0
    report = json.loads(capsys.readouterr().out)
    assert {name: finding["status"] for name, finding in report["findings"].items()} == AGREEMENT
    assert "codec = int8" in report["notes"][0]
    assert cli.run(["check", SCRIPT, "--args.traits", '["raises"]']) == 1
    assert "no validation set" in capsys.readouterr().out
    assert cli.run(["check", SCRIPT, "--steps", "1"]) == 2


@pytest.mark.parametrize(
    ("first", "second"), [(torch.ones(4, 5), torch.ones(4, 6)), (torch.ones(9, 4), torch.ones(9, 4)), (0, 1)]
)
def test_only_batches_of_examples_are_concatenated(first: Any, second: Any) -> None:
    with pytest.raises(NotComparable):
        concatenate(first, second, batch_size=4)
