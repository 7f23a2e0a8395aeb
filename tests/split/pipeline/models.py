"""Tiny float64 models. A test supplies the forward pass of `Net` as a function."""

import torch
from torch import nn
from torch.nn import functional as F

from tests.support.pipelines import VOCABULARY

WIDTH = 6


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.linear = nn.Linear(WIDTH, WIDTH)

    def forward(self, x):
        return x + self.linear(x).tanh()


class LanguageModel(nn.Module):
    def __init__(self, tied=True, layers=6):
        super().__init__()
        torch.manual_seed(0)
        self.embedding, self.position = nn.Embedding(VOCABULARY, WIDTH), nn.Embedding(16, WIDTH)
        self.blocks = nn.Sequential(*(Block() for _ in range(layers)))
        self.norm, self.head = nn.LayerNorm(WIDTH), nn.Linear(WIDTH, VOCABULARY)
        if tied:
            self.head.weight = self.embedding.weight
        self.double()

    def forward(self, ids):
        x = self.embedding(ids)
        x += self.position.weight[: ids.shape[1]]
        return self.head(self.norm(self.blocks(x)))


def token_loss(model, batch):
    return F.cross_entropy(model(batch["input_ids"]).flatten(0, 1), batch["labels"].flatten())


def count_tokens(batch):
    return (batch["labels"] != -100).sum()


def chain(net, x):
    return net.head(net.blocks(net.stem(x)))


class Net(nn.Module):
    def __init__(self, function=chain, block=Block, layers=4, **others):
        super().__init__()
        torch.manual_seed(0)
        self.function, self.stem = function, nn.Linear(WIDTH, WIDTH)
        self.blocks = nn.Sequential(*(block() for _ in range(layers)))
        self.head = nn.Linear(WIDTH, 2)
        for name, module in others.items():
            self.add_module(name, module)
        self.double()

    def forward(self, *args):
        return self.function(self, *args)


def vectors(rows=(7, 5)):
    generator = torch.Generator().manual_seed(1)
    return [torch.randn(count, WIDTH, dtype=torch.float64, generator=generator) for count in rows]


def square(model, x):
    return model(x).square().mean()


def contrastive(model, x):
    return F.cross_entropy(model(x) @ model(x.flip(1)).T, torch.arange(len(x)))
