"""The features of the training loop: hooks, writes between passes, second passes, errors and uneven batches."""

import torch
from torch.nn import functional as F

from tests.generated.script import WRITABLE, Feature, PassFeature

# Hooks ----------------------------------------------------------------------------------------------------------------


class ForwardHook(Feature):
    def begin(self, run):
        self.handle = self.linear(run).register_forward_hook(lambda _module, _inputs, output: 0.8 * output)

    def after_step(self, run):
        if run.step == self.start + 2:
            self.handle.remove()


class ForwardPreHook(Feature):
    def begin(self, run):
        self.linear(run).register_forward_pre_hook(lambda _module, inputs: (inputs[0].sin(),))


class CollectedActivations(Feature):
    def begin(self, run):
        self.collected = collected = {}
        self.linear(run).register_forward_hook(lambda _module, _inputs, output: collected.update(latest=output))

    def loss(self, run, loss):
        return loss + 0.1 * self.collected["latest"].square().mean()


class ModuleBackwardHook(Feature):
    def begin(self, run):
        def halve(_module, gradients, _):
            return tuple(None if each is None else each / 2 for each in gradients)

        self.linear(run).register_full_backward_hook(halve)


class WeightHook(Feature):
    def begin(self, run):
        self.linear(run).weight.register_hook(lambda gradient: gradient.clamp(-0.02, 0.02))


class AccumulationHook(Feature):
    def begin(self, run):
        def decay(weight):
            weight.grad.mul_(0.8)

        self.linear(run).weight.register_post_accumulate_grad_hook(decay)


class OutputHook(Feature):
    def loss(self, run, loss):
        if run.logits.requires_grad:
            run.logits.register_hook(lambda gradient: gradient - 0.5 * gradient.mean(0))
        return loss


# Writes between passes ------------------------------------------------------------------------------------------------


class WeightWrittenBetweenPasses(Feature):
    def after_pass(self, run):
        self.linear(run).weight.data.mul_(0.97)


class WeightClampedAfterStep(Feature):
    def after_step(self, run):
        with torch.no_grad():
            self.linear(run).weight.clamp_(-0.3, 0.3)


class FrozenInSomePasses(Feature):
    def inputs(self, run, inputs):
        self.linear(run).bias.requires_grad_((run.step + run.index) % 2 == 0)
        return inputs


class InputsOverwritten(Feature):
    """A loader reuses its memory."""

    def after_pass(self, run):
        run.inputs.detach().numpy()[..., 2:] = 7.0


class GradientEditedBetweenPasses(Feature):
    def after_pass(self, run):
        if (gradient := self.linear(run).weight.grad) is not None:
            run.see("a gradient's norm", gradient.norm())
            gradient.mul_(0.7)


class GradientsDropped(Feature):
    def inputs(self, run, inputs):
        if run.index == 1 and run.step % 2:
            run.optimizer.zero_grad()
        return inputs


class ModeSwitched(Feature):
    def after_pass(self, run):
        run.model.train(not run.model.training)


class Clipping(Feature):
    def before_step(self, run):
        run.see("the gradient's norm", torch.nn.utils.clip_grad_norm_(run.model.parameters(), 0.3))


class WeightPenalty(Feature):
    def loss(self, run, loss):
        return loss + 0.05 * self.linear(run).weight.square().sum()


class LossRead(Feature):
    def loss(self, run, loss):
        return loss / (1 + loss.item())


# Second passes --------------------------------------------------------------------------------------------------------


class TwoViews(PassFeature):
    def run_pass(self, run):
        first, logits = run.forward(), run.logits
        second = run.forward(run.inputs * (1 - 0.3 * WRITABLE))
        (first + second + F.mse_loss(logits, run.logits)).backward()


class BackwardInOtherOrder(PassFeature):
    def run_pass(self, run):
        first = run.forward()
        run.forward(run.inputs.flip(0)).backward()
        first.backward()


class BackwardTwice(PassFeature):
    def run_pass(self, run):
        run.forward().backward(retain_graph=True)
        run.logits.square().mean().backward()


class BackwardIntoSomeWeights(PassFeature):
    def run_pass(self, run):
        weights = [each for each in run.model.parameters() if each.requires_grad]
        chosen = self.random.choice([weights, weights[::2], weights[-2:], [self.linear(run).weight]])
        if run.index % 2:
            torch.autograd.backward([run.forward()], inputs=chosen)
        else:
            run.forward().backward(inputs=chosen)


class GradientPenalty(PassFeature):
    def run_pass(self, run):
        inputs = run.inputs.clone().requires_grad_()
        loss = run.forward(inputs)
        (gradient,) = torch.autograd.grad(loss, inputs, create_graph=True)
        (loss + gradient.square().sum()).backward()


class GradientOfWeight(PassFeature):
    def run_pass(self, run):
        loss = run.forward()
        (gradient,) = torch.autograd.grad(loss, self.linear(run).weight, retain_graph=True)
        (loss / (1 + gradient.norm())).backward()


class AdversarialInputs(PassFeature):
    def run_pass(self, run):
        inputs = run.inputs.clone().requires_grad_()
        run.forward(inputs).backward()
        run.forward(run.inputs + WRITABLE * inputs.grad).backward()


class PerturbedWeights(PassFeature):
    def run_pass(self, run):
        weight = self.linear(run).weight
        run.forward().backward()
        with torch.no_grad():
            offset = 0.1 * weight.grad
            weight.add_(offset)
        run.forward().backward()
        with torch.no_grad():
            weight.sub_(offset)


class OwnTeacher(PassFeature):
    def run_pass(self, run):
        with torch.no_grad():
            targets = run.model(run.inputs.flip(0))
        (run.forward() + F.mse_loss(run.logits, targets)).backward()


class PassInsideHook(PassFeature):
    """A cached loss differentiates the outputs of a pass without a graph, and repeats that pass in a hook."""

    def run_pass(self, run):
        with torch.no_grad():
            cached = run.model(run.inputs)
        cached = cached.clone().requires_grad_()
        loss = F.cross_entropy(cached, run.labels)
        loss.backward()

        def repeat(_):
            with torch.enable_grad():
                run.logits = run.model(run.inputs)
                (run.logits * cached.grad).sum().backward()

        run.see("the cached loss", loss)
        loss = loss.detach().requires_grad_()
        loss.register_hook(repeat)
        loss.backward()


class UnusedPass(PassFeature):
    def run_pass(self, run):
        run.forward(run.inputs.flip(0))
        run.forward().backward()


class Validation(Feature):
    def after_step(self, run):
        was_training = run.model.training
        run.model.eval()
        with torch.no_grad():
            for rows in (8, 3):
                inputs, labels = run.batch(rows, 2)
                run.see("the validation loss", F.cross_entropy(run.model(inputs), labels))
        run.model.train(was_training)


# Errors ---------------------------------------------------------------------------------------------------------------


class SkippedBatch(Exception):
    """The loop gives up a batch between its forward and its backward pass."""


class LossRaises(Feature):
    caught = (SkippedBatch,)

    def loss(self, run, loss):
        if self.random.random() < 0.25:
            raise SkippedBatch
        return loss


class MalformedBatch(Feature):
    """PyTorch itself raises, in the model's first layer."""

    def after_pass(self, run):
        if self.random.random() < 0.25:
            try:
                run.model(run.inputs[..., 1:])
            except RuntimeError:
                run.see("a malformed batch", run.index)


# Uneven batches -------------------------------------------------------------------------------------------------------


class UnevenRows(Feature):
    def shapes(self, run, shapes):
        return [(self.random.choice([1, 2, 3, 5, 8, 13]), tokens) for _, tokens in shapes]


class UnevenTokens(Feature):
    def shapes(self, run, shapes):
        return [(rows, self.random.choice([2, 3, 7])) for rows, _ in shapes]


class UnevenPasses(Feature):
    def shapes(self, run, shapes):
        return (shapes * 4)[: self.random.randint(1, 4)]


class ShortLastBatch(Feature):
    def shapes(self, run, shapes):
        return [*shapes[:-1], (1, shapes[-1][1])] if run.step % 3 == 2 else shapes


FEATURES = (
    ForwardHook,
    ForwardPreHook,
    CollectedActivations,
    ModuleBackwardHook,
    WeightHook,
    AccumulationHook,
    OutputHook,
    WeightWrittenBetweenPasses,
    WeightClampedAfterStep,
    FrozenInSomePasses,
    InputsOverwritten,
    GradientEditedBetweenPasses,
    GradientsDropped,
    ModeSwitched,
    Clipping,
    WeightPenalty,
    LossRead,
    TwoViews,
    BackwardInOtherOrder,
    BackwardTwice,
    BackwardIntoSomeWeights,
    GradientPenalty,
    GradientOfWeight,
    AdversarialInputs,
    PerturbedWeights,
    OwnTeacher,
    PassInsideHook,
    UnusedPass,
    Validation,
    LossRaises,
    MalformedBatch,
    UnevenRows,
    UnevenTokens,
    UnevenPasses,
    ShortLastBatch,
)
