"""Distillation, pruning and quantization-aware training."""

import torch
from torch import nn
from torch.ao import quantization
from torch.ao.nn import qat
from torch.nn import functional as F
from torch.nn.utils import parametrize, prune

from tests.matrix.script import WIDTH, Block, Classifier, Idiom


def distillation_loss(logits, teacher_logits):
    return F.kl_div(logits[:, :4].log_softmax(1), teacher_logits.softmax(1), reduction="batchmean")


class Distillation(Idiom):
    """Learn from a frozen teacher that is not prepared."""

    def build(self, run):
        self.teacher = Classifier().eval().to(run.device)

    def loss(self, run, tokens, labels):
        with torch.no_grad():
            target = self.teacher(tokens)
        return distillation_loss(run.model(tokens), target)


class TeacherInsideModel(Idiom):
    """Learn from a frozen teacher that is a submodule of the prepared model."""

    def build(self, run):
        run.model.teacher = Classifier().requires_grad_(False)

    def loss(self, run, tokens, labels):
        with torch.no_grad():
            target = run.model.teacher(tokens)
        return distillation_loss(run.model(tokens), target)


class PruneBeforeTraining(Idiom):
    """Train a layer that `torch.nn.utils.prune` has masked."""

    def build(self, run):
        prune.l1_unstructured(run.model.blocks[0].mlp[0], "weight", 0.5)


class PruneDuringTraining(Idiom):
    """Call `torch.nn.utils.prune` on a layer for the first time after the first epoch."""

    def after_epoch(self, run):
        if run.epoch == 0:
            prune.l1_unstructured(run.model.blocks[1].mlp[2], "weight", 0.5)


class OnOwnBlock:
    """Adds a block to the model, so that the other idiom of a pair finds the layers that it expects."""

    def add_block(self, run, block):
        self.index = len(run.model.blocks)
        run.model.blocks.append(block)

    def block(self, run):
        return run.model.blocks[self.index]

    def layer(self, run):
        return self.block(run).mlp[0]


class Masked(OnOwnBlock):
    def build(self, run):
        self.add_block(run, Block())
        prune.identity(self.layer(run), "weight")


class PruneGradually(Masked, Idiom):
    """Call `prune.identity` before `prepare`, and prune more before each epoch."""

    needs_cpu = True  # Until a forward pass, the `weight` that it ranks stays on the CPU.

    def before_epoch(self, run):
        prune.l1_unstructured(self.layer(run), "weight", 0.3)


class PruneBeforeSteps(Masked, Idiom):
    """Call `prune.identity` before `prepare`, and prune more before each step."""

    needs_cpu = True  # Until a forward pass, the `weight` that it ranks stays on the CPU.

    def after_step(self, run):
        weight = self.layer(run).weight_orig
        weight.data.copy_(weight.data.roll(1, 0))  # Then it always matters which step's weights are ranked.

    def before_step(self, run):
        prune.l1_unstructured(self.layer(run), "weight", 0.1)


class PruneByCurrentWeights(Masked, Idiom):
    """Prune more before every other step, with `importance_scores=layer.weight_orig`."""

    def before_step(self, run):
        if run.step % 2:
            layer = self.layer(run)
            prune.l1_unstructured(layer, "weight", 0.2, importance_scores=layer.weight_orig.detach())


class PruneByLastBatch(Masked, Idiom):
    """Prune late in training, by scores from the last batch."""

    def unpack(self, run, batch):
        self.scores = batch["tokens"].flatten().cpu().bincount(minlength=16) + torch.arange(16) / 100
        return super().unpack(run, batch)

    def after_step(self, run):
        if run.step == 9:
            scores = self.scores[:, None].repeat(1, WIDTH).to(run.device)
            prune.ln_structured(self.layer(run), "weight", 0.6, n=1, dim=0, importance_scores=scores)


class RemovePruning(OnOwnBlock, Idiom):
    """Make pruning permanent with `prune.remove` after training."""

    def build(self, run):
        self.add_block(run, Block())
        prune.l1_unstructured(self.layer(run), "weight", 0.5)

    def finish(self, run):
        prune.remove(self.layer(run), "weight")


class PruneAndRemove(OnOwnBlock, Idiom):
    """Prune a layer after each epoch, and call `prune.remove` at once."""

    def build(self, run):
        self.add_block(run, Block())

    def after_epoch(self, run):
        prune.remove(prune.l1_unstructured(self.layer(run), "weight", 0.5), "weight")


class Mask(nn.Module):
    def __init__(self, weight):
        super().__init__()
        self.register_buffer("mask", torch.ones_like(weight, dtype=torch.bool))

    def forward(self, weight):
        return self.mask * weight


class MaskParametrization(OnOwnBlock, Idiom):
    """Mask a weight with a parametrization, and tighten the mask after each epoch."""

    def build(self, run):
        self.add_block(run, Block())
        parametrize.register_parametrization(self.layer(run), "weight", Mask(self.layer(run).weight))

    def after_epoch(self, run):
        weights = self.layer(run).parametrizations.weight
        weights[0].mask &= weights.original.detach().abs() > 0.05 * (run.epoch + 1)


class BooleanMaskByLastBatch(MaskParametrization):
    """Tighten a boolean mask late in training, by scores from the last batch."""

    def unpack(self, run, batch):
        self.scores = batch["tokens"].flatten().cpu().bincount(minlength=16) + torch.arange(16) / 100
        return super().unpack(run, batch)

    def after_epoch(self, run):
        pass

    def after_step(self, run):
        if run.step == 9:
            is_kept = self.scores > self.scores.median()
            self.layer(run).parametrizations.weight[0].mask &= is_kept[:, None].to(run.device)


class RemoveParametrization(MaskParametrization):
    """Make a mask permanent with `remove_parametrizations` after training."""

    def finish(self, run):
        parametrize.remove_parametrizations(self.layer(run), "weight")


class QuantizedBlock(Block):
    """Rounds to four bits. With more, floating-point noise would too often decide which way a value is rounded."""

    def __init__(self):
        super().__init__()
        weights = quantization.FakeQuantize.with_args(
            observer=quantization.MovingAveragePerChannelMinMaxObserver,
            quant_min=-7,
            quant_max=7,
            dtype=torch.qint8,
            qscheme=torch.per_channel_symmetric,
            averaging_constant=0.5,
        )
        self.mlp[0] = qat.Linear(WIDTH, 16, qconfig=quantization.QConfig(None, weights))
        self.round_input = quantization.FusedMovingAvgObsFakeQuantize(quant_min=0, quant_max=15, averaging_constant=0.5)

    def forward(self, x):
        return x + self.mlp(self.round_input(self.norm(x)))


class Calibrated(OnOwnBlock):
    def build(self, run):
        self.add_block(run, QuantizedBlock())
        self.block(run)(torch.randn(8, WIDTH))


class FrozenObservers(Calibrated, Idiom):
    """Calibrate before `prepare`, and train with fake quantization and frozen observers."""

    def build(self, run):
        super().build(run)
        self.block(run).apply(quantization.disable_observer)


class ObserveActivations(Calibrated, Idiom):
    """Let quantization observers follow the activations, and freeze them after the first epoch."""

    def after_epoch(self, run):
        self.block(run).apply(quantization.disable_observer)


class ObserveWeights(ObserveActivations):
    """Let per-channel quantization observers follow only the weights, and freeze them after the first epoch."""

    def build(self, run):
        super().build(run)
        self.block(run).round_input.disable_observer()


class ObserveLater(FrozenObservers):
    """Switch quantization observers on for the last epoch."""

    def before_epoch(self, run):
        if run.epoch == 2:
            self.block(run).apply(quantization.enable_observer)


class CalibrateAfterTraining(FrozenObservers):
    """Switch quantization observers on after training, and calibrate them."""

    def finish(self, run):
        self.block(run).apply(quantization.enable_observer)
        run.observe("loss", run.held_out_loss())


class UnsizedObservers(OnOwnBlock, Idiom):
    """Prepare a model whose per-channel quantization observers get their shape in the first forward pass."""

    needs_cpu = True  # The test device cannot resize a tensor.

    def build(self, run):
        self.add_block(run, QuantizedBlock())
        self.block(run).round_input = nn.Identity()
