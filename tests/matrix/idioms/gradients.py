"""Clipping, and other reads and edits of gradients between `backward()` and `step()`."""

import torch
from torch import nn

from tests.matrix.script import Idiom


def gradients(run):
    return [p.grad for p in run.model.parameters() if p.grad is not None]


class ClipNorm(Idiom):
    """Call `clip_grad_norm_`, and log its result after the step."""

    def after_backward(self, run):
        self.norm = nn.utils.clip_grad_norm_(run.model.parameters(), 0.3)

    def after_step(self, run):
        run.observe("norm", self.norm.item())


class ClipValue(Idiom):
    """Call `clip_grad_value_`."""

    def after_backward(self, run):
        nn.utils.clip_grad_value_(run.model.parameters(), 0.02)


class ClipThenDrop(Idiom):
    """Call `clip_grad_norm_`, and then set a gradient to None."""

    def after_backward(self, run):
        nn.utils.clip_grad_norm_(run.model.parameters(), 0.3)
        run.model.head.weight.grad = None


class ClipOneBlock(Idiom):
    """Call `clip_grad_norm_` on one block."""

    def after_backward(self, run):
        nn.utils.clip_grad_norm_(run.model.blocks[1].parameters(), 0.05)


class ClipOneAveragedBlock(Idiom):
    """Call `worker.average_gradients()`, then clip one block by its largest element."""

    def after_backward(self, run):
        run.worker.average_gradients()
        nn.utils.clip_grad_norm_(run.model.blocks[1].parameters(), 0.02, norm_type=float("inf"))


class ClipByHand(Idiom):
    """Sum the squares of the gradients, and scale them by hand."""

    def after_backward(self, run):
        norm = sum(each.norm().item() ** 2 for each in gradients(run)) ** 0.5
        for each in gradients(run):
            each.mul_(min(1.0, 0.3 / norm))


class SignOfGradient(Idiom):
    """Replace each gradient by a soft sign of it."""

    def after_backward(self, run):
        for p in run.model.parameters():
            if p.grad is not None:
                p.grad = 0.05 * torch.tanh(30 * p.grad)


class SkipSpikes(Idiom):
    """Zero the gradients if their norm is above a threshold."""

    def after_backward(self, run):
        if torch.cat([each.flatten() for each in gradients(run)]).norm() > 0.7:
            for each in gradients(run):
                each.zero_()


class ClipEachAveragedGradient(Idiom):
    """Call `worker.average_gradients()`, then clip each gradient relative to its weight, and log their norms."""

    def after_backward(self, run):
        run.worker.average_gradients()
        with run.worker.whole_parameters():
            run.observe("norms", torch.stack([each.norm() for each in gradients(run)]))
            for p in run.model.parameters():
                if p.grad is not None:
                    p.grad.mul_((0.05 * p.detach().norm().clamp(min=0.1) / p.grad.norm().clamp(min=1e-6)).clamp(max=1))


class MaskGradientRows(Idiom):
    """Train only some rows of a weight, with `grad[:6] = 0`."""

    def after_backward(self, run):
        if (gradient := run.model.blocks[1].mlp[0].weight.grad) is not None:
            gradient[:6] = 0


class ScaleGradientData(Idiom):
    """Scale one block's gradients with `p.grad.data = p.grad.data * factor`."""

    def after_backward(self, run):
        for p in run.model.blocks[0].parameters():
            if p.grad is not None:
                p.grad.data = p.grad.data * 3


class DecayThroughGradient(Idiom):
    """Add weight decay with `p.grad.add_(p, alpha=decay)`."""

    def after_backward(self, run):
        for p in run.model.parameters():
            if p.grad is not None:
                p.grad.add_(p.detach(), alpha=0.05)


class CentralizeGradients(Idiom):
    """Subtract each row's mean from the gradient of a matrix."""

    def after_backward(self, run):
        for each in gradients(run):
            if each.dim() > 1:
                each.sub_(each.mean(1, keepdim=True))


class DropGradient(Idiom):
    """Leave a layer out of the first steps with `p.grad = None`."""

    def after_backward(self, run):
        if run.step < 3:
            for p in run.model.head.parameters():
                p.grad = None


class DropGradientLater(Idiom):
    """Leave a layer that has momentum out of every other step with `p.grad = None`."""

    def after_backward(self, run):
        if run.step % 2:
            run.model.head.weight.grad = None


class GradientHook(Idiom):
    """Mask a gradient in a hook of its parameter."""

    def build(self, run):
        if (weight := run.model.blocks[0].mlp[2].weight).requires_grad:
            weight.register_hook(lambda gradient: gradient * (torch.arange(16, device=run.device) % 2))


class ClampInGradientHook(Idiom):
    """Clamp a gradient in a hook of its parameter."""

    def build(self, run):
        run.model.head.bias.register_hook(lambda gradient: gradient.clamp(-0.05, 0.05))
        run.model.blocks[1].norm.weight.register_hook(lambda gradient: gradient.clamp(-0.002, 0.002))


class GradientNoise(Idiom):
    """Add seeded noise to the gradients."""

    def after_backward(self, run):
        generator = torch.Generator().manual_seed(run.step)
        for each in gradients(run):
            each.add_(0.01 * torch.randn(each.shape, generator=generator).to(run.device))
