"""A site that reads a CSV file of 40 rows with a header, and takes four steps of DP-SGD in each round."""

import csv
from pathlib import Path

import torch
from opacus import PrivacyEngine
from torch.utils.data import DataLoader, TensorDataset

NOISE, RATE, STEPS = 3.0, 0.25, 4


def train(worker):
    header, *rows = csv.reader(Path(worker.data).read_text().splitlines())
    labels = sorted({row[-1] for row in rows})
    worker.declare(columns=header[:-1], labels=labels)
    x = torch.tensor([[float(value) for value in row[:-1]] for row in rows])
    y = torch.tensor([labels.index(row[-1]) for row in rows])
    model = torch.nn.Linear(x.shape[1], len(labels))
    private = PrivacyEngine().make_private(
        module=model,
        optimizer=torch.optim.SGD(model.parameters(), lr=worker.args.get("lr", 0.1)),
        data_loader=DataLoader(TensorDataset(x, y), batch_size=10),
        noise_multiplier=NOISE,
        max_grad_norm=1.0,
    )
    model, optimizer, loader = worker.prepare(*private)
    worker.log(lr=optimizer.param_groups[0]["lr"])
    for inputs, targets in loader:
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(model(inputs), targets).backward()
        optimizer.step()
