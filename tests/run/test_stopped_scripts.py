"""The code after a training loop never runs in a run that the user has stopped."""

import signal
import textwrap

import pytest

import paceline
from tests.support.terminals import Terminal, execute

pytestmark = pytest.mark.timeout(600)

SCRIPT = """
import itertools, pathlib, time
import torch
import paceline

def step(batch):
    model(batch).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    if worker.version > 2:
        pathlib.Path("training").touch()
        time.sleep(0.1)

model = torch.nn.Linear(4, 4)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
loader = torch.utils.data.DataLoader(torch.randn(8000, 4), 4)
with paceline.join() as worker:
    model, optimizer, loader = worker.prepare(model, optimizer, loader)
{loop}
pathlib.Path("published").touch()
"""
LAST_EPOCH = "for batch in loader: step(batch)"
COUNTED_STEPS = "batches = iter(loader)\nfor _ in worker.steps(2000): step(next(batches))"
BREAK_ON_STOP = "for batch in loader:\n    step(batch)\n    if worker.stopped: break"
CAUGHT = "try:\n    for batch in loader: step(batch)\nexcept (KeyboardInterrupt, Exception): pass"


def write(folder, loop):
    (folder / "train.py").write_text(SCRIPT.format(loop=textwrap.indent(loop, "    ")))


@pytest.mark.parametrize(
    ("loop", "flags", "number", "code"),
    [
        (LAST_EPOCH, "--machines 2", signal.SIGINT, 130),
        (COUNTED_STEPS, "--workers 1", signal.SIGINT, 130),
        (BREAK_ON_STOP, "--workers 1 --save-every 0", signal.SIGTERM, 143),
        (CAUGHT, "--workers 1", signal.SIGINT, 130),
    ],
    ids=["last epoch", "counted steps", "break on stop", "caught"],
)
def test_a_stopped_script_ends_inside_its_loop(tmp_path, loop, flags, number, code):
    write(tmp_path, loop)
    with Terminal(tmp_path, f"paceline run --name r {flags} -- train.py") as run:
        run.wait_for((tmp_path / "training").exists)
        run.process.send_signal(number)
        assert "Traceback" not in run.expect_exit(code)
    assert not (tmp_path / "published").exists()
    assert paceline.Run(tmp_path / "runs/r").weights()


def test_the_scripts_own_stop_is_an_ordinary_end(tmp_path):
    write(tmp_path, "for _ in worker.epochs(3):\n    for batch in loader: worker.stop(); step(batch)\nprint('final')")
    assert "final" in execute(tmp_path, "paceline run --workers 1 -- train.py")
    assert (tmp_path / "published").exists()
