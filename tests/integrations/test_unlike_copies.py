"""A program gives the first machine's result, also if a setting or the clock differs on another machine."""

import shutil
from pathlib import Path

import pytest
import torch

from tests.support.terminals import Terminal, execute

pytestmark = pytest.mark.timeout(900)

PROGRAM = Path(__file__).parent / "programs/unlike_copies.py"
ALONE = "first.txt is missing"


def run_both_ways(tmp_path, arguments):
    """Compare two machines with the plain command, and return what the run has printed."""
    plain, first, second = (tmp_path / name for name in ("plain", "first", "second"))
    for folder in (plain, first, second):
        folder.mkdir()
        shutil.copy(PROGRAM, folder)
    (plain / "first.txt").touch()
    (first / "first.txt").touch()
    command = f"python unlike_copies.py {arguments}"
    execute(plain, command)
    invitation = first / "runs/r/invitation"
    with Terminal(first, f"paceline run --machines 2 --turns 1,1 --listen 127.0.0.1:0 --name r -- {command}") as run:
        run.wait_for(invitation.exists)
        with Terminal(second, f"paceline join {invitation}") as joiner:
            said = run.expect_exit(0)
            joiner.expect_exit(0)
    torch.testing.assert_close(torch.load(first / "weights.pt"), torch.load(plain / "weights.pt"), rtol=0, atol=1e-6)
    return said


@pytest.mark.parametrize("arguments", ["trainer 2", "trainer -2", "lightning 2", "lightning -2", "accelerate 4"])
def test_a_decision_by_the_clock_follows_the_first_machine(tmp_path, arguments):
    assert ALONE not in run_both_ways(tmp_path, arguments)


@pytest.mark.parametrize("arguments", ["trainer-smoothing 0", "accelerate-smoothing 0", "accelerate-break -2"])
def test_the_first_machine_finishes_alone_if_the_other_trains_something_else(tmp_path, arguments):
    assert ALONE in run_both_ways(tmp_path, arguments)


def test_the_first_machine_may_leave_its_loop_before_the_other(tmp_path):
    run_both_ways(tmp_path, "accelerate-break 4")
