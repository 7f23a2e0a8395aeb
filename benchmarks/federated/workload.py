"""One client's work, shared by paceline, Flower and the bare loop. It imports only PyTorch."""

from typing import Any

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

EXAMPLES, BATCH = 50, 10
DESCRIPTION = f"a client trains a 64-64-10 perceptron for one epoch of {EXAMPLES} examples in batches of {BATCH}"

_features = torch.randn(100, EXAMPLES, 64, generator=torch.Generator().manual_seed(0))
_labels = _features[..., :10].argmax(-1)


def build() -> tuple[nn.Module, torch.optim.Optimizer]:
    model = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))
    return model, torch.optim.SGD(model.parameters(), lr=0.1)


def loader(client: int) -> DataLoader:
    shard = client % len(_features)
    return DataLoader(TensorDataset(_features[shard], _labels[shard]), batch_size=BATCH, shuffle=True)


def epoch(model: nn.Module, optimizer: torch.optim.Optimizer, batches: DataLoader) -> None:
    for x, y in batches:
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(x), y).backward()
        optimizer.step()


def train(worker: Any) -> None:
    epoch(*worker.prepare(*build(), loader(worker.index)))
