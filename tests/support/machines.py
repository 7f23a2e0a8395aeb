"""Start `paceline` commands as a user does, each machine in a folder of its own, and end them all afterwards."""

import contextlib
import os
from pathlib import Path

import torch

import paceline
from paceline.store.checkpoints import checkpoint_folder
from tests.scripts import left_running
from tests.support.models import HANGS_S, wait_for
from tests.support.warm_python import WarmPython

TARGET = "tests.scripts.left_running:train"


class Machines(contextlib.ExitStack):
    """The run is `runs/r` on the machine "server", and it dawdles until `hurry` is called."""

    def __init__(self, root):
        super().__init__()
        self.root, self.folder = root, root / "server" / "runs" / "r"
        (root / "slow").touch()

    def start(self, machine, *words, log="output", terminal=None, **variables):
        (folder := self.root / machine).mkdir(exist_ok=True)
        env = os.environ | {"PYTHONPATH": str(Path(__file__).parents[2])} | variables
        with (folder / log).open("ab") as file:
            process = WarmPython(words, file if terminal is None else terminal, folder, env)
        self.callback(lambda: (folder / log).exists() and print(f"--- {machine}\n{self.output(machine, log)}"))
        self.callback(process.wait, HANGS_S)
        self.callback(process.kill)
        return process

    def command(self, name, *flags, **more):
        own = ["--name", "r", "--threads", 1, "--lease-s", 1000, "--args.place", self.root]
        return self.start("server", "-m", "paceline", name, TARGET, *own, *flags, **more)

    def serve(self, *flags, **more):
        process = self.command("serve", *flags, **more)
        self.read_invitation(self.folder)
        return process

    def read_invitation(self, folder):
        self.invitation = wait_for(lambda: (folder / "invitation").exists() and (folder / "invitation").read_text())

    def join(self, machine, *flags, **more):
        return self.start(machine, left_running.__file__, *flags, PACELINE_INVITATION=self.invitation, **more)

    def output(self, machine, log="output"):
        return (self.root / machine / log).read_text()

    def wait_until_training(self, workers=1):
        wait_for(lambda: all((self.root / f"slow-{rank}").exists() for rank in range(workers)))

    def hurry(self):
        (self.root / "slow").unlink()

    def assert_resumes_exactly(self, folder, **settings):
        """The run must end with the weights of one that was never stopped."""
        assert left_running.SLOW_FROM <= saved_updates(folder) < left_running.EPOCHS * left_running.BATCHES
        self.hurry()
        resumed = paceline.launch(TARGET, resume=folder, listen="", progress=False)
        self.assert_uninterrupted_result(resumed, **settings)

    def assert_uninterrupted_result(self, run, **settings):
        own = {"runs": self.root / "whole", "threads": 1, "lease_s": 1000, "args": run.job.args}
        whole = paceline.launch(TARGET, progress=False, **own, **settings)
        torch.testing.assert_close(dict(run.weights()), dict(whole.weights()), rtol=0, atol=0)


def saved_updates(folder):
    """Return the update of the newest checkpoint, or 0."""
    numbers = checkpoint_folder.committed(folder)
    with contextlib.suppress(paceline.errors.SaveError, IndexError):  # It may be pruned meanwhile.
        return sum(checkpoint_folder.load(checkpoint_folder.folder_of(folder, numbers[0])).manifest.versions)
    return 0
