"""`paceline run` and `join --fetch` from a wheel, on two hosts with latency. The second host has an empty folder."""

import signal
import sys
import sysconfig
from pathlib import Path

import torch

from paceline.links.emulation import namespaces
from tests.cluster.host import ROOT
from tests.run.test_run_command import LOOP
from tests.support.terminals import Terminal, execute


def install_wheel(folder: Path) -> Path:
    """Return the command of a new environment. It borrows this one's libraries, but not its editable paceline."""
    execute(folder, f"{sys.executable} -m pip wheel --quiet --no-deps {ROOT}")
    execute(folder, f"{sys.executable} -m venv --without-pip env")
    execute(folder, f"{sys.executable} -m pip --python env/bin/python install --no-deps {next(folder.glob('*.whl'))}")
    (next(folder.glob("env/lib/*/site-packages")) / "libraries.pth").write_text(sysconfig.get_path("purelib"))
    return folder / "env/bin/paceline"


def test_ctrl_c_and_a_resume_end_with_the_plain_weights(tmp_path):
    paceline, here, there = install_wheel(tmp_path), tmp_path / "here", tmp_path / "there"
    here.mkdir()
    there.mkdir()
    (here / "loop.py").write_text(LOOP + "print(paceline.__file__)")
    (here / ".env").write_text("TOKEN=secret")
    invitation = here / "runs/r/invitation"
    start = "--machines 2 --pipeline 2 --listen 0.0.0.0:7000 --offer-project --name r -- python loop.py"
    with namespaces.star(2, 1e8, [0.02, 0.02]) as hosts:
        for words, join, code in ((start, "--fetch --yes", 130), ("--resume runs/r", "--fetch", 0)):
            with namespaces.inside(hosts[0]), Terminal(here, f"{paceline} run {words}", PYTHONPATH="") as run:
                run.wait_for(invitation.exists)
                if code:
                    (here / "slow").touch()
                variables = {"PACELINE_INVITATION": invitation.read_text(), "PYTHONPATH": ""}
                with namespaces.inside(hosts[1]), Terminal(there, f"{paceline} join {join}", **variables) as joiner:
                    if code:
                        run.wait_for((here / "training").exists)
                        run.process.send_signal(signal.SIGINT)
                    # A stopped program does not reach its last line, which prints where paceline is installed.
                    assert (str(tmp_path / "env") in run.expect_exit(code)) == (not code)
                    joiner.expect_exit(code)
            (here / "slow").unlink(missing_ok=True)
    execute(here, "python loop.py alone")
    torch.testing.assert_close(torch.load(here / "shared.pt"), torch.load(here / "alone.pt"), rtol=0, atol=1e-5)
    assert len(list(there.glob("*/loop.py"))) == 1
    assert not any(there.rglob(".env"))
