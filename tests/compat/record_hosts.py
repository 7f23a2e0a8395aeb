"""Record a release's ranges, compressed sums and runs over ssh: `python -m tests.compat.record_hosts COMMIT`.

It needs root and sshd. The result, `releases/COMMIT/hosts.tar.xz`, never changes afterwards.
"""

import os
import shutil
import sysconfig
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader

from paceline.links.emulation import namespaces
from tests.compat import record
from tests.compat.record_features import ROWS, SAVED_AT, interrupt, loss_of, store_interrupted
from tests.support.ssh_server import ALIAS, SshServer
from tests.support.terminals import execute

COMMANDS = {
    "range": "--machines 1:2 --shares 1,1 --main-process first",
    "hosts": f"--hosts {ALIAS} --shares 1,1 --main-process all",
}
"""The flags of each stored `paceline run`."""

PROGRAM = """
import os, torch, paceline

torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Linear(4, 4))
if "RECORDING" not in os.environ:  # A test must not pass by training again.
    torch.nn.init.zeros_(model[0].weight)
loader = torch.utils.data.DataLoader(torch.arange(200.0).sin().view(40, 5), 8, shuffle=True)
worker = paceline.join()
model, optimizer, loader = worker.prepare(model, torch.optim.Adam(model.parameters(), lr=0.01), loader)
for epoch in range(3):
    for rows in loader:
        (model(rows[:, :4]) - rows[:, 4:]).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        if worker.version == 12 and "CRASH" in os.environ:
            raise RuntimeError("interrupted on purpose")
"""
"""The project's `train.py`. The `COMMANDS` have run it in a folder beside `runs`."""


def train(worker):
    """A plain loop whose middle layer is large enough to be compressed."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 32), nn.Linear(32, 32), nn.Linear(32, 4))
    if not Path("recording").exists():  # A test must not pass by training again.
        nn.init.zeros_(model[0].weight)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    model, optimizer, loader = worker.prepare(model, optimizer, DataLoader(ROWS, 4, shuffle=True))
    for _ in range(3):
        for index, rows in enumerate(loader):
            (loss_of(model, rows) / 2).backward()
            if index % 2:
                optimizer.step()
                optimizer.zero_grad()
                interrupt(worker.version)


def make_project(folder):
    """Write the project of the `COMMANDS` into `folder`, and return its path."""
    project = folder / "project"
    project.mkdir()
    (project / "train.py").write_text(PROGRAM)
    return project


def store_commands():
    project = make_project(Path.cwd())
    shared = {"RECORDING": "1", "PYTHONPATH": os.environ["PYTHONPATH"]}
    with namespaces.star(2, 1e9) as (here, there), SshServer(there, namespaces.address(1), shared) as server:
        variables = shared | {"PATH": os.pathsep.join([sysconfig.get_path("scripts"), server.path])}
        for name, flags in COMMANDS.items():
            run = f"python -m paceline run {flags} --name {name}"
            interrupted = f"{run} --runs ../runs --save-every {SAVED_AT} -- python train.py"
            with namespaces.inside(here):
                execute(project, f"{run} --runs ../whole -- python train.py", **variables)
                execute(project, interrupted, code=1, CRASH="1", **variables)
            shutil.copy(f"whole/{name}/model.safetensors", f"runs/{name}.safetensors")
            Path(f"runs/{name}/credentials").unlink()  # A resume makes new ones.


def store(out):
    from tests.compat import record_hosts

    Path("recording").touch()
    Path("runs").mkdir()
    store_commands()
    store_interrupted("compressed", record_hosts.train, machines=2, shares=[1, 1], codec="2bit")
    record.pack(out / "hosts.tar.xz")


if __name__ == "__main__":
    record.in_release(store, __file__)
