"""Whatever a check finds, and however late, the run ends with the weights of one process."""

import contextlib
import os
from unittest import mock

import pytest
import torch
from torch import nn
from torch.nn import functional as F

from paceline.machines.divided import bodies
from tests.generated.test_loops import plainly, run
from tests.machines.planted_faults import FAULTS

STEPS = 14
"""The last scheduled audit comes before step 10."""


def weights_of(model):
    return torch.cat([each.flatten() for each in model.state_dict().values()]).tolist()


def assert_like_one_process(machines, way, function, **arguments):
    expected = function(plainly, **arguments)
    for report in run(machines, way, function, **arguments):
        assert report.result == pytest.approx(expected, abs=1e-10), machines.output


# Faults in paceline's own code ----------------------------------------------------------------------------------------


class Tagger(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(*(nn.Sequential(nn.Linear(6, 6), nn.Tanh()) for _ in range(3)))

    def forward(self, x, labels):
        return F.cross_entropy(self.layers(x), labels, ignore_index=0)


def train_with_fault(prepare, fault):
    torch.manual_seed(0)
    model = Tagger().double()
    with contextlib.ExitStack() as patches:
        if prepare is not plainly:
            patches.enter_context(mock.patch.object(bodies, "CHEAP_BYTES", 0))  # The loss is then divided too.
            FAULTS[fault](lambda *arguments: patches.enter_context(mock.patch.object(*arguments)))
        model, optimizer = prepare(model, torch.optim.SGD(model.parameters(), lr=0.5))
        for step_inputs in torch.randn(4, 2, 9, 6).double():
            for x in step_inputs:
                model(x, torch.arange(9) % 6).backward()
            nn.utils.clip_grad_norm_(model.parameters(), 0.1)
            optimizer.step()
            optimizer.zero_grad()
        return weights_of(model)


@pytest.mark.parametrize("way", ["turns", "divided", "pipeline"])
@pytest.mark.parametrize("fault", FAULTS)
def test_no_planted_fault_stays_in_the_weights(machines, way, fault):
    assert_like_one_process(machines, way, train_with_fault, fault=fault)


# Terms that start late ------------------------------------------------------------------------------------------------


class Repel(torch.autograd.Function):
    """Its backward pass pushes the rows away from their mean, with a strength that the loop sets."""

    visible = 0.0
    hidden = torch.zeros(())

    @staticmethod
    def forward(context, rows):
        context.save_for_backward(rows)
        return rows.clone()

    @staticmethod
    def backward(context, gradient):
        (rows,) = context.saved_tensors
        return gradient - (Repel.visible + Repel.hidden) * (rows - rows.mean(0))


class Block(nn.Linear):
    has_detour = torch.tensor(False)

    def forward(self, x):
        output = Repel.apply(super().forward(x).tanh())
        return Repel.apply(output) if Block.has_detour else output


def train_with_late_term(prepare, switch, first, last=STEPS, saves=False):
    """Return a model that the script never saves, unless it `saves`, so that only the script's end can audit it."""
    torch.manual_seed(0)
    model = nn.Sequential(*(Block(6, 6) for _ in range(3))).double()
    model, optimizer = prepare(model, torch.optim.SGD(model.parameters(), lr=0.1))
    Repel.visible = 0.0
    Repel.hidden.zero_()
    Block.has_detour.fill_(False)
    for step, x in enumerate(torch.randn(STEPS, 8, 6).double()):
        strength = 0.1 * (first <= step <= last)
        if switch == "number":
            Repel.visible = strength
        else:
            Repel.hidden.fill_(strength)
            Block.has_detour.fill_(switch == "path" and strength > 0)
        model(x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    model.eval()
    if saves:
        return weights_of(model)
    return [each.square().sum().item() for each in model.parameters()]


@pytest.mark.parametrize("way", ["divided", "pipeline"])
def test_a_term_that_a_variable_switches_on_for_one_step_needs_no_restart(machines, way):
    assert_like_one_process(machines, way, train_with_late_term, switch="number", first=11, last=11)
    assert machines.returns == []


@pytest.mark.parametrize("way", ["divided", "pipeline"])
@pytest.mark.parametrize(("first", "saves"), [(5, False), (STEPS - 1, False), (STEPS - 1, True)])
def test_a_term_that_starts_unseen_is_found_even_in_the_last_step(machines, way, first, saves):
    assert_like_one_process(machines, way, train_with_late_term, switch="tensor", first=first, saves=saves)
    (cause,) = machines.returns
    assert cause.startswith("an audit found that")


def test_a_path_that_a_pipeline_takes_in_one_step_is_audited_afterwards(machines):
    assert_like_one_process(machines, "pipeline", train_with_late_term, switch="path", first=11, last=11)
    assert len(machines.returns) == 1


@pytest.mark.parametrize("way", ["divided", "pipeline"])
def test_a_run_without_a_fault_does_not_restart(machines, way):
    assert_like_one_process(machines, way, train_with_late_term, switch="tensor", first=STEPS)
    assert machines.returns == []


def switch_a_term_on_after_training(prepare):
    result = train_with_late_term(prepare, "number", first=STEPS)
    Repel.visible = 1.0
    return result


@pytest.mark.parametrize("way", ["divided", "pipeline"])
def test_a_change_after_the_last_pass_is_no_fault(machines, way):
    assert_like_one_process(machines, way, switch_a_term_on_after_training)
    assert machines.returns == []


def change_own_weights_after_training(prepare):
    prepared = []

    def keeping(*things):
        prepared.extend(prepare(*things))
        return prepared

    result = train_with_late_term(keeping, "number", first=STEPS)
    prepared[0][1].weight.data.add_(os.getpid() % 1000 / 1000)
    return result


def test_weights_that_a_machine_changes_after_training_are_no_fault(machines):
    assert_like_one_process(machines, "divided", change_own_weights_after_training)
    assert machines.returns == []


# Changes that a pipeline's plan does not know -------------------------------------------------------------------------


class Counting(nn.Linear):
    """From a large input on, it adds to a buffer that all such layers share."""

    def __init__(self, total):
        super().__init__(6, 6)
        self.register_buffer("total", total)

    def forward(self, x):
        if x.abs().max() > 100:
            self.total += 1
        return x + super().forward(x.tanh()) * self.total.clone()


class Growing(nn.Linear):
    """At its first large input, it creates a parameter."""

    def __init__(self, _total):
        super().__init__(6, 6)

    def forward(self, x):
        if x.abs().max() > 100 and not hasattr(self, "gain"):
            self.gain = nn.Parameter(torch.full((), 0.5, dtype=x.dtype), requires_grad=False)
        return x + super().forward(x.tanh()) * getattr(self, "gain", 1.0)


def train_with_late_change(prepare, layer):
    torch.manual_seed(0)
    total = torch.ones((), dtype=torch.float64)
    model = nn.Sequential(*({"counting": Counting, "growing": Growing}[layer](total) for _ in range(3))).double()
    model, optimizer = prepare(model, torch.optim.SGD(model.parameters(), lr=0.01))
    inputs = torch.randn(STEPS, 8, 6).double()
    inputs[11, :, 0] = 1000
    for x in inputs:
        model(x).tanh().square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    return [each.square().sum().item() for name, each in model.named_parameters() if "gain" not in name]


def test_stages_that_start_to_write_one_buffer_end_like_one_process(machines):
    assert_like_one_process(machines, "pipeline", train_with_late_change, layer="counting")
    (cause,) = machines.returns
    assert "which several blocks share" in cause


def test_a_stage_that_creates_a_parameter_ends_like_one_process(machines):
    assert_like_one_process(machines, "pipeline", train_with_late_change, layer="growing")


# The check of the sum -------------------------------------------------------------------------------------------------


class OwnGradients(torch.autograd.Function):
    """Recomputes a layer, and asks autograd for its weights' gradients, as a reversible network does."""

    @staticmethod
    def forward(context, layer, x, *_weights):
        context.layer = layer
        context.save_for_backward(x)
        return F.linear(x, layer.weight, layer.bias)

    @staticmethod
    def backward(context, gradient):
        layer = context.layer
        x = context.saved_tensors[0].detach().requires_grad_()
        with torch.enable_grad():
            output = F.linear(x, layer.weight, layer.bias)
        return None, *torch.autograd.grad(output, [x, layer.weight, layer.bias], gradient)


class Reversible(nn.Linear):
    def forward(self, x):
        return OwnGradients.apply(self, x, self.weight, self.bias)


def train_in_low_precision(prepare, dtype):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(16, 16), nn.Dropout(0.3), Reversible(16, 16), nn.Linear(16, 4)).to(dtype)
    model, optimizer = prepare(model, torch.optim.SGD(model.parameters(), lr=0.01))
    for step_inputs in torch.randn(5, 6, 8, 16).to(dtype):
        for scale, x in enumerate(step_inputs):
            (model(x).square().mean() * 0.1**scale).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.01)
        optimizer.step()
        optimizer.zero_grad()
    return True


@pytest.mark.parametrize("way", ["turns", "divided"])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16], ids=str)
def test_rounding_dropout_and_inner_gradients_raise_no_alarm(machines, way, dtype):
    assert len(run(machines, way, train_in_low_precision, dtype=dtype)) == 2
    assert machines.returns == []
