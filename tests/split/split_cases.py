"""Models and a training loop for comparing a SplitModel with one process."""

import torch
from torch import nn

from paceline.job import Job
from paceline.split.exchange.commands import Commands
from paceline.split.exchange.rank_shards import RankShards
from paceline.split.exchange.whole_model import WholeModel
from paceline.split.split_model import SplitModel

WORDS, WIDTH = 11, 6


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.norm = nn.LayerNorm(WIDTH)
        self.up_proj = nn.Linear(WIDTH, 10)
        self.down_proj = nn.Linear(10, WIDTH)
        self.gain = nn.Parameter(torch.tensor(0.5))
        self.shift = nn.Parameter(torch.zeros(1))  # fewer rows than ranks
        self.register_buffer("offset", torch.randn(WIDTH))

    def forward(self, x):
        return x + self.gain * self.down_proj(self.up_proj(self.norm(x) + self.offset + self.shift).tanh())


class Tied(nn.Module):
    def __init__(self, block=Block):
        super().__init__()
        self.embed = nn.Embedding(WORDS, WIDTH)
        self.blocks = nn.ModuleList(block() for _ in range(3))
        self.head = nn.Linear(WIDTH, WORDS)
        self.head.weight = self.embed.weight
        self.register_buffer("noise", torch.randn(WIDTH), persistent=False)

    def features(self, ids):
        x = self.embed(ids) + self.noise
        for block in self.blocks:
            x = block(x)
        return x

    def forward(self, ids):
        return self.head(self.features(ids))


def mean_loss(model, ids):
    return nn.functional.cross_entropy(model(ids).flatten(0, 1), ids.roll(1, 1).flatten())


def batch(number):
    """The sizes vary, and a batch of one row leaves an FSDP rank without data."""
    shape = ((8, 5, 1, 3)[number % 4], 3 + number % 2)
    return torch.randint(WORDS, shape, generator=torch.Generator().manual_seed(number))


class Trial:
    """Trains a split model beside a whole one. The ranks start from different seeds."""

    def __init__(self, mesh, build=Tied, loss=mean_loss, warm=False, tolerance=1e-10, **settings):
        self.mesh, self.loss, self.weight, self.tolerance = mesh, loss, 1.0, tolerance
        torch.manual_seed(0)
        self.whole = build().double()
        torch.manual_seed(0 if warm else mesh.rank)
        self.model = build().double()
        self.parameters = list(self.model.parameters())
        kind, options = (torch.optim.AdamW, {"eps": 1e-4}) if warm else (torch.optim.SGD, {"weight_decay": 0.1})
        self.optimizers = [kind(m.parameters(), 0.03, **options) for m in (self.whole, self.model)]
        for model, optimizer in zip((self.whole, self.model), self.optimizers, strict=True):
            if warm:
                loss(model, batch(0)).backward()
                optimizer.step()
        self.split = SplitModel(self.model, self.optimizers[1:], mesh, Job(**settings), lambda: self.weight)
        self._ranks = WholeModel(RankShards(self.split), Commands(mesh))

    def step(self):
        """Step the shards as a split worker does."""
        self.optimizers[0].step()
        self._ranks.refresh_locally()
        shards = self._ranks.shards
        for shard, own in zip(self.split.shards, shards.parameters, strict=True):
            own.grad = shard.gradient
        shards.optimizers[0].step()
        shards.mark_written(range(len(shards.parameters)))

    def backward(self, number, one_f_one_b=False):
        ids = batch(number)
        self.loss(self.whole, ids).backward()
        own = ids.tensor_split(self.mesh.parallel.fsdp)[self.mesh.index("fsdp")]
        self.weight, own = len(own), own if len(own) else ids
        if one_f_one_b:
            self.split.pipeline.shared.backward(lambda part: self.loss(self.model, part), own, None, None)
        else:
            self.loss(self.model, own).backward()

    def train(self, steps=3, one_f_one_b=False):
        for step in range(steps):
            for number in range(step, step + 1 + (step % 8 == 1)):
                self.backward(number, one_f_one_b)
            self.split.finish_gradients()
            self.split.finish_gradients()
            gradients = [p.grad for p in self.whole.parameters() if p.grad is not None]
            order = (2.0, 1.0, torch.inf)[step % 3]
            norm = self.split.gradient_norm(self.split.shards_of(self.parameters), order)
            torch.testing.assert_close(
                norm, nn.utils.get_total_norm(gradients, order).item(), atol=0, rtol=self.tolerance
            )
            self.step()
            for optimizer in self.optimizers:
                optimizer.zero_grad()
        self.compare()

    def compare(self):
        state, expected = self.model.state_dict(), self.whole.state_dict()
        assert list(state) == list(expected)
        torch.testing.assert_close(state, expected, atol=self.tolerance, rtol=0)
