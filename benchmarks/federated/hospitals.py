"""FLamby's Fed-Heart-Disease: logistic regression across four real hospitals.

The variable HEART_DATA names a folder with the `processed.*.data` files of the UCI Heart Disease data set (CC BY 4.0),
which Andras Janosi, William Steinbrunn, Matthias Pfisterer and Robert Detrano collected and labelled.
"""

import functools
import itertools
import os
import statistics
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

from benchmarks.harness import Unavailable
from paceline.federated.simulation import simulate

PATIENTS = {"cleveland": 303, "hungarian": 261, "switzerland": 46, "va": 130}
SEEDS = range(42, 47)
PUBLISHED, DEVIATION = 0.748, 0.027
ROUNDS, LOCAL_STEPS, BATCH = 15, 100, 4
RATES = (0.001, 0.003, 0.01, 0.03, 0.1)
OVERALL = "all hospitals"

Sites = dict[str, list[Tensor]]
Result = tuple[float, dict[str, float]]
"""A model's loss on all training rows, and its test accuracy at each hospital and `OVERALL`."""


def read(hospital: str) -> list[Tensor]:
    """Return the training features, test features, training labels and test labels."""
    from sklearn.model_selection import train_test_split

    path = Path(os.environ.get("HEART_DATA", ""), f"processed.{hospital}.data")
    if not path.is_file():
        raise Unavailable(f"no {path}: set HEART_DATA to the folder of the UCI Heart Disease data set")
    table = np.delete(np.genfromtxt(path, delimiter=","), [10, 11, 12], axis=1)
    table = table[~np.isnan(table).any(axis=1)]
    if len(table) != PATIENTS[hospital]:
        raise Unavailable(f"{path} has {len(table)} complete rows, and the published data set {PATIENTS[hospital]}")
    features = np.hstack([np.delete(table, [2, 6, 10], axis=1), table[:, [2]] == [2, 3, 4], table[:, [6]] == [1, 2]])
    labels = table[:, 10] > 0
    strata = labels if min(labels.sum(), (~labels).sum()) > 2 else None
    arrays = train_test_split(features, labels, train_size=0.66, random_state=43, stratify=strata)
    return [torch.tensor(array, dtype=torch.float32) for array in arrays]


def standardize(features: Tensor, reference: Tensor) -> Tensor:
    return (features - reference.mean(0)) / (reference.std(0) + 1e-9)


def train(worker: Any) -> None:
    features, _, labels, _ = worker.data
    model = nn.Linear(13, 1)
    loader = DataLoader(TensorDataset(standardize(features, features), labels), batch_size=BATCH, shuffle=True)
    model, optimizer, loader = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.001), loader)
    for _ in worker.epochs():
        for x, y in loader:
            optimizer.zero_grad()
            nn.functional.binary_cross_entropy_with_logits(model(x)[:, 0], y).backward()
            optimizer.step()


def accuracy(sites: Sites, **settings: Any) -> float:
    with tempfile.TemporaryDirectory() as runs:
        settings |= {"rounds": ROUNDS, "local_steps": LOCAL_STEPS, "evaluate_every": 0, "runs": runs}
        model = simulate(train, sites, progress=False, **settings).model()
    reference, features, _, labels = map(torch.cat, zip(*sites.values(), strict=True))
    return ((model(standardize(features, reference))[:, 0] > 0) == labels).float().mean().item()


def scaler(reference: Tensor) -> Callable[[Tensor], Tensor]:
    """Scale as `Statistics.standardize` does, which only shifts a column that is constant in `reference`."""
    mean, std = reference.mean(0), reference.std(0, correction=0)
    return lambda features: (features - mean) / std.where(std > 0, 1)


def loss_of(model: nn.Module, features: Tensor, labels: Tensor) -> Tensor:
    return nn.functional.binary_cross_entropy_with_logits(model(features)[:, 0], labels)


def train_scaled(worker: Any) -> None:
    features, test_features, labels, test_labels = worker.data
    scale = worker.statistics(features).standardize if worker.args["shares_scaling"] else scaler(features)
    model = nn.Linear(13, 1)
    loader = DataLoader(TensorDataset(scale(features), labels), batch_size=BATCH, shuffle=True)
    model, optimizer, loader = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=worker.args["lr"]), loader)
    if worker.evaluating:
        with worker.evaluate():
            worker.report(training_loss=loss_of(model, scale(features), labels), weight=len(labels))
            worker.report_predictions(model(scale(test_features)).sigmoid(), test_labels)
        return
    for _ in worker.epochs():
        for x, y in loader:
            optimizer.zero_grad()
            loss_of(model, x, y).backward()
            optimizer.step()


def federated(sites: Sites, lr: float, seed: int, shares_scaling: bool) -> Result:
    with tempfile.TemporaryDirectory() as runs:
        settings: dict[str, Any] = {
            "rounds": ROUNDS,
            "local_steps": LOCAL_STEPS,
            "evaluate_every": ROUNDS,
            "seed": seed,
        }
        args = {"lr": lr, "shares_scaling": shares_scaling}
        result = simulate(train_scaled, sites, progress=False, args=args, runs=runs, **settings)
        accuracies = {name: metrics["accuracy"] for name, metrics in result.client_metrics.items()}
        return result.metrics["training_loss"], accuracies | {OVERALL: result.metrics["accuracy"]}


def pooled(sites: Sites, lr: float, seed: int) -> Result:
    """Train on all rows in plain PyTorch, for as many steps as all hospitals take together."""
    torch.manual_seed(seed)
    everything = [torch.cat(parts) for parts in zip(*sites.values(), strict=True)]
    features, _, labels, _ = everything
    scale, model = scaler(features), nn.Linear(13, 1)
    loader = DataLoader(TensorDataset(scale(features), labels), batch_size=BATCH, shuffle=True)
    optimizer = torch.optim.SGD(model.parameters(), lr=lr)
    batches = itertools.chain.from_iterable(itertools.repeat(loader))
    threads = torch.get_num_threads()
    torch.set_num_threads(1)  # Further threads only slow such small batches down.
    for x, y in itertools.islice(batches, ROUNDS * LOCAL_STEPS * len(sites)):
        optimizer.zero_grad()
        loss_of(model, x, y).backward()
        optimizer.step()
    torch.set_num_threads(threads)
    return loss_of(model, scale(features), labels).item(), {
        name: ((model(scale(x))[:, 0] > 0) == y).float().mean().item()
        for name, (_, x, _, y) in (sites | {OVERALL: everything}).items()
    }


def tuned(method: Callable[[float, int], Result]) -> tuple[float, list[dict[str, float]]]:
    """Return the learning rate with the lowest training loss at the first seed, and its accuracies at every seed."""
    trials = {lr: method(lr, SEEDS[0]) for lr in RATES}
    lr = min(trials, key=lambda each: trials[each][0])
    return lr, [trials[lr][1], *(method(lr, seed)[1] for seed in SEEDS[1:])]


def scaling_rows(sites: Sites) -> Iterator[dict[str, Any]]:
    """Compare scaling by the federation's statistics with scaling by each site's own, and with pooled training."""
    results = {
        "federated scaling": tuned(functools.partial(federated, sites, shares_scaling=True)),
        "per-site scaling": tuned(functools.partial(federated, sites, shares_scaling=False)),
        "pooled training": tuned(functools.partial(pooled, sites)),
    }
    how = (
        "means of seeds 42 to 46, also in the last column. Each site scales its test rows as it scales its training "
        "rows. Pooled training is plain PyTorch, with as many steps as all sites together. Each method takes the "
        f"learning rate of {', '.join(map(str, RATES))} with the lowest training loss at seed 42: "
        + ", ".join(f"{lr} for {method}" for method, (lr, _) in results.items())
        + ". The target is one point below pooled training"
    )
    for name in (OVERALL, *sites):
        seen = {method: [each[name] for each in by_seed] for method, (_, by_seed) in results.items()}
        means = {method: statistics.mean(values) for method, values in seen.items()}
        ours, target = means.pop("federated scaling"), means["pooled training"] - 0.01
        rows = sum(len(data[3]) for site, data in sites.items() if name in (site, OVERALL))
        yield {
            "name": f"federated_hospitals: federated scaling, accuracy at {name} ({rows} test rows)",
            "ratio": round(ours, 3),
            "target": round(target, 3) if name == OVERALL else None,
            "passed": ours >= target if name == OVERALL else None,
            "higher_is_better": True,
            "spread": [round(pick(seen["federated scaling"]), 3) for pick in (min, max)],
            "repetitions": len(SEEDS),
            "medians": {method: round(mean, 3) for method, mean in means.items()},
            "how": how,
        }


def run(long: bool = False) -> Iterator[dict[str, Any]]:
    """Accuracy on four real hospitals, against FLamby's and against pooled training, by the kind of feature scaling.

    It needs HEART_DATA. `--long` adds FedProx and SCAFFOLD.
    """
    sites = {hospital: read(hospital) for hospital in PATIENTS}
    for algorithm in ("fedavg", "fedprox:0.01", "scaffold") if long else ("fedavg",):
        seen = [accuracy(sites, algorithm=algorithm, seed=seed) for seed in SEEDS]
        mean, target = statistics.mean(seen), round(PUBLISHED - DEVIATION, 3)
        yield {
            "name": f"federated_hospitals: {algorithm}, mean accuracy on the pooled test set",
            "ratio": round(mean, 3),
            "target": target,
            "passed": mean >= target,
            "higher_is_better": True,
            "spread": [round(min(seen), 3), round(max(seen), 3)],
            "repetitions": len(seen),
            "how": f"15 rounds of 100 local steps, batch 4, seeds 42 to 46; FLamby has {PUBLISHED} ± {DEVIATION}",
        }
    yield from scaling_rows(sites)
