"""Optimizers, their groups and their state."""

import copy

import torch
from torch import optim

from tests.matrix.script import Idiom


def adam(parameters, **settings):
    return optim.AdamW(parameters, lr=0.02, eps=1e-2, **settings)  # The default eps magnifies rounding errors.


class DecayOnlyMatrices(Idiom):
    """Give AdamW one group with weight decay and one without."""

    def optimizer(self, run):
        matrices = [p for p in run.model.parameters() if p.dim() > 1]
        others = [p for p in run.model.parameters() if p.dim() <= 1]
        return adam([{"params": matrices, "weight_decay": 0.5}, {"params": others, "weight_decay": 0}])


class ForeachKernels(Idiom):
    """Give AdamW `foreach=True`, which is the default on GPUs."""

    def optimizer(self, run):
        return adam(run.model.parameters(), foreach=True)


class RatePerParameter(Idiom):
    """Give each parameter its own group and learning rate."""

    def optimizer(self, run):
        groups = [{"params": [p], "lr": 0.01 * (n + 1)} for n, p in enumerate(run.model.parameters())]
        return optim.SGD(groups, momentum=0.5, nesterov=True)


class TrainOnlyHead(Idiom):
    """Give the optimizer only the head, without freezing the rest."""

    def optimizer(self, run):
        return adam(run.model.head.parameters())


class TwoOptimizers(Idiom):
    """Step SGD on the blocks and AdamW on the rest, after one backward pass."""

    def optimizer(self, run):
        rest = [p for name, p in run.model.named_parameters() if not name.startswith("blocks")]
        return [optim.SGD(run.model.blocks.parameters(), lr=0.2, momentum=0.5), adam(rest)]

    def update(self, run, batch):
        super().update(run, batch)


class AlternatingOptimizers(TwoOptimizers):
    """Give each of two optimizers its own forward pass, backward pass and step, as in a GAN."""

    def update(self, run, batch):
        for optimizer in run.optimizers:
            run.model.zero_grad()
            run.backward(run.loss(batch))
            run.call("after_backward")
            optimizer.step()
        run.end_step()


class SignMomentum(optim.Optimizer):
    def __init__(self, params, lr):
        super().__init__(params, {"lr": lr, "weight_decay": 0})

    @torch.no_grad()
    def step(self, closure=None):
        loss = closure and torch.enable_grad()(closure)()
        for group in self.param_groups:
            for p in (p for p in group["params"] if p.grad is not None):
                mean = self.state[p].setdefault("mean", torch.zeros_like(p)).lerp_(p.grad, 0.3)
                p.sub_(torch.tanh(30 * mean), alpha=group["lr"])
        return loss


class OwnOptimizerClass(Idiom):
    """Write an elementwise optimizer."""

    def optimizer(self, run):
        return SignMomentum(run.model.parameters(), lr=0.02)


class FactoredOptimizer(Idiom):
    """Use Adafactor, whose update depends on whole rows and columns."""

    def optimizer(self, run):
        return optim.Adafactor(run.model.parameters(), lr=0.02, eps=(1e-2, 1e-1))


class ResetMomentum(Idiom):
    """Clear `optimizer.state` after each epoch."""

    def after_epoch(self, run):
        run.optimizer.state.clear()


class ScaleMomentum(Idiom):
    """Read and scale the tensors in `optimizer.state`."""

    def after_step(self, run):
        if run.step % 3 == 0:
            tensors = [value for state in run.optimizer.state.values() for value in state.values() if value.dim()]
            run.observe("state", sum(value.square().sum() for value in tensors))
            for value in tensors:
                value.mul_(0.5)


class RollBack(Idiom):
    """Restore an earlier `state_dict()` of the model and the optimizer."""

    def after_step(self, run):
        if run.step == 2:
            self.saved = copy.deepcopy((run.model.state_dict(), run.optimizer.state_dict()))
        if run.step == 10:
            run.model.load_state_dict(self.saved[0])
            run.optimizer.load_state_dict(self.saved[1])


class AddParameterGroup(Idiom):
    """Start to train the blocks after the first step, with `add_param_group`."""

    def optimizer(self, run):
        return adam(run.model.head.parameters())

    def after_step(self, run):
        if run.step == 1:
            run.model.zero_grad()
            run.optimizer.add_param_group({"params": list(run.model.blocks.parameters())})
