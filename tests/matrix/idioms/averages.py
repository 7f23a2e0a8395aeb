"""Running averages of the weights."""

import copy

import torch
from torch.optim import swa_utils

from tests.matrix.script import Classifier, Idiom


class WorkerAverage(Idiom):
    """Keep a moving average with `worker.average_weights`, and evaluate it after each epoch."""

    def start(self, run):
        self.average = run.worker.average_weights(decay=0.7)

    def after_step(self, run):
        self.average.update()

    def after_epoch(self, run):
        if run.step:
            with self.average.applied():
                run.observe("loss of the average", run.held_out_loss())

    def finish(self, run):
        run.observe("average", dict(self.average.state_dict()))


class TorchAveragedModel(Idiom):
    """Update PyTorch's `AveragedModel` after each step."""

    def build(self, run):
        self.average = swa_utils.AveragedModel(run.model, run.device)

    def after_step(self, run):
        self.average.update_parameters(run.model)

    def finish(self, run):
        run.observe("loss of the average", run.held_out_loss(self.average))


class DeepCopyAverage(Idiom):
    """Copy the model with `copy.deepcopy` after `prepare`, and move the copy towards it after each step."""

    def start(self, run):
        self.average = run.worker.keep("copy", copy.deepcopy(run.model))

    def after_step(self, run):
        with torch.no_grad():
            for mean, p in zip(self.average.parameters(), run.model.parameters(), strict=True):
                mean.lerp_(p, 0.3)

    def finish(self, run):
        run.observe("loss of the average", run.held_out_loss(self.average))


class ShadowParameters(Idiom):
    """Keep a moving average in a dict of cloned parameters, and swap it in for the last evaluation."""

    def start(self, run):
        self.shadow = {name: p.detach().clone() for name, p in run.model.named_parameters()}

    def after_step(self, run):
        for name, p in run.model.named_parameters():
            self.shadow[name] = 0.7 * self.shadow[name] + 0.3 * p.data

    def finish(self, run):
        for name, p in run.model.named_parameters():
            p.data.copy_(self.shadow[name])
        run.observe("loss of the average", run.held_out_loss())


class StateDictAverage(Idiom):
    """Average `model.state_dict()` over the steps, and load the mean at the end."""

    def start(self, run):
        self.total = {name: torch.zeros_like(value) for name, value in run.model.state_dict().items()}

    def after_step(self, run):
        for name, value in run.model.state_dict().items():
            self.total[name] += value

    def finish(self, run):
        run.model.load_state_dict({name: value / run.step for name, value in self.total.items()})


class LookaheadByHand(Idiom):
    """Pull the weights back towards a slow copy at every third step."""

    def start(self, run):
        self.slow = [p.detach().clone() for p in run.model.parameters()]

    def after_step(self, run):
        if run.step % 3 == 0:
            for slow, p in zip(self.slow, run.model.parameters(), strict=True):
                slow.add_(p.data - slow, alpha=0.5)
                p.data.copy_(slow)


class MeanTeacher(Idiom):
    """Train towards the outputs of a teacher that is a moving average of the model."""

    def build(self, run):
        self.teacher = Classifier().requires_grad_(False).to(run.device)

    def loss(self, run, tokens, labels):
        output = run.model(tokens)
        return super().loss(run, tokens, labels) + (output[:, :4] - self.teacher(tokens)).square().mean()

    def after_step(self, run):
        student = run.model.state_dict()
        for name, value in self.teacher.state_dict().items():
            value.lerp_(student[name], 0.3)
