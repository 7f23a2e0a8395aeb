"""Edits and reads of weights."""

import torch
from torch import nn
from torch.nn.utils import parametrizations

from tests.matrix.script import VOCABULARY, WIDTH, Block, Idiom


class ClampInPlace(Idiom):
    """Clamp all weights with `p.data.clamp_` after each step."""

    def after_step(self, run):
        for p in run.model.parameters():
            p.data.clamp_(-0.3, 0.3)


class AssignData(Idiom):
    """Shrink all weights with `p.data = p.data * factor`."""

    def after_step(self, run):
        for p in run.model.parameters():
            p.data = p.data * 0.97


class CopyRow(Idiom):
    """Start one token from another's embedding with `w[5] = w[1]`, in the middle of training."""

    def after_step(self, run):
        if run.step == 2:
            with torch.no_grad():
                run.model.embedding.weight[5] = run.model.embedding.weight[1]


class EditAfterPrepare(Idiom):
    """Zero a layer once, between `prepare` and the loop."""

    def start(self, run):
        nn.init.zeros_(run.model.blocks[1].mlp[2].weight)


class ZeroPaddingRow(Idiom):
    """Keep one row at zero with `w[0].zero_()`."""

    def before_step(self, run):
        with torch.no_grad():
            run.model.blocks[0].mlp[0].weight[0].zero_()


class MagnitudeMask(Idiom):
    """Prune by hand: choose a mask by a weight's median magnitude, and multiply by it after each step."""

    def build(self, run):
        self.mask = torch.ones_like(run.model.blocks[1].mlp[0].weight, device=run.device)

    def after_step(self, run):
        weight = run.model.blocks[1].mlp[0].weight
        if run.step == 3:
            self.mask = (weight.detach().abs() > weight.detach().abs().median()).float()
        with torch.no_grad():
            weight.mul_(self.mask)


class WeightNorm(Idiom):
    """Train a layer with the `weight_norm` parametrization."""

    def build(self, run):
        parametrizations.weight_norm(run.model.head)


class MaxNormRows(Idiom):
    """Limit the length of each row of a weight with `torch.renorm`."""

    def after_step(self, run):
        weight = run.model.blocks[0].mlp[2].weight
        weight.data.copy_(torch.renorm(weight.data, 2, 0, 0.5))


class ShrinkAndPerturb(Idiom):
    """Shrink the weights and add seeded noise after each epoch."""

    def after_epoch(self, run):
        generator = torch.Generator().manual_seed(run.epoch)
        with torch.no_grad():
            for p in run.model.parameters():
                p.mul_(0.8).add_(0.01 * torch.randn(p.shape, generator=generator).to(run.device))


class DecayBeforeEpoch(Idiom):
    """Scale a weight at the start of each epoch."""

    def before_epoch(self, run):
        run.model.head.weight.data.mul_(0.5)


class AddToStateDictEntry(Idiom):
    """Add a tensor on the model's device to an entry of `model.state_dict()`."""

    def after_step(self, run):
        run.model.state_dict()["head.bias"].add_(torch.full((1,), 0.01, device=run.device))


class EditThroughNumPy(Idiom):
    """Centre a weight through `numpy()`, inside `worker.whole_parameters()`."""

    needs_cpu = True

    def after_step(self, run):
        with run.worker.whole_parameters(run.model.head):
            weight = run.model.head.weight.detach().numpy()
            weight -= weight.mean(axis=1, keepdims=True)


class FlatVector(Idiom):
    """Edit the weights through `parameters_to_vector` and `vector_to_parameters`."""

    def after_step(self, run):
        if run.step % 3 == 0:
            vector = nn.utils.parameters_to_vector(run.model.parameters()).detach()
            nn.utils.vector_to_parameters(vector - 0.2 * vector.mean(), run.model.parameters())


class WriteThroughStateDict(Idiom):
    """Write to a tensor of `model.state_dict()`."""

    def after_step(self, run):
        run.model.state_dict()["blocks.1.mlp.0.weight"].mul_(0.9)


class RewindWeights(Idiom):
    """Load the weights of an earlier step with `load_state_dict`."""

    def after_step(self, run):
        if run.step == 3:
            self.earlier = {name: value.clone() for name, value in run.model.state_dict().items()}
        if run.step == 9:
            run.model.load_state_dict(self.earlier)


class EditWholeParameters(Idiom):
    """Orthogonalize a weight inside `worker.whole_parameters()`."""

    def after_step(self, run):
        if run.step % 4 == 2:
            with run.worker.whole_parameters():
                weight = run.model.blocks[1].mlp[0].weight
                left, _, right = torch.linalg.svd(weight.data, full_matrices=False)
                weight.data = left @ right


class TiedWeights(Idiom):
    """Tie the head to the embedding."""

    def build(self, run):
        run.model.head = nn.Linear(WIDTH, VOCABULARY, bias=False)
        run.model.head.weight = run.model.embedding.weight


class FrozenLayers(Idiom):
    """Freeze the embedding and a block before `prepare`."""

    def build(self, run):
        run.model.embedding.requires_grad_(False)
        run.model.blocks[0].requires_grad_(False)


class GradualUnfreezing(Idiom):
    """Freeze a block for the first epoch."""

    def before_epoch(self, run):
        run.model.blocks[0].requires_grad_(run.epoch > 0)


class FreezeLater(Idiom):
    """Freeze a block for good in the middle of training."""

    def after_step(self, run):
        if run.step == 3:
            run.model.blocks[1].requires_grad_(False)


class UnusedLayer(Idiom):
    """Have a layer that the forward pass never calls, and show that it stays as it was."""

    def build(self, run):
        run.model.spare = nn.Linear(WIDTH, 2)


class WeightStatistics(Idiom):
    """Print each weight's norm in an f-string, and count the parameters."""

    def after_step(self, run):
        run.observe("norms", [float(f"{p.norm():.6f}") for p in run.model.parameters()])
        run.observe("count", sum(p.numel() for p in run.model.parameters()))


class WeightsToNumPy(Idiom):
    """Export a weight with `.detach().cpu().numpy()`."""

    def finish(self, run):
        run.observe("weight", run.model.blocks[1].mlp[0].weight.detach().cpu().numpy())


class ShrinkingBlock(Block):
    def forward(self, x):
        if self.training:
            self.mlp[2].weight.data.mul_(0.9)
        return super().forward(x)


class ShrinkInForward(Idiom):
    """Scale a weight in every training call of `forward`."""

    def build(self, run):
        run.model.blocks.append(ShrinkingBlock())


class RoundedBlock(Block):
    def forward(self, x):
        weight = self.mlp[0].weight
        if not hasattr(weight, "exact"):
            weight.exact = weight.data.clone()
        weight.data = (4 * weight.exact).round() / 4
        return super().forward(x)


class RoundInForward(Idiom):
    """Round a weight in `forward`, and keep its exact values in an attribute of the parameter."""

    def build(self, run):
        run.model.blocks.append(RoundedBlock())

    def after_backward(self, run):
        for p in run.model.parameters():
            if hasattr(p, "exact"):
                p.data.copy_(p.exact)

    def after_step(self, run):
        for p in run.model.parameters():
            if hasattr(p, "exact"):
                p.exact.copy_(p.data)


class GatedBlock(Block):
    def __init__(self):
        super().__init__()
        self.register_buffer("gate", torch.ones(WIDTH))

    def forward(self, x):
        return self.gate * super().forward(x)


class EditBuffer(Idiom):
    """Change a block's buffer in place, and read it."""

    def build(self, run):
        run.model.blocks.append(GatedBlock())
        self.block = len(run.model.blocks) - 1

    def after_step(self, run):
        gate = run.model.blocks[self.block].gate
        gate[run.step % WIDTH] *= 0.5
        run.observe("gate", gate.sum())


class AssignBuffer(EditBuffer):
    """Replace a block's buffer by one that is computed from it."""

    def after_step(self, run):
        block = run.model.blocks[self.block]
        block.gate = 0.9 * block.gate + 0.01 * torch.arange(WIDTH, device=run.device)


class SummingBlock(Block):
    def __init__(self):
        super().__init__()
        self.register_buffer("usage", torch.zeros(WIDTH))

    def forward(self, x):
        if self.training:
            self.usage += x.detach().abs().sum((0, 1))
        return super().forward(x)


class SumInBuffer(Idiom):
    """Add up each batch's activations in a buffer, as the codebook of a VQ-VAE does."""

    def build(self, run):
        run.model.blocks.append(SummingBlock())


class FrozenBatchNormBlock(Block):
    def __init__(self):
        super().__init__()
        self.batch_norm = nn.BatchNorm1d(WIDTH).eval()
        self.batch_norm.running_mean.normal_()

    def train(self, mode=True):
        super().train(mode).batch_norm.eval()
        return self

    def forward(self, x):
        return super().forward(self.batch_norm(x.mT).mT)


class FrozenBatchNorm(Idiom):
    """Fine-tune a block whose batch norm stays in eval mode."""

    def build(self, run):
        run.model.blocks.append(FrozenBatchNormBlock())
