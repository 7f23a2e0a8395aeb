"""Record a release's split models, federation and library loops: `python tests/compat/record_features.py COMMIT`.

The result, `releases/COMMIT/features.tar.xz`, never changes afterwards. It includes the keys of a federation that only
ever listened on loopback, because they are a part of the stored format.
"""

import contextlib
import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import torch
from safetensors.torch import save_file
from torch import nn
from torch.utils.data import DataLoader

import paceline
from paceline import federated
from tests.compat import record

SPLIT = {"fsdp": {"workers": 1, "fsdp": 2, "via": "allreduce"}, "pipeline": {"workers": 1, "pipeline": 2}}
POOLED = {"machines": 2, "pipeline": 2}
"""Each machine saves its own stage, which makes a checkpoint of format 4."""

LIBRARIES = ("trainer", "accelerate", "lightning")
SITES = ("a", "b")
FEDERATION = {"algorithm": "scaffold", "local_layers": ["2.*"], "sites": SITES}
"""With these settings, each site stores control variates and a layer of its own."""

ROWS = torch.arange(200.0).sin().view(40, 5)
SAVED_AT, INTERRUPTED_AT = 7, 12
"""An epoch has 5 steps, so the only checkpoint lies within the second."""


def build(*middle):
    """Return the model. Outside the recording its weights differ, so that a test cannot pass by training again."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4), nn.Linear(4, 4), *middle)
    if not Path("recording").exists():
        nn.init.zeros_(model[0].weight)
    return model


def loss_of(model, rows):
    return (model(rows[:, :4]) - rows[:, 4:]).square().mean()


def interrupt(step):
    if step == INTERRUPTED_AT and Path("crash").exists():
        raise RuntimeError("interrupted on purpose")


def train(worker):
    model, loader = build(), DataLoader(ROWS, 8 // worker.data_world, shuffle=True)
    model, optimizer, loader = worker.prepare(model, torch.optim.Adam(model.parameters(), lr=0.01), loader)
    for _ in range(3):
        for rows in loader:
            loss_of(model, rows).backward()
            optimizer.step()
            optimizer.zero_grad()
            interrupt(worker.version)


def train_site(worker):
    # The sites are threads, which share PyTorch's random state.
    model = nn.Sequential(nn.Linear(4, 4), nn.Tanh(), nn.Linear(4, 1))
    for each in model.parameters():
        each.data = torch.arange(each.numel()).cos().view_as(each) / 2
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    model, optimizer, loader = worker.prepare(model, optimizer, DataLoader(worker.data, 5))
    for _ in worker.epochs(1):
        for rows in loader:
            loss_of(model, rows).backward()
            optimizer.step()
            optimizer.zero_grad()


def federate(folder, **settings):
    """Run a server and two sites, whose folders are in `folder`. Return each site's model file."""

    def join(site, rows):
        given = {"data": rows, "folder": folder / f"{site}.site", "address": server.address, "reconnect_s": 10}
        return federated.join(train_site, server.key(site), seed=0, **given)

    with ThreadPoolExecutor() as pool, federated.serve(listen="127.0.0.1:0", progress=False, **settings) as server:
        files = dict(zip(SITES, pool.map(join, SITES, ROWS.split(25)), strict=True))
        server.wait()
    return files


def store_interrupted(name, function, **settings):
    save_file(paceline.launch(function, runs="whole", **settings).weights(), f"runs/{name}.safetensors")
    Path("crash").touch()
    with contextlib.suppress(paceline.PacelineError):
        paceline.launch(function, name=name, save_every=SAVED_AT, **settings)
    Path("crash").unlink()


def store(out):
    from tests.compat import record_features
    from tests.integrations import released_scripts

    Path("recording").touch()
    Path("runs").mkdir()
    for name, settings in SPLIT.items():
        store_interrupted(name, record_features.train, **settings)
    if hasattr(paceline.Job, "machines"):
        store_interrupted("machines", record_features.train, **POOLED)
    for name in LIBRARIES:
        store_interrupted(name, getattr(released_scripts, f"with_{name}"), workers=2)
    for site, file in federate(Path("whole"), runs="whole", rounds=4, **FEDERATION).items():
        shutil.copy(file, f"runs/site-{site}.safetensors")
    federate(Path("runs"), name="federation", rounds=2, **FEDERATION)
    save_file(federated.FederatedRun("runs/federation").weights(), "runs/federation-halfway.safetensors")
    record.pack(out / "features.tar.xz")


if __name__ == "__main__":
    record.in_release(store, __file__)
