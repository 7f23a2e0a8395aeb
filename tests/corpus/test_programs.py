"""Whole programs with the habits of public ones give the plain command's results on machines that share no disk."""

import os
import shutil
import signal
import sys
from pathlib import Path

import pytest
import torch

from tests.support.terminals import Terminal, execute

pytestmark = pytest.mark.timeout(900)


class Project:
    """One program, in a folder for the plain command and in one for each machine."""

    def __init__(self, folder, program):
        self.plain, self.first, self.second = (folder / name for name in ("plain", "first", "second"))
        self._command = f"python {program}.py"
        for each in (self.plain, self.first, self.second):
            each.mkdir()
            shutil.copy(Path(__file__).with_name("programs") / f"{program}.py", each)
        # Of the corpus's libraries, only diffusers can be imported without the preparations of the recipes.
        (libraries := folder / "site-packages").mkdir()
        for each in Path(sys.prefix, "corpus").glob("diffusers*"):
            (libraries / each.name).symlink_to(each)
        path = os.pathsep.join(filter(None, [str(libraries), os.environ.get("PYTHONPATH")]))
        self._variables = {"PYTHONPATH": path, "HF_HUB_OFFLINE": "1"}

    def run_plainly(self, **variables):
        execute(self.plain, self._command, JOURNAL="journal", **self._variables, **variables)

    def run(self, settings, stop_at="", **variables):
        """Return the first machine's output. With `stop_at`, press Ctrl-C once that file exists."""
        variables |= self._variables | {"JOURNAL": str(self.first / "journal")}
        start = "" if "--resume" in settings else f"--listen 127.0.0.1:0 --name r -- {self._command}"
        invitation = self.first / "runs/r/invitation"
        with Terminal(self.first, f"paceline run {settings} {start}", **variables) as run:
            run.wait_for(invitation.exists)
            with Terminal(self.second, f"paceline join {invitation}", **variables) as joined:
                if stop_at:
                    run.wait_for((self.first / stop_at).exists)
                    run.process.send_signal(signal.SIGINT)
                said = run.expect_exit(130 if stop_at else 0)
                self.joined_code = joined.process.wait(60)
        return said

    def assert_same_results(self):
        found, expected = (
            {path.name: torch.load(path) for path in folder.glob("out/*.result")} for folder in (self.first, self.plain)
        )
        assert expected
        torch.testing.assert_close(found, expected, rtol=0, atol=1e-4)
        if (self.plain / "journal").exists():
            assert (self.first / "journal").read_text() == (self.plain / "journal").read_text()


@pytest.mark.parametrize(
    ("program", "settings"),
    [
        ("denoiser", "--pipeline 2"),
        ("classifier", "--pipeline 2"),
        ("autoencoder", "--turns 1,1"),
    ],
)
def test_a_program_runs_to_its_last_line(tmp_path, program, settings):
    project = Project(tmp_path, program)
    project.run_plainly()
    project.run(f"--machines 2 {settings}")
    assert project.joined_code == 0
    project.assert_same_results()


def test_an_average_survives_ctrl_c(tmp_path):
    project = Project(tmp_path, "denoiser")
    project.run_plainly()
    project.run("--machines 2 --shares 1,1", stop_at="out/preview-3.result", STEP_S="1")
    project.run("--resume runs/r")
    # Training goes on while the checkpoint is written, and the resumed run repeats and logs those steps.
    journal = project.first / "journal"
    journal.write_text("".join(dict.fromkeys(journal.read_text().splitlines(keepends=True))))
    project.assert_same_results()


def test_a_program_finds_its_latest_checkpoint_on_the_first_disk(tmp_path):
    project = Project(tmp_path, "denoiser")
    project.run_plainly(EPOCHS="2")
    shutil.copytree(project.plain, project.first, dirs_exist_ok=True)
    project.run_plainly(LATEST="1")
    project.run("--machines 2 --shares 1,1", LATEST="1")
    project.assert_same_results()


@pytest.mark.parametrize(
    ("settings", "variables"), [("--machines 2 --turns 1,1", {"POWER_CUT": "1"}), ("--workers 2", {"ROWS": "2"})]
)
def test_the_second_machine_may_fail_after_training(tmp_path, settings, variables):
    project = Project(tmp_path, "classifier")
    project.run_plainly()
    project.run(settings, **variables)
    assert project.joined_code != 0
    project.assert_same_results()
