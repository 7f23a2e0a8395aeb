"""Record small runs of a release: `python tests/compat/record.py COMMIT`, from a clone's root.

The result, `releases/COMMIT/`, never changes afterwards. The code in this file must run on every release.
"""

import contextlib
import dataclasses
import json
import os
import platform
import re
import shutil
import socket
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

import torch
from safetensors.torch import save_file

import paceline

RELEASES = Path(__file__).resolve().parent / "releases"
WITH_FEATURES = ("5ff8729", "1477fc8f", "ccc97dfb", "de17ab3f")
"""The releases that `record_features.py` has recorded too."""

WITH_MACHINES = ("ccc97dfb", "de17ab3f")
"""The releases that `record_machines.py` has recorded too."""

WITH_HOSTS = ("de17ab3f",)
"""The releases that `record_hosts.py` has recorded too."""

RESUMED = {"servers": {"servers": 2}, "allreduce": {"via": "allreduce"}, "local": {"every": 2, "outer": "sgd:1.0"}}


def train(worker):
    torch.manual_seed(0)
    ids = torch.arange(32) % 7
    first = paceline.nn.Embedding(7, 3, name="rows") if worker.args.get("table") else torch.nn.Embedding(7, 3)
    model = torch.nn.Sequential(first, torch.nn.Linear(3, 1))
    loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(ids, ids.float().sin()), batch_size=4)
    model, optimizer, loader = worker.prepare(model, torch.optim.Adam(model.parameters(), lr=0.01), loader)
    for epoch in range(8):
        if epoch == 6 and os.path.exists("crash"):
            raise RuntimeError("interrupted on purpose")
        for x, y in loader:
            (model(x)[:, 0] - y).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()


def store_runs():
    run = paceline.launch(train, name="finished", servers=2, args={"table": True})
    ids, rows = run.table("rows")
    save_file({**run.weights(), "ids": torch.from_numpy(ids), "rows": rows}, "runs/finished.safetensors")
    Path("runs/metrics.json").write_text(json.dumps(run.metrics))
    shutil.copy(Path(paceline.__file__).parent / "costs/profiles/cpu-host.toml", "runs/profile.toml")
    if any(field.name == "save_every" for field in dataclasses.fields(paceline.Job)):
        for name, settings in RESUMED.items():
            save_file(paceline.launch(train, runs="whole", **settings).weights(), f"runs/{name}.safetensors")
            Path("crash").touch()
            with contextlib.suppress(paceline.PacelineError):
                paceline.launch(train, name=name, save_every=3, keep=1, **settings)
            Path("crash").unlink()


def record(out):
    out.mkdir(parents=True)
    store_runs()
    pack(out / "runs.tar.xz")


def pack(path):
    """Archive the folder `runs`, without this machine's paths and name."""
    private = [os.getcwd(), sys.prefix, sys.base_prefix, str(RELEASES.parents[2]), platform.platform()]
    pattern = "|".join([*map(re.escape, private), f'(?<="){re.escape(socket.gethostname())}(?=[":])'])
    with tarfile.open(path, "x:xz") as archive:
        for file in sorted(filter(Path.is_file, Path("runs").rglob("*"))):
            if file.suffix in (".json", ".jsonl", ".toml", ".log"):
                file.write_text(re.sub(pattern, "recorded", file.read_text()))
            archive.add(file)


def unpack(release, archive, folder):
    """Extract an archive of a release into `folder`, and return its `runs`."""
    with tarfile.open(RELEASES / release / f"{archive}.tar.xz") as opened:
        opened.extractall(folder, filter="data")
    return folder / "runs"


def in_release(function, file):
    """Run the script `file` again on the package of the commit in `sys.argv`. There, call `function(folder)`."""
    if Path(paceline.__file__).parent.parent == Path.cwd() and not Path(".git").exists():
        function(RELEASES / sys.argv[1])
        return
    with tempfile.TemporaryDirectory() as folder:
        source = subprocess.check_output(["git", "archive", sys.argv[1], "paceline"])
        subprocess.run(["tar", "-x"], input=source, cwd=folder, check=True)
        paths = [folder, str(RELEASES.parents[2]), os.environ.get("PYTHONPATH")]
        environment = os.environ | {"PYTHONPATH": os.pathsep.join(filter(None, paths))}
        command = [sys.executable, Path(file).resolve(), sys.argv[1]]
        subprocess.run(command, cwd=folder, env=environment, check=True, timeout=3600)


if __name__ == "__main__":
    in_release(record, __file__)
