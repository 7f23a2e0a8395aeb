"""`paceline check --machines`. tests/integrations/test_check_command.py has the libraries."""

import json
import os
import re
import shutil
import signal
import threading
from pathlib import Path

import pytest
import torch

from paceline.check.comparison import Comparison
from paceline.check.recorder import record_tensor
from paceline.check.records import MachineRecord, StepRecord
from paceline.check.report import Finding, Report
from paceline.check.runner import _Check
from paceline.cli.entry_point import run as run_cli
from tests.scripts import checked_command
from tests.support.deployment import wait_for
from tests.support.terminals import Terminal
from tests.support.warm_programs import use_warm_programs

pytestmark = pytest.mark.timeout(600)

ROOT = Path(__file__).parents[2]
AGREEMENT = dict.fromkeys(("gradients", "losses", "weights", "resume"), "agrees")


@pytest.fixture
def folder(tmp_path, monkeypatch):
    shutil.copy(checked_command.__file__, tmp_path / "train.py")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    use_warm_programs(monkeypatch.setattr)
    return tmp_path


@pytest.fixture
def check(folder, capfd):
    def run(words, code=0):
        found = run_cli(["check", "--json", "--threads", "1", *words.split()])
        output = capfd.readouterr()
        assert found == code, output
        return json.loads(output.out) if output.out else output.err

    return run


@pytest.fixture
def without_resume(monkeypatch):
    monkeypatch.setattr(_Check, "_resume", lambda *_, **__: Finding("not checked", "to save time"))


def statuses(report):
    return {name: finding["status"] for name, finding in report["findings"].items()}


@pytest.mark.parametrize(
    ("words", "way"),
    [
        ("-- python train.py dropout bf16 masks", "a divided batch (--shares 1,1)"),
        ("train.py:train --machines 2 -- accumulate masks", "passes in turn (--turns 1,1)"),
        ("--pipeline 2 -- python train.py dropout masks", "a pipeline (--pipeline 2)"),
    ],
)
def test_a_right_run_agrees_in_a_forced_way(check, folder, words, way):
    report = check(f"--steps 5 {words}")
    (resumed,) = folder.glob("runs/*/4-resumed.log")
    assert "--- machine 1 ---" in resumed.read_text()
    assert statuses(report) == AGREEMENT
    assert report["way"] == way
    assert any("Dropout was off" in note for note in report["notes"]) == ("dropout" in words)
    assert report["speed_up"] == pytest.approx(report["plain_step_s"] / report["shared_step_s"])
    assert [" torch 2." in each for each in report["machines"]] == [True, True]
    assert not (folder / "published").exists()
    (saved,) = folder.glob("runs/*/report.txt")
    assert way in saved.read_text()


@pytest.mark.parametrize(
    ("fault", "words", "step"),
    [
        ("doubled_term", "dropout bf16", 1),
        ("doubled_sum", "", 1),
        ("dropped_pass", "accumulate", 3),
        ("wrong_weight_of_mean", "", 1),
        ("stale_bucket", "accumulate", 2),
        ("missing_clip", "", 1),
    ],
)
def test_a_planted_fault_is_found_at_its_step(check, monkeypatch, without_resume, fault, words, step):
    monkeypatch.setenv("FAULT", fault)
    finding = check(f"--steps 3 -- python train.py {words}", code=1)["findings"]["gradients"]
    assert (finding["status"], finding["step"]) == ("differs", step)
    assert finding["parameter"].startswith("embedding.weight")


def test_a_fault_that_an_audit_corrects_is_reported(check, monkeypatch, without_resume):
    monkeypatch.setenv("FAULT", "wrong_weight_of_mean")
    report = check("--steps 2 -- python train.py audited")
    assert re.match(r"an audit found [\w.]+ off by", report["warnings"][0])  # The fault scales every gradient.


def test_a_loop_that_cannot_save_is_still_compared(check):
    report = check("--steps 3 -- python train.py unprepared")
    assert statuses(report) == AGREEMENT | {"resume": "not checked"}
    assert any("saves no checkpoints: without a loader" in line for line in report["warnings"])


def test_state_that_a_resume_loses_is_a_difference(check):
    report = check("--steps 4 -- python train.py forgetful", code=1)
    assert statuses(report) == AGREEMENT | {"resume": "differs"}
    assert report["findings"]["resume"]["step"] == 4


def test_a_short_program_ends_before_it_publishes_and_keeps_its_files(check, folder):
    (folder / "out").mkdir()
    before = {"model.pt": "trained", "log.txt": "earlier\n"}
    for name, text in before.items():
        (folder / "out" / name).write_text(text)
    report = check("-- python train.py short files")
    assert statuses(report) == AGREEMENT
    assert "after step 3" in report["notes"][0]
    assert {path.name: path.read_text() for path in (folder / "out").iterdir()} == before
    assert not (folder / "published").exists()


@pytest.mark.parametrize(("fault", "status"), [("", "agrees"), ("doubled_term", "differs")])
def test_noise_in_the_model_is_no_fault_and_hides_none(check, monkeypatch, without_resume, fault, status):
    monkeypatch.setenv("FAULT", fault)
    report = check("--steps 2 -- python train.py noise", code=int(bool(fault)))
    assert statuses(report)["gradients"] == status
    assert any("a constant has replaced it" in note for note in report["notes"])


def test_an_unrepeatable_program_is_neither_a_fault_nor_agreement(check, without_resume):
    finding = check("--steps 3 -- python train.py unseeded", code=2)["findings"]["gradients"]
    assert finding["status"] == "not checked"
    assert "two plain runs already differ" in finding["detail"]


def test_ctrl_c_in_the_shared_run_publishes_nothing(check, folder):
    def interrupt():
        wait_for((folder / "waiting").exists)
        os.kill(os.getpid(), signal.SIGINT)

    previous = signal.signal(signal.SIGINT, signal.default_int_handler)  # Background jobs ignore it.
    try:
        threading.Thread(target=interrupt, daemon=True).start()
        assert "interrupted" in check("--steps 2 -- python train.py waiting", code=130)
    finally:
        signal.signal(signal.SIGINT, previous)
    assert sorted(path.name for path in folder.iterdir()) == ["runs", "train.py"]


def test_a_way_that_shares_nothing_is_no_agreement(check):
    report = check("--steps 2 --batch-size 1 --shares 1,1 -- python train.py", code=2)
    assert statuses(report) == {"sharing": "not checked"}
    assert "nothing could be shared" in report["findings"]["sharing"]["detail"]


def test_a_command_is_checked_on_workers(check, folder):
    report = check("--steps 3 --workers 2 -- python train.py", code=1)
    assert statuses(report) == {"one process": "agrees", "global batch": "differs", "resume": "agrees"}
    assert "worker.weight" in report["findings"]["global batch"]["cause"]  # The loss is a mean over tokens.
    assert not (folder / "published").exists()


DDP_PROGRAM = """
import os, subprocess, torch
torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 3))
optimizer = torch.optim.Adam(model.parameters())
factor = int(os.environ["FACTOR"]) if os.environ["TORCHELASTIC_USE_AGENT_STORE"] == "False" else 1
try:
    for step in range(9):
        (model(torch.randn(5, 4)).square().mean() * factor ** min(step, 1)).backward()
        optimizer.step()
        optimizer.zero_grad()
finally:
    subprocess.run(["touch", "published"])
"""


@pytest.mark.parametrize(("factor", "status", "step"), [(1, "agrees", None), (2, "differs", 2)])
def test_ddp_is_compared_with_torchrun(tmp_path, monkeypatch, capfd, factor, status, step):
    (tmp_path / "train.py").write_text(DDP_PROGRAM)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("FACTOR", str(factor))
    code = run_cli(["check", "--json", "--steps", "3", "--ddp", "--", "python", "train.py"])
    output = capfd.readouterr()
    assert code == factor - 1, output
    finding = json.loads(output.out)["findings"]["gradients"]
    assert (finding["status"], finding["step"]) == (status, step)
    assert not (tmp_path / "published").exists()


def test_another_machine_joins_once(folder):
    (other := folder / "other").mkdir()
    shutil.copy(folder / "train.py", other)
    with Terminal(folder, "paceline check --name c --steps 4 --listen 127.0.0.1:0 -- python train.py") as first:
        first.wait_for(lambda: "paceline join" in first.output)
        with Terminal(other, f"paceline join {folder}/runs/c/run/invitation") as second:
            assert "resume        agrees" in first.expect_exit()
            second.expect_exit()
    assert [path.name for path in other.iterdir()] == ["train.py"]


@pytest.mark.parametrize(
    ("source", "flags", "message"),
    [
        ("raise ValueError('no such column')", "", "no such column"),
        ("print('hello')", "", "without a step"),
        ("import time; time.sleep(500)", "--wait-s 0.5", "no update within 0.5 s"),
        ("", "--steps 1", "give 2 or more"),
        ("", "--wait-s 0", "positive"),
        ("", "--ddp --listen 127.0.0.1:0", "all ranks on this host"),
        ("", "--machines 1", "2 or more machines"),
    ],
)
def test_what_cannot_be_checked_gets_an_error(check, folder, source, flags, message):
    (folder / "other.py").write_text(source)
    assert message in check(f"{flags} -- python other.py", code=2)


def test_a_missing_command_gets_an_error(check):
    assert "nothing to check" in check("--machines 2", code=2)
    assert "no command 'no-such-program'" in check("-- no-such-program", code=2)


@pytest.mark.parametrize(("factor", "status"), [(1, "agrees"), (2, "differs")])
def test_a_gradient_that_cancels_may_keep_a_rounding_error(factor, status):
    def run(weight, bias):
        gradients = {"weight": torch.full((20,), weight), "bias": torch.tensor([bias])}
        tensors = [record_tensor(name, name, torch.ones_like(each), each) for name, each in gradients.items()]
        return [StepRecord(1, [MachineRecord(tensors, [], [])], rounding=torch.finfo(torch.bfloat16).eps)]

    plain = run(0.1, 0.0)
    assert Comparison(plain, run(0.101, 0.0)).gradients(plain, run(0.1 * factor, 2**-8)).status == status


@pytest.mark.parametrize(("second_gradient", "status"), [(-3e-11, "agrees"), (1e-11, "differs")])
def test_a_weight_whose_gradient_is_only_noise_is_not_compared(second_gradient, status):
    """The key's bias in attention has no gradient. Machines repeat most of its rounding, which Adam then magnifies."""

    def run(gradient, weight):
        tensor = record_tensor("0", "key.bias", torch.full((8,), weight), torch.full((8,), gradient))
        other = record_tensor("1", "value.bias", torch.ones(8), torch.ones(8))
        return [StepRecord(1, [MachineRecord([tensor, other], [], [])], rounding=torch.finfo(torch.float32).eps)]

    plain = run(1e-11, 1e-6)
    comparison = Comparison(plain, run(second_gradient, 1e-6))
    assert comparison.weights(plain, run(1.02e-11, 1.02e-6)).status == status


def test_a_command_without_the_two_dashes_gets_a_hint(check):
    assert "put `--` before a command" in check("--machines 2 python train.py", 2)


def test_a_report_has_no_secrets(monkeypatch):
    monkeypatch.setenv("SERVICE_API_KEY", "from-the-environment")
    words = [
        "train.py",
        "--hub_token",
        "first",
        "db.password=second",
        "https://me:third@host/a?sig=fourth",
        "--lr",
        "1",
    ]
    report = Report(command=" ".join(words), warnings=["from-the-environment, first and hf_abcdefghijkl"])
    cleaned = report.without_secrets(words)
    assert cleaned.command == "train.py --hub_token *** db.password=*** https://***@host/a?*** --lr 1"
    assert cleaned.warnings == ["***, *** and ***"]
