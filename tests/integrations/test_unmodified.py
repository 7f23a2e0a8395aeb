"""`paceline run -- COMMAND` gives programs that have never heard of paceline the result of the plain command."""

import functools
import re
import shutil
import signal
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from paceline.errors import ScriptError
from paceline.integrations.lightning.drop_in import with_strategy
from tests.integrations.programs import write_project
from tests.support.terminals import Terminal, execute

pytestmark = pytest.mark.timeout(900)

TRL = "--output_dir {out} --per_device_train_batch_size {rows}"
COMMANDS = {
    "sft": f"trl sft --config sft.yaml {TRL}",
    "dpo": f"trl dpo --config dpo.yaml {TRL}",
    "trainer": "python with_trainer.py {out} {rows}",
    "accelerate": "accelerate launch with_accelerate.py {out} {rows}",
    "lightning": "python with_lightning.py {out} {rows}",
}
PIPELINE = "--machines 2 --pipeline 2"
"""Left to choose, the machines would train these tiny models on one of them."""


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    write_project(folder := tmp_path_factory.mktemp("project"))
    return folder


@functools.cache
def plain(project: Path, name: str) -> Path:
    execute(project, COMMANDS[name].format(out=f"plain-{name}", rows=4))
    return project / f"plain-{name}"


def weights(folder: Path) -> dict:
    (file,) = [*folder.glob("*.safetensors"), *folder.rglob("*.ckpt")]
    return load_file(file) if file.suffix == ".safetensors" else torch.load(file)["state_dict"]


def files(folder: Path) -> list[str]:
    found = (each for each in folder.rglob("*") if each.is_file() and each.suffix != ".paceline")
    return sorted(str(each.relative_to(folder)).partition("tfevents")[0] for each in found)


@pytest.mark.parametrize(
    ("name", "settings", "more"),
    [
        *((name, settings, "") for name in COMMANDS for settings in ("--machines 2", "--workers 2")),
        ("sft", PIPELINE, "--num_processes 1"),  # This makes TRL use `accelerate launch`.
        ("trainer", PIPELINE, ""),
        ("accelerate", PIPELINE, ""),
        ("lightning", PIPELINE, "pytorch_lightning"),
    ],
)
def test_a_program_writes_the_plain_commands_weights_and_files(project, tmp_path, name, settings, more):
    out, expected = tmp_path / "out", plain(project, name)
    command = COMMANDS[name].format(out=out, rows=2 if "workers" in settings else 4)
    said = execute(project, f"paceline run {settings} --runs {tmp_path}/runs -- {command} {more}")
    torch.testing.assert_close(weights(out), weights(expected), rtol=0, atol=1e-5)
    assert files(out) == files(expected)
    assert str(out) in said.splitlines()[-1]
    for log in expected.glob("steps.txt"):
        assert (out / log.name).read_text() == log.read_text()


def test_ctrl_c_saves_no_result_and_a_resume_ends_with_the_plain_weights(project, tmp_path):
    execute(project, f"python with_trainer.py {tmp_path}/plain 4", EPOCHS="12")
    here, there = (Path(shutil.copytree(project, tmp_path / name)) for name in ("here", "there"))
    invitation = here / "runs/r/invitation"
    start = f"paceline run {PIPELINE} --listen 127.0.0.1:0 --name r -- with_trainer.py out 4"
    for command, step_s, code in ((start, "1", 130), ("paceline run --resume runs/r", "0", 0)):
        with Terminal(here, command, EPOCHS="12", STEP_S=step_s) as run:
            run.wait_for(invitation.exists)
            with Terminal(there, f"paceline join {invitation}", EPOCHS="12") as joiner:
                if code:
                    run.wait_for((here / "out/checkpoint-4").exists)
                    run.process.send_signal(signal.SIGINT)
                said = run.expect_exit(code) + joiner.expect_exit(code)
        assert not re.search(r"Traceback|(?<!--)\b(workers?|ranks?|bsp|servers?)\b", said)
        assert (here / "out/model.safetensors").exists() == (not code)
    torch.testing.assert_close(weights(here / "out"), weights(tmp_path / "plain"), rtol=0, atol=1e-5)
    assert files(there / "out") == []  # The script writes its log only where it `should_save`.


def test_a_resumed_accelerate_loop_prints_no_metrics_of_replayed_epochs(project, tmp_path):
    pause = "if epoch and os.path.exists('slow'): os.makedirs('training', exist_ok=True); time.sleep(1)"
    source = (project / "with_accelerate.py").read_text().replace("range(3)", "range(12)")
    source = source.replace("in loader:", f"in loader:\n            {pause}")
    (tmp_path / "loop.py").write_text(f"import os, time\n{source}")
    expected = re.findall(r"error [.\d]+", execute(tmp_path, "python loop.py plain 4"))
    (tmp_path / "slow").touch()
    with Terminal(tmp_path, f"paceline run {PIPELINE} --name r -- loop.py out 4") as run:
        run.wait_for((tmp_path / "training").exists)
        run.process.send_signal(signal.SIGINT)
        run.expect_exit(130)
    (tmp_path / "slow").unlink()
    printed = re.findall(r"error [.\d]+", execute(tmp_path, "paceline run --resume runs/r"))
    assert 0 < len(printed) < len(expected)
    assert printed == expected[-len(printed) :]
    torch.testing.assert_close(weights(tmp_path / "out"), weights(tmp_path / "plain"), rtol=0, atol=1e-5)


def test_a_fabric_program_is_refused_by_name(tmp_path):
    (tmp_path / "loop.py").write_text(
        "import lightning, torch\n"
        "model = torch.nn.Linear(1, 1)\n"
        "lightning.Fabric(accelerator='cpu').setup(model, torch.optim.SGD(model.parameters()))[1].step()\n"
    )
    with Terminal(tmp_path, "paceline run -- loop.py") as run:
        assert "error: the program trains with Lightning Fabric" in run.expect_exit(2)


@pytest.mark.parametrize("arguments", [{"devices": 2}, {"devices": [0, 1]}, {"num_nodes": 2}, {"strategy": "fsdp"}])
def test_lightning_may_not_distribute_the_training_itself(arguments):
    with pytest.raises(ScriptError, match=next(iter(arguments))):
        with_strategy(arguments)
