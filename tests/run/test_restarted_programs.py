"""Whole runs of `paceline run` whose program starts again. test_repeated_setup.py has the kinds of first lines."""

import signal

import pytest

from tests.support.terminals import Terminal, execute

pytestmark = pytest.mark.timeout(600)

SCRIPT = """
import os, pathlib, shutil, signal, sys, time
shutil.rmtree("out", ignore_errors=True)
os.makedirs("out")
history = open("out/history.csv", "w")
import torch
import paceline

TARGET = 1
torch.manual_seed(0)
model = torch.nn.Linear(1, 1).double()
optimizer = torch.optim.SGD(model.parameters(), 0.01)
loader = torch.utils.data.DataLoader(torch.ones(16, 1).double(), 2)
epochs, is_first = range, True
if "alone" not in sys.argv:
    worker = paceline.join()
    model, optimizer, loader = worker.prepare(model, optimizer, loader)
    epochs, is_first = worker.epochs, worker.process_rank == 0
try:
    for epoch in epochs(5):
        for batch in loader:
            (model(batch) - TARGET).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            time.sleep(0.5 if os.path.exists("slow") else 0.02)
            pathlib.Path("training").touch()
        print(epoch, round(model.state_dict()["bias"].item(), 6), file=history)
        if epoch == 1:
            pathlib.Path("out/best.txt").write_text("epoch 1")
        if epoch == 3 and is_first and os.path.exists("crash"):
            os.remove("crash")
            script = pathlib.Path("train.py")
            os.system(f"sed -i 's/^TARGET = 1/TARGET = 5/' {script}")
            os.kill(os.getpid(), signal.SIGKILL)
except paceline.errors.Suspended:
    pass
torch.save(model.state_dict(), "model.pt")
"""


@pytest.mark.parametrize("flags", ["--machines 2", "--workers 1"])
def test_a_killed_program_whose_script_was_edited_ends_with_the_plain_files(tmp_path, flags):
    (tmp_path / "train.py").write_text(SCRIPT)
    execute(tmp_path, "python train.py alone")
    plain = {path.name: path.read_text() for path in (tmp_path / "out").iterdir()}
    (tmp_path / "crash").touch()
    assert "starting it again" in execute(tmp_path, f"paceline run {flags} --name r --save-every 5 -- train.py")
    assert {path.name: path.read_text() for path in (tmp_path / "out").iterdir()} == plain
    assert "train.py changed since the run began" in execute(tmp_path, "paceline run --resume runs/r", 2)


REFUSE = 'assert not os.path.exists("out"), "the output folder exists"'
REFUSING_SCRIPTS = {
    "before joining": SCRIPT.replace('shutil.rmtree("out", ignore_errors=True)', REFUSE),
    "after joining": SCRIPT.replace(
        'shutil.rmtree("out", ignore_errors=True)',
        f'import paceline\nif "alone" not in sys.argv: worker = paceline.join()\n'
        f'if "alone" in sys.argv or worker.process_rank == 0: {REFUSE}\n'
        f"else: time.sleep(1)",
    ),
}


@pytest.mark.parametrize("name", REFUSING_SCRIPTS)
def test_a_program_that_refuses_an_existing_output_folder_survives_a_kill(tmp_path, name):
    (tmp_path / "train.py").write_text(REFUSING_SCRIPTS[name])
    execute(tmp_path, "python train.py alone")
    plain = {path.name: path.read_text() for path in (tmp_path / "out").iterdir()}
    (tmp_path / "out").rename(tmp_path / "plain")
    (tmp_path / "crash").touch()
    assert "with that hidden" in execute(tmp_path, "paceline run --machines 2 --save-every 5 -- train.py")
    assert {path.name: path.read_text() for path in (tmp_path / "out").iterdir()} == plain


def test_a_script_that_catches_its_suspension_saves_no_model(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    (tmp_path / "slow").touch()
    with Terminal(tmp_path, "paceline run --workers 1 -- train.py") as run:
        run.wait_for((tmp_path / "training").exists)
        run.process.send_signal(signal.SIGTERM)
        run.expect_exit(75)
    assert not (tmp_path / "model.pt").exists()
