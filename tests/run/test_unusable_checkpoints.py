"""A restart that cannot continue from its checkpoint begins from the start. A resume stops with the cause instead."""

from pathlib import Path

import pytest
import torch

from paceline.store.checkpoints import checkpoint_folder
from tests.support.warm_python import run_warm

SCRIPT = """
import glob, os, signal, time, torch, paceline

def crash_once():
    if os.path.exists("crash") and not worker.process_rank:
        os.remove("crash")
        deadline_s = time.monotonic() + {wait_s}
        while not glob.glob("runs/r/cuts/*/manifest.json") and time.monotonic() < deadline_s:
            time.sleep(0.01)
        os.kill(os.getpid(), signal.SIGKILL)

def train(x):
    (-model(x).mean()).backward()  # Each step adds 1 to the weight.
    optimizer.step()
    optimizer.zero_grad()
    if model.weight.item() == 10:
        crash_once()

worker = paceline.join()
model = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(model.weight)
optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
loader = torch.utils.data.DataLoader(torch.ones(8, 1), 2)
{loop}
torch.save(model.state_dict(), "model.pt")
"""

LOOPS = {
    "counts its steps": """
model, optimizer, loader = worker.prepare(model, optimizer, loader)
batches = iter(loader)
for step in range(12):
    if (x := next(batches, None)) is None:
        batches = iter(loader)
        x = next(batches)
    train(x)
""",
    "reads an epoch's last batch": """
model, optimizer, loader = worker.prepare(model, optimizer, loader)
for epoch in range(3):
    for x in loader:
        train(x)
    print(x.mean())
""",
    "has two phases": """
for epochs in (2, 1):
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    model, optimizer, prepared = worker.prepare(model, optimizer, loader)
    for epoch in range(epochs):
        for x in prepared:
            train(x)
""",
    "gets no checkpoints": """
model, optimizer = worker.prepare(model, optimizer)
for step in range(12):
    train(torch.ones(2, 1))
""",
}

# Both machines find that the checkpoint is unusable. This lets the leader hear it from the other machine first.
LOOPS["counts its steps behind the other machine"] = """
from paceline.train.resume import script_loops
if not worker.process_rank:
    check = script_loops.check_counters
    script_loops.check_counters = lambda saved: (time.sleep(1), check(saved))
""" + LOOPS["counts its steps"]


def run(folder: Path, *words: str) -> tuple[int, str]:
    done = run_warm(["-m", "paceline", "run", *words], timeout_s=300, cwd=folder)
    return done.returncode, done.stdout + done.stderr


def crash(folder: Path, loop: str, *settings: str) -> tuple[int, str]:
    saves = loop != "gets no checkpoints"
    (folder / "train.py").write_text(SCRIPT.format(loop=LOOPS[loop], wait_s=60 * saves))
    (folder / "crash").touch()
    interval = ["--save-every", "5"] if saves else []
    return run(folder, "--name", "r", "--threads", "1", *interval, *settings, "--", "python", "train.py")


@pytest.mark.timeout(400)
@pytest.mark.parametrize(
    ("loop", "mode"),
    [
        ("counts its steps", "--machines"),
        ("counts its steps behind the other machine", "--machines"),
        ("reads an epoch's last batch", "--workers"),
        ("has two phases", "--machines"),
        ("gets no checkpoints", "--machines"),
    ],
)
def test_a_killed_run_finishes_unattended(loop: str, mode: str, tmp_path: Path) -> None:
    settings = (
        ["--machines", "2", "--turns", "1,1"] if mode == "--machines" else ["--workers", "1", "--via", "allreduce"]
    )
    code, said = crash(tmp_path, loop, *settings)
    assert code == 0, said
    assert not (tmp_path / "crash").exists()
    assert torch.load(tmp_path / "model.pt")["weight"].item() == 12
    assert ("from the beginning" in said) == (loop != "has two phases"), said
    assert not list((tmp_path / "runs").glob("*.safetensors")), said  # The run goes on, so nothing needs a rescue.


@pytest.mark.timeout(400)
def test_a_resume_stops_with_the_cause_and_keeps_the_checkpoint(tmp_path: Path) -> None:
    assert crash(tmp_path, "counts its steps", "--workers", "1", "--on-failure", "stop")[0]
    saved = checkpoint_folder.committed(tmp_path / "runs/r")
    code, said = run(tmp_path, "--resume", "runs/r", "--on-failure", "restart")
    assert code == 2, said
    assert "`for step in ...`" in said
    assert checkpoint_folder.committed(tmp_path / "runs/r") == saved
