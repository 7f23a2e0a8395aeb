"""A trial tells optimizers that treat each tensor by itself from those that need all tensors."""

import copy

import pytest
import pytorch_optimizer
import torch
from prodigyopt import Prodigy
from schedulefree import AdamWScheduleFree
from torch import nn
from torch.optim.optimizer import register_optimizer_step_pre_hook

from paceline.model.optimizers.coupling import find_coupling
from paceline.split.sharing.memory import state_ratio

CPU = torch.device("cpu")


def parameters():
    return list(nn.Sequential(nn.Embedding(600, 128), nn.Linear(128, 8), nn.Linear(8, 4)).parameters())


class Adam(torch.optim.Adam):
    pass


class Scaled(torch.optim.Optimizer):
    """SGD, with a factor for each tensor."""

    def __init__(self, params):
        super().__init__(params, {"lr": 0.0})
        self.count = 0

    def factors(self, tensors):
        return (1.0 for _ in tensors)

    @torch.no_grad()
    def step(self, closure=None):
        self.count += 1
        tensors = [p for p in self.param_groups[0]["params"] if p.grad is not None]
        for p, factor in zip(tensors, self.factors(tensors), strict=False):
            p.sub_(p.grad * factor * self.param_groups[0]["lr"])


class TrustRatio(Scaled):
    def factors(self, tensors):
        return (p.norm().item() / p.grad.norm().item() for p in tensors)


class LimitNeverReached(Scaled):
    def factors(self, tensors):
        return [1.0 if sum(p.grad.norm() for p in tensors) < 1e30 else 0.0] * len(tensors)


class LimitInPython(Scaled):
    def factors(self, tensors):
        return [1.0 if sum(p.grad.norm().item() for p in tensors) < 1e30 else 0.0] * len(tensors)


class LimitInNumpy(Scaled):
    def factors(self, tensors):
        return [1.0 if sum(abs(p.grad.numpy()).mean() for p in tensors) < 300 else 0.5] * len(tensors)


class CouplesLate(LimitNeverReached):
    def factors(self, tensors):
        return super().factors(tensors) if self.count > 5000 and self.count % 200 == 0 else [1.0] * len(tensors)


class BySize(Scaled):
    def factors(self, tensors):
        return [1 / max(1, sum(p.numel() for p in self.param_groups[0]["params"]))] * len(tensors)


class Random(Scaled):
    def factors(self, tensors):
        return (torch.rand(()) for _ in tensors)


class CountsTensors(Scaled):
    def factors(self, tensors):
        self.updated = len(tensors)
        return super().factors(tensors)


class StateInAttribute(Scaled):
    def factors(self, tensors):
        return (vars(self).setdefault("first", {}).setdefault(p, p.grad.clone()).sign() for p in tensors)


class Fails(Scaled):
    def factors(self, tensors):
        raise ValueError


def with_replaced_step(params):
    optimizer = Scaled(params)
    step = optimizer.step
    optimizer.step = lambda: step()
    return optimizer


def with_scheduler(params):
    torch.optim.lr_scheduler.StepLR(optimizer := Scaled(params), 1)
    return optimizer


PER_TENSOR = {
    "subclass": Adam,
    "foreach": lambda params: Adam(params, foreach=True),
    "fused": lambda params: Adam(params, fused=True),
    "scheduled": with_scheduler,
    "trust ratio": TrustRatio,
    "schedule-free": AdamWScheduleFree,
    "wrapper": lambda params: pytorch_optimizer.Lookahead(torch.optim.AdamW(params)),
    "factored": pytorch_optimizer.CAME,
}


@pytest.mark.parametrize("name", PER_TENSOR)
@pytest.mark.parametrize("steps", [0, 2])
def test_stages_may_step_their_own_tensors_and_the_trial_leaves_no_trace(name, steps):
    optimizer = PER_TENSOR[name](tensors := parameters())
    getattr(optimizer, "train", lambda: None)()
    for _ in range(steps):
        for tensor in tensors:
            tensor.grad = torch.randn_like(tensor)
        optimizer.step()

    def everything():
        states = [optimizer.state.get(tensor, {}) for tensor in tensors]
        return [tensors, states, optimizer.param_groups[0]["lr"], getattr(optimizer, "count", 0), torch.get_rng_state()]

    before = copy.deepcopy(everything())
    with register_optimizer_step_pre_hook(lambda *_: pytest.fail("a global hook has seen the trial")):
        assert find_coupling(optimizer, CPU) is None
    torch.testing.assert_close(everything(), before, rtol=0, atol=0)


@pytest.mark.parametrize(
    ("build", "reason"),
    [
        (Prodigy, "several tensors"),
        (pytorch_optimizer.DAdaptAdam, "several tensors"),
        (lambda params: pytorch_optimizer.Lamb(params, pre_norm=True), "several tensors"),
        (LimitNeverReached, "combines the values"),
        (LimitInPython, "reads the values"),
        (LimitInNumpy, "by other tensors"),
        (CouplesLate, "combines the values"),
        (BySize, "by other tensors"),
        (Random, "by random numbers"),
        (CountsTensors, "derives its updated"),
        (StateInAttribute, "derives its first"),
        (Fails, "ValueError"),
        (with_replaced_step, "replaced"),
    ],
)
def test_a_coupling_or_a_failed_trial_is_reported(build, reason):
    assert reason in find_coupling(build(parameters()), CPU)


def test_the_size_of_a_custom_optimizers_state_is_measured():
    assert state_ratio(Scaled(parameters()), CPU) == 0
    assert state_ratio(Adam(parameters(), amsgrad=True), CPU) == pytest.approx(3, abs=0.01)
