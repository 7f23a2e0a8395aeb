"""A small training loop that also runs without paceline."""

import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

BATCH, EPOCHS = 32, 3


def build():
    torch.manual_seed(0)
    blocks = [nn.Sequential(nn.Linear(8, 8), nn.Tanh()) for _ in range(4)]
    return nn.Sequential(*blocks, nn.Linear(8, 2))


def dataset():
    x = torch.randn(128, 8, generator=torch.Generator().manual_seed(1))
    return TensorDataset(x, (x[:, 0] > 0).long())


def train(worker=None):
    model = build()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5, momentum=0.9)
    loader = DataLoader(dataset(), batch_size=worker.args.get("batch", BATCH) if worker else BATCH)
    if worker:
        model, optimizer, loader = worker.prepare(model, optimizer, loader)
    for epoch in worker.epochs(EPOCHS) if worker else range(EPOCHS):
        if worker and epoch == worker.args.get("fails_in"):
            raise RuntimeError("the power has failed")
        for x, y in loader:
            loss = cross_entropy(model(x), y)
            loss.backward()
            torch.nn.utils.clip_grad_norm_(model.parameters(), 0.1)
            optimizer.step()
            optimizer.zero_grad()
            if worker:
                worker.log(loss=loss)
    return model
