"""The features that add a layer to the model: autograd functions, state, and errors."""

import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

from tests.generated.script import GLOBALS, POISON, STEP, STEPS, WIDTH, Feature

TRIGGERS = ("attribute", "buffer", "global", "data")
"""How a layer learns that it should begin to act."""


class Layer(nn.Module):
    """Does nothing before step `start`."""

    def __init__(self, start, trigger):
        super().__init__()
        self.start, self.trigger = start, trigger
        self.is_switched_on = not start
        if start and trigger == "buffer":
            self.register_buffer("switch", torch.zeros(()))
        self.set_up()

    def set_up(self):
        """Create the layer's own state."""

    def switch_on(self):
        if self.start and self.trigger == "attribute":
            self.is_switched_on = True
        elif self.start and self.trigger == "buffer":
            self.switch.fill_(1)

    def is_on(self, hidden):
        if not self.start or self.trigger == "attribute":
            return self.is_switched_on
        if self.trigger == "buffer":
            return bool(self.switch)
        if self.trigger == "global":
            return GLOBALS.step >= self.start
        return bool(hidden[..., STEP].max() > (self.start - 0.5) / STEPS)

    def forward(self, values, hidden):
        return self.act(values, hidden) if self.is_on(hidden) else values

    def act(self, values, hidden):
        raise NotImplementedError


class LayerFeature(Feature):
    """Adds an instance of its class `Added` at `place`."""

    Added = Layer

    def __init__(self, seed):
        super().__init__(seed)
        self.trigger = self.random.choice(TRIGGERS)

    def __str__(self):
        return super().__str__().removesuffix(")") + (f", switched on by {self.trigger})" if self.start else ")")

    def build(self, run):
        self.layer = self.module(run).extras[self.name] = self.Added(self.start, self.trigger)

    def begin(self, run):
        self.layer.switch_on()


class ChangeGradient(torch.autograd.Function):
    @staticmethod
    def forward(context, values, change):
        context.change = change
        return values.clone()

    @staticmethod
    def backward(context, gradient):
        return context.change(gradient), None


class AttachPenalty(torch.autograd.Function):
    @staticmethod
    def forward(context, values, penalty):
        return values.clone()

    @staticmethod
    def backward(context, gradient):
        return gradient, gradient.new_full((), 0.3)


class Cube(torch.autograd.Function):
    @staticmethod
    def forward(context, values):
        context.save_for_backward(values)
        return values**3 / 9

    @staticmethod
    def backward(context, gradient):
        return gradient * context.saved_tensors[0].square() / 3


# Autograd functions ---------------------------------------------------------------------------------------------------


class SavedTensors(LayerFeature):
    class Added(Layer):
        def act(self, values, hidden):
            return values - Cube.apply(values.tanh())


class ReversedGradient(LayerFeature):
    class Added(Layer):
        def act(self, values, hidden):
            return ChangeGradient.apply(values, lambda gradient: -0.5 * gradient)


class ClampedGradient(LayerFeature):
    """The result depends on the scale of the gradient."""

    class Added(Layer):
        def act(self, values, hidden):
            return ChangeGradient.apply(values, lambda gradient: gradient.clamp(-0.005, 0.005))


class NormalizedGradient(LayerFeature):
    """The rows are independent in the forward pass, and not in the backward pass."""

    class Added(Layer):
        def act(self, values, hidden):
            return ChangeGradient.apply(
                values, lambda gradient: 0.1 * gradient / (gradient.square().sum() + 0.01) ** 0.5
            )


class AttachedPenalty(LayerFeature):
    class Added(Layer):
        def act(self, values, hidden):
            return AttachPenalty.apply(values, values.mean(0).square().mean())


class BackwardReadsAttribute(LayerFeature):
    class Added(Layer):
        def set_up(self):
            self.factor = 1.0

        def act(self, values, hidden):
            return ChangeGradient.apply(values, lambda gradient: self.factor * gradient)

    def after_pass(self, run):
        self.layer.factor *= 0.9


class BackwardWritesBuffer(LayerFeature):
    class Added(Layer):
        def set_up(self):
            self.register_buffer("total", torch.zeros(WIDTH))

        def act(self, values, hidden):
            return ChangeGradient.apply(values, self.record)

        def record(self, gradient):
            self.total += gradient.detach().abs().sum((0, 1))
            return gradient


class Checkpoint(LayerFeature):
    class Added(Layer):
        def set_up(self):
            self.inner = nn.Linear(WIDTH, WIDTH)

        def act(self, values, hidden):
            return checkpoint(lambda given: self.inner(given).sin(), values, use_reentrant=False)


class ReentrantCheckpoint(LayerFeature):
    class Added(Checkpoint.Added):
        def act(self, values, hidden):
            if not values.requires_grad:
                return self.inner(values).sin()
            return checkpoint(lambda given: self.inner(given).sin(), values, use_reentrant=True)


class HookInForward(LayerFeature):
    class Added(Layer):
        def act(self, values, hidden):
            values = values.clone()
            if values.requires_grad:
                values.register_hook(lambda gradient: gradient - 0.5 * gradient.mean(0))
            return values


# State ----------------------------------------------------------------------------------------------------------------


class BankWrittenByLoop(LayerFeature):
    class Added(Layer):
        def set_up(self):
            self.register_buffer("bank", torch.eye(WIDTH))

        def act(self, values, hidden):
            return values @ self.bank

    def after_pass(self, run):
        bank = self.layer.bank.data if self.place % 2 else self.layer.bank
        bank[run.index % WIDTH].lerp_(run.inputs[0, 0].detach(), 0.2)


class AnnealedTemperature(LayerFeature):
    class Added(Layer):
        def set_up(self):
            self.temperature = 1.0

        def act(self, values, hidden):
            return values / self.temperature

    def after_pass(self, run):
        self.layer.temperature += 0.05


class RunningMean(LayerFeature):
    class Added(Layer):
        def set_up(self):
            self.register_buffer("mean", torch.zeros(WIDTH))

        def act(self, values, hidden):
            centred = values - self.mean
            if self.training:
                self.mean = self.mean.lerp(values.detach().mean((0, 1)), 0.2)
            return centred


class BatchNorm(LayerFeature):
    class Added(Layer):
        def set_up(self):
            self.norm = nn.BatchNorm1d(WIDTH, eps=0.1)

        def act(self, values, hidden):
            return self.norm(values.transpose(1, 2)).transpose(1, 2)


class CountedCalls(LayerFeature):
    class Added(Layer):
        def set_up(self):
            self.calls = 0

        def act(self, values, hidden):
            self.calls += self.training
            return values * (1 - 0.5 / (1 + self.calls))


class MixedRows(LayerFeature):
    class Added(Layer):
        def act(self, values, hidden):
            return values - 0.5 * values.mean(0)


class PenaltyInAttribute(LayerFeature):
    class Added(Layer):
        def set_up(self):
            self.penalty = 0.0

        def act(self, values, hidden):
            self.penalty = values.mean(0).square().mean()
            return values

    def loss(self, run, loss):
        return loss + self.layer.penalty


class PenaltyInGlobal(LayerFeature):
    class Added(Layer):
        def act(self, values, hidden):
            GLOBALS.penalties.append(values.mean(0).square().mean())
            return values

    def loss(self, run, loss):
        return loss + sum(GLOBALS.penalties)


# Errors ---------------------------------------------------------------------------------------------------------------


class Poisoned(LayerFeature):
    """Marks one row in some batches, so that in a divided batch only one machine meets it."""

    mark = 0.0

    def inputs(self, run, inputs):
        if self.random.random() < 0.25:
            inputs[self.random.choice([0, -1]), :, POISON] = self.mark
        return inputs


class ForwardRaises(Poisoned):
    caught = (torch.OutOfMemoryError,)
    mark = 1.0

    class Added(Layer):
        def act(self, values, hidden):
            if (hidden[..., POISON] > 0).any():
                raise torch.OutOfMemoryError("this batch is too large")
            return values


class BackwardRaises(Poisoned):
    caught = (FloatingPointError,)
    mark = -1.0

    class Added(Layer):
        def act(self, values, hidden):
            marks = hidden[..., POISON].detach()

            def check(gradient):
                if (marks < 0).any():
                    raise FloatingPointError("this gradient is not finite")
                return gradient

            return ChangeGradient.apply(values, check)


FEATURES = (
    SavedTensors,
    ReversedGradient,
    ClampedGradient,
    NormalizedGradient,
    AttachedPenalty,
    BackwardReadsAttribute,
    BackwardWritesBuffer,
    Checkpoint,
    ReentrantCheckpoint,
    HookInForward,
    BankWrittenByLoop,
    AnnealedTemperature,
    RunningMean,
    BatchNorm,
    CountedCalls,
    MixedRows,
    PenaltyInAttribute,
    PenaltyInGlobal,
    ForwardRaises,
    BackwardRaises,
)
