"""Record what a release stores for federations: `python -m tests.compat.record_federation COMMIT`.

The result, `releases/COMMIT/federation.tar.xz`, never changes afterwards. It includes the keys of an enrolment that
only ever listened on loopback, because they are a part of the stored format.
"""

import contextlib
import json
import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import torch
from safetensors.torch import save_file
from torch import nn
from torch.utils.data import DataLoader

from paceline import federated
from paceline.errors import TrainError
from tests.compat import record

ROWS = torch.arange(240.0).sin().view(48, 5) + torch.arange(48.0).view(48, 1) / 20
LABELS = [row % 3 for row in range(len(ROWS))]
STUDY_SITES, PRIVATE_SITES = ("a", "b"), ("p",)
STUDY = {"sites": STUDY_SITES, "local_layers": ["2.*"], "minimize": "loss", "schedule": {"lr": [0.1, 0.05, 0.02]}}
SIMULATION = {"rounds": 6, "min_clients": 3, "dropout": 0.25}
"""Some rounds of this simulation need a second attempt, before and after its pause in round 4."""
NOISE_MULTIPLIER = 5.0
NOISE = {"clip_norm": 1.0, "noise_multiplier": NOISE_MULTIPLIER}
PLAIN = {
    "sampled": {"clients_per_round": 3},
    "void": {"min_clients": 3, "dropout": 0.35},
    "poisson": {"sampling": "poisson", "clients_per_round": 2, "min_clients": 2},
    "uniform": {"algorithm": "scaffold"},
    "private-void": {"min_clients": 3, "dropout": 0.35, **NOISE},
    "private-whole": {"clients_per_round": 4, **NOISE},
    "private-fixed": {"clients_per_round": 1, **NOISE},
}


def train(worker):
    rows = ROWS[worker.data]
    worker.declare(columns=["a", "b", "c", "d", "y"], units={"a": "m"})
    rows = worker.statistics(rows).standardize(rows)
    if worker.round == 4 and not worker.evaluating and Path("crash").exists():
        raise OSError("interrupted on purpose")
    model = nn.Sequential(nn.Linear(4, 4), nn.Tanh(), nn.Linear(4, 1))
    for each in model.parameters():  # Sites in threads share PyTorch's random state.
        each.data = torch.arange(each.numel()).cos().view_as(each) / 2
    if not Path("recording").exists():  # A test must not pass by training again.
        nn.init.zeros_(model[0].weight)
    optimizer = torch.optim.SGD(model.parameters(), lr=worker.args.get("lr", 0.1), momentum=0.5)
    model, optimizer, loader = worker.prepare(model, worker.keep("optimizer", optimizer), DataLoader(rows, 5))
    for batch in loader:
        (model(batch[:, :4]) - batch[:, 4:]).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    if worker.evaluating:
        with worker.evaluate():
            worker.report(loss=(model(rows[:, :4]) - rows[:, 4:]).square().mean(), weight=len(rows))


def train_privately(worker):
    """Take one step with Opacus's noise, on all rows."""
    from opacus import PrivacyEngine

    model = nn.Linear(5, 1)
    private = PrivacyEngine().make_private(
        module=model,
        optimizer=torch.optim.SGD(model.parameters(), lr=0.1),
        data_loader=DataLoader(torch.utils.data.TensorDataset(ROWS), len(ROWS)),
        noise_multiplier=NOISE_MULTIPLIER,
        max_grad_norm=1.0,
    )
    model, optimizer, loader = worker.prepare(*private)
    for (batch,) in loader:
        model(batch).sum().backward()
        optimizer.step()


def study(function, sites, /, folder, **settings):
    """Run a server and its sites, with the enrolment and the sites' folders in `folder`. Return their model files."""

    def join(site, rows):
        given = {"data": rows, "folder": folder / f"{site}.site", "address": server.address, "reconnect_s": 60}
        limits = federated.Limits(allow={"args.lr": "0..1"})
        return federated.join(function, server.key(site), seed=0, limits=limits, **given)

    settings |= {"enrolment": folder / "consortium", "listen": "127.0.0.1:0", "progress": False}
    with ThreadPoolExecutor() as pool, federated.serve(**settings) as server:
        files = dict(zip(sites, pool.map(join, sites, [slice(30), slice(30, None)]), strict=True))
        server.wait(120)
    return files


def simulate(**settings):
    return federated.simulate(train, split(), progress=False, **settings)


def train_plainly(worker):
    """Use nothing that the first release lacks. `worker.data` is rows, their indices, or None to draw them here."""
    rows = split()[worker.index] if worker.data is None else worker.data
    model = nn.Linear(4, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.5)
    loader = DataLoader(ROWS[rows] if isinstance(rows, list) else rows, 5, shuffle=True)
    model, optimizer, loader = worker.prepare(model, worker.keep("optimizer", optimizer), loader)
    for batch in loader:
        (model(batch[:, :4]) - batch[:, 4:]).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()


def split(**method):
    return federated.partitions.dirichlet(LABELS, 4, min_size=2, **method)


def store_plain_simulations():
    """Store each after 3 of 8 rounds, with the weights and ε of the whole run."""
    epsilons = {}
    for name, settings in PLAIN.items():
        settings = settings | {"progress": False, "evaluate_every": 0}
        whole = federated.simulate(train_plainly, split(), rounds=8, runs="whole", **settings)
        save_file(whole.weights(), f"runs/{name}.safetensors")
        epsilons[name] = whole.epsilon
        federated.simulate(train_plainly, split(), rounds=3, name=name, **settings)
    Path("runs/expected.json").write_text(json.dumps({"partitions": split(), "epsilon": epsilons}))


def store(out):
    Path("runs").mkdir()
    store_studies() if hasattr(federated, "enrol") else store_plain_simulations()
    out.mkdir(exist_ok=True)
    record.pack(out / "federation.tar.xz")


def store_studies():
    Path("recording").touch()
    for folder in Path("runs"), Path("whole"):
        federated.enrol(folder / "consortium", sites=STUDY_SITES + PRIVATE_SITES)
    for site, file in study(train, STUDY_SITES, Path("whole"), runs="whole", rounds=4, **STUDY).items():
        shutil.copy(file, f"runs/site-{site}.safetensors")
    study(train, STUDY_SITES, Path("runs"), name="halfway", rounds=2, **STUDY)
    study(train_privately, PRIVATE_SITES, Path("runs"), name="private", sites=PRIVATE_SITES, rounds=2, evaluate_every=0)

    save_file(simulate(runs="whole", **SIMULATION).weights(), "runs/paused.safetensors")
    Path("crash").touch()
    with contextlib.suppress(TrainError):
        simulate(name="paused", **SIMULATION)


if __name__ == "__main__":
    record.in_release(store, __file__)
