"""Losses with several terms, passes or weights."""

import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint

from tests.matrix.script import WIDTH, Block, Idiom


class IgnoredLabels(Idiom):
    """Ignore some labels, and give their count to `worker.weight`."""

    def loss(self, run, tokens, labels):
        labels = labels.masked_fill(tokens[:, 1] < 3, -100)
        run.worker.weight((labels != -100).sum())
        return F.cross_entropy(run.model(tokens), labels, label_smoothing=0.1)


class ClassWeights(Idiom):
    """Give `cross_entropy` a weight for each class."""

    def loss(self, run, tokens, labels):
        output = run.model(tokens)
        return F.cross_entropy(output, labels, weight=torch.arange(1.0, output.shape[1] + 1, device=run.device))


class StatedClassWeights(ClassWeights):
    """Give `cross_entropy` a weight for each class, and their sum to `worker.weight`."""

    def loss(self, run, tokens, labels):
        run.worker.weight((labels + 1).sum())
        return super().loss(run, tokens, labels)


class SummedLoss(Idiom):
    """Use `reduction="sum"`."""

    def loss(self, run, tokens, labels):
        return 0.1 * F.cross_entropy(run.model(tokens), labels, reduction="sum")


class FocalLoss(Idiom):
    """Weight each example's loss by its own difficulty, and take the mean."""

    def loss(self, run, tokens, labels):
        each = F.cross_entropy(run.model(tokens), labels, reduction="none")
        return ((1 - (-each).exp()) ** 2 * each).mean()


class PenaltyOnParameters(Idiom):
    """Add an L2 penalty over `model.parameters()` to the loss."""

    def loss(self, run, tokens, labels):
        return super().loss(run, tokens, labels) + 0.01 * sum(p.square().sum() for p in run.model.parameters())


class PenaltyOnHead(Idiom):
    """Use the head's weight in the loss."""

    def loss(self, run, tokens, labels):
        weight = run.model.head.weight
        return (
            super().loss(run, tokens, labels)
            + 0.1 * (weight @ weight.T - torch.eye(len(weight), device=run.device)).square().mean()
        )


class TwoViews(Idiom):
    """Call the model on two views of a batch, and add a consistency term."""

    def loss(self, run, tokens, labels):
        first, second = run.model(tokens), run.model(tokens[:, :3])
        return F.cross_entropy(first, labels) + F.mse_loss(first, second)


class TwoBackwardPasses(Idiom):
    """Call `backward` for each of two losses of one output, with `retain_graph`."""

    def update(self, run, batch):
        tokens, labels = run.unpack(batch)
        output = run.model(tokens)
        run.backward(F.cross_entropy(output, labels), retain_graph=True)
        run.backward(0.1 * output.square().mean())
        run.apply_gradients()


class FeatureFromHook(Idiom):
    """Penalize a block's output, which a forward hook collects."""

    def build(self, run):
        run.model.blocks[0].register_forward_hook(lambda block, inputs, output: setattr(self, "feature", output))

    def loss(self, run, tokens, labels):
        return super().loss(run, tokens, labels) + 0.1 * vars(self).pop("feature").square().mean()


class PseudoLabels(Idiom):
    """Label the batch with a pass of the model under `no_grad`."""

    def loss(self, run, tokens, labels):
        with torch.no_grad():
            target = (2 * run.model(tokens.flip(1)[:, :4])).softmax(1)
        return super().loss(run, tokens, labels) + F.cross_entropy(run.model(tokens), target)


class LearnedTemperature(Idiom):
    """Use a scalar parameter of the model in the loss."""

    def build(self, run):
        run.model.log_temperature = nn.Parameter(torch.zeros(()))

    def loss(self, run, tokens, labels):
        return F.cross_entropy(run.model(tokens) / run.model.log_temperature.exp(), labels)


class SecondHead(Idiom):
    """Call the model's parts from the loop, with another head in every other step."""

    def build(self, run):
        run.model.other_head = nn.Linear(WIDTH, 4)

    def loss(self, run, tokens, labels):
        x = run.model.embedding(tokens)
        for block in run.model.blocks:
            x = block(x)
        return F.cross_entropy((run.model.other_head if run.step % 2 else run.model.head)(x.mean(1)), labels)


class CheckpointedBlock(Block):
    def forward(self, x):
        return 0.9 * checkpoint(super().forward, x, use_reentrant=False)


class OwnCheckpointing(Idiom):
    """Recompute a block with `torch.utils.checkpoint`."""

    def build(self, run):
        run.model.blocks.append(CheckpointedBlock())
