"""A library's running average of the weights survives Ctrl-C and `--resume` on machines with their own folders."""

import shutil
import signal
from pathlib import Path

import pytest
import torch

from tests.support.terminals import Terminal, execute

pytestmark = pytest.mark.timeout(900)

LIBRARY = """
__file__ = "site-packages/averaging.py"  # This makes it count as installed.

class Average:
    def __init__(self, model): self.values = [each.detach().clone() for each in model.parameters()]
    def add(self, model): [value.lerp_(each.detach(), 0.1) for value, each in zip(self.values, model.parameters())]
    def state_dict(self): return {"values": self.values}
    def load_state_dict(self, state): self.values = state["values"]
"""


@pytest.mark.parametrize(
    ("library", "way"), [("accelerate", "--pipeline 2"), ("trainer", "--turns 1,1"), ("lightning", "--pipeline 2")]
)
def test_every_machine_ends_with_the_plain_commands_average(tmp_path, library, way):
    here, there = tmp_path / "here", tmp_path / "there"
    for folder in (here, there):
        folder.mkdir()
        shutil.copy(Path(__file__).with_name("programs") / "with_average.py", folder)
        (folder / "averaging.py").write_text(LIBRARY)
    execute(here, f"python with_average.py {library} plain.pt")
    invitation = here / "runs/r/invitation"
    start = f"paceline run --machines 2 {way} --listen 127.0.0.1:0 --name r -- with_average.py {library} average.pt"
    for command, variables, code in ((start, {"PAUSE": "1"}, 130), ("paceline run --resume runs/r", {}, 0)):
        with Terminal(here, command, **variables) as run:
            run.wait_for(invitation.exists)
            with Terminal(there, f"paceline join {invitation}") as joiner:
                if code:
                    run.wait_for((here / "midway").exists)
                    run.process.send_signal(signal.SIGINT)
                assert "not saved" not in run.expect_exit(code) + joiner.expect_exit(code)
    for folder in (here, there):
        torch.testing.assert_close(torch.load(folder / "average.pt"), torch.load(here / "plain.pt"), rtol=0, atol=1e-5)
