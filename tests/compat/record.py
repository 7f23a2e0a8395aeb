"""Record a release's public surface and small runs: `python tests/compat/record.py COMMIT`, from a clone's root.

The result, `releases/COMMIT/`, never changes afterwards. The code in this file must run on every release.
"""

import ast
import contextlib
import dataclasses
import importlib
import inspect
import json
import os
import pkgutil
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

DELETED_KEYS = ("main_process",)
"""The settings that only switched on what is now the default. Stored runs that have them must still resume."""

RELEASES = Path(__file__).resolve().parent / "releases"
WITH_FEATURES = ("5ff8729", "1477fc8f", "ccc97dfb", "de17ab3f")
"""The releases that `record_features.py` has recorded too."""

WITH_MACHINES = ("ccc97dfb", "de17ab3f")
"""The releases that `record_machines.py` has recorded too."""

WITH_HOSTS = ("de17ab3f",)
"""The releases that `record_hosts.py` has recorded too."""

CALLED_BY_PACELINE = ("paceline:Worker ", "paceline.engines.child:")
TWO_POSITIONAL_ORDERS = ("paceline:Job", "paceline.job:Job", "paceline:Worker.save")  # The releases differ; both work.
EXTRAS = ("huggingface", "keras", "lightning", "spark")
"""Recording needs these integrations' libraries. Each integration's own tests check its names."""

DOCUMENTED = {
    "cli": "policies_markdown main",
    "codecs.core": "Codec Form register",
    "engines.compare": "compare compare_methods",
    "engines.threads": "launch_threads",
    "exchange.core": "Contribution Exchange",
    "integrations.spark": "Partition TorchEstimator TorchModel check launch",
    "plan.pace": "Pace Quality",
    "policies.core": "Action Policy State merge register release",
    "presets": "PRESETS flags",
    "ray": "launch",
    "train.batch": "scale_lr warmup",
    "via": "KINDS Via",
}
RESUMED = {"servers": {"servers": 2}, "allreduce": {"via": "allreduce"}, "local": {"every": 2, "outer": "sgd:1.0"}}


def parameters(thing):
    """Return the parameter names of a function or class, in order; keyword-only ones start with a star."""
    if not (inspect.isfunction(thing) or (inspect.isclass(thing) and inspect.isfunction(thing.__init__))):
        return []
    found = inspect.signature(thing).parameters.values()
    return ["*" * (p.kind is p.KEYWORD_ONLY) + p.name for p in found if p.kind not in (p.VAR_KEYWORD, p.VAR_POSITIONAL)]


def surface():
    """Yield `module:name parameter...` for everything in an `__all__`, the docs, `errors` and `costs`."""
    root = Path(paceline.__file__).parent
    for file in sorted(root.rglob("*.py")):
        short = ".".join(file.relative_to(root).with_suffix("").parts).removesuffix("__init__").rstrip(".")
        names, source = DOCUMENTED.get(short, "").split(), file.read_text()
        if short.startswith(("errors", "costs.")):
            names += [node.name for node in ast.parse(source).body if getattr(node, "name", "_")[0] != "_"]
        if names or "\n__all__" in source:
            module = importlib.import_module(f"paceline.{short}".rstrip("."))
            for name in sorted({*names, *getattr(module, "__all__", ())}):
                if (thing := getattr(module, name, None)) is None:
                    continue
                members = vars(thing).items() if inspect.isclass(thing) else ()
                for path, item in [(name, thing), *((f"{name}.{key}", v) for key, v in members if key[0] != "_")]:
                    yield " ".join([f"{module.__name__}:{path}", *parameters(item)])


def broken_names(release, extra=None):
    """Return a release's names that are gone or have lost parameters: the core's, or an optional integration's."""
    broken = []
    for line in (RELEASES / release / "surface.txt").read_text().splitlines():
        path, *old = (word for word in line.split() if word.lstrip("*") not in DELETED_KEYS)
        if path.partition(":Job.")[2] in DELETED_KEYS:
            continue
        integration = re.match(rf"paceline\.integrations\.({'|'.join(EXTRAS)})[.:]", path)
        if extra != (integration[1] if integration else None):
            continue
        try:
            new = parameters(pkgutil.resolve_name(path))
        except AttributeError, ImportError:
            broken.append(path)
            continue
        positional = [name for name in old if name[0] != "*" and path not in TWO_POSITIONAL_ORDERS]
        missing = {name.lstrip("*") for name in old} - {name.lstrip("*") for name in new}
        if not line.startswith(CALLED_BY_PACELINE) and (missing or new[: len(positional)] != positional):
            broken.append(f"{line} is now {' '.join(new)}")
    return broken


def flags(app, prefix=()):
    """Yield `command... --flag` for every option of the command line."""
    for name in app:
        if not name.startswith("-"):
            yield from flags(app[name], (*prefix, name))
    if prefix and app.default_command:
        for argument in app.assemble_argument_collection():
            yield from (" ".join([*prefix, flag]) for flag in argument.names if flag.startswith("--"))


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
    from paceline.cli import app

    out.mkdir(parents=True)
    (out / "surface.txt").write_text("\n".join(surface()) + "\n")
    (out / "flags.txt").write_text("\n".join(sorted(flags(app))) + "\n")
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
