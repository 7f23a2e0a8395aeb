"""FLamby's Fed-Heart-Disease: logistic regression across four real hospitals.

The variable HEART_DATA names a folder with the `processed.*.data` files of the UCI Heart Disease data set (CC BY 4.0),
which Andras Janosi, William Steinbrunn, Matthias Pfisterer and Robert Detrano collected and labelled.
"""

from __future__ import annotations

import os
import statistics
import tempfile
from collections.abc import Iterator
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
    loader = DataLoader(TensorDataset(standardize(features, features), labels), batch_size=4, shuffle=True)
    model, optimizer, loader = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.001), loader)
    for _ in worker.epochs():
        for x, y in loader:
            optimizer.zero_grad()
            nn.functional.binary_cross_entropy_with_logits(model(x)[:, 0], y).backward()
            optimizer.step()


def accuracy(sites: dict[str, list[Tensor]], **settings: Any) -> float:
    with tempfile.TemporaryDirectory() as runs:
        settings |= {"rounds": 15, "local_steps": 100, "evaluate_every": 0, "runs": runs}
        model = simulate(train, sites, progress=False, **settings).model()
    reference, features, _, labels = map(torch.cat, zip(*sites.values(), strict=True))
    return ((model(standardize(features, reference))[:, 0] > 0) == labels).float().mean().item()


def run(long: bool = False) -> Iterator[dict[str, Any]]:
    """Accuracy on four real hospitals, against FLamby's. It needs HEART_DATA. `--long` adds FedProx and SCAFFOLD."""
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
