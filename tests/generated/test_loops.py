"""Loops that the generator cannot compose, because they draw dropout masks, differ by machine or measure memory."""

import functools
import gc
from collections.abc import Callable
from typing import NamedTuple

import pytest
import torch
from torch import nn
from torch.nn import functional as F

from paceline.split.sharing import own_inputs
from tests.generated.machines import WAYS

GIVEN = ["turns", "divided", "pipeline"]


class Loop(NamedTuple):
    """Stands in for a generated program."""

    train: Callable
    seed: int = 0


def run(machines, way, function, **arguments):
    """Return the reports of the machines that have finished the loop."""
    reports = machines.run(Loop(functools.partial(function, **arguments)), way)
    assert not any(each.error for each in reports), machines.output
    return [each for each in reports if each.result is not None]


def prepared(prepare, dropout=0.0, outputs=8):
    torch.manual_seed(0)
    blocks = nn.Sequential(*(nn.Sequential(nn.Linear(8, 8), nn.Dropout(dropout), nn.Tanh()) for _ in range(3)))
    model = nn.Sequential(blocks, nn.Linear(8, outputs)).double()
    return prepare(model, torch.optim.SGD(model.parameters(), lr=0.1))


def train_step(model, optimizer):
    model(torch.linspace(-1, 1, 64).double().view(8, 8)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()


def plainly(*things):
    return things


# Passes that are repeated from a saved random state -------------------------------------------------------------------


class OnBackward(torch.autograd.Function):
    @staticmethod
    def forward(context, loss, function):
        context.function = function
        return loss.clone()

    @staticmethod
    def backward(context, gradient):
        context.function(gradient)
        return gradient, None


def largest_change_of_repeated_passes(prepare, place):
    model, optimizer = prepared(prepare, dropout=0.3)
    changes = []

    def repeat(passes, _gradient):
        for inputs, state, first in passes:
            with torch.random.fork_rng(devices=[]), torch.enable_grad():
                torch.set_rng_state(state)
                second = model(inputs)
                second.square().mean().backward()
            changes.append((second - first).abs().max().item())

    for chunks in torch.randn(5, 2, 8, 8).double():
        with torch.no_grad():
            passes = [(inputs, torch.get_rng_state(), model(inputs)) for inputs in chunks]
        loss = torch.zeros((), requires_grad=True)
        if place == "hook":
            loss.register_hook(functools.partial(repeat, passes))
            loss.backward()
        elif place == "function":
            OnBackward.apply(loss, functools.partial(repeat, passes)).backward()
        else:
            repeat(passes, None)
        optimizer.step()
        optimizer.zero_grad()
    assert len(changes) == 10
    return max(changes)


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("place", ["hook", "function", "loop"])
def test_a_repeated_pass_gets_the_same_dropout_masks(machines, way, place):
    for report in run(machines, way, largest_change_of_repeated_passes, place=place):
        assert report.result < 1e-12


# Validation data that differs by machine ------------------------------------------------------------------------------


def validation_losses(prepare, has_gradients, difference, machine=None):
    machine = prepare.__self__.process_rank if machine is None else machine
    model, optimizer = prepared(prepare)
    inputs = torch.randn(3, 8, 8, generator=torch.Generator().manual_seed(1)).double()
    if machine and difference == "order":
        inputs[1:] = inputs[1:].flip(0)
    elif machine and difference == "rows":
        inputs = inputs[:, :6]
    elif machine and difference == "rounding":
        inputs *= 1 + 1e-13
    for _ in range(2):
        train_step(model, optimizer)
    model.eval()
    with torch.set_grad_enabled(has_gradients):
        return [F.mse_loss(model(batch), batch).item() for batch in inputs]


@pytest.mark.parametrize("way", GIVEN)
@pytest.mark.parametrize("has_gradients", [False, True])
@pytest.mark.parametrize("difference", ["order", "rows", "rounding"])
def test_each_machine_validates_on_its_own_inputs(machines, way, has_gradients, difference):
    reports = run(machines, way, validation_losses, has_gradients=has_gradients, difference=difference)
    is_shared = way != "turns" or has_gradients
    for machine, report in enumerate(reports):
        expected = validation_losses(plainly, has_gradients, difference, machine)
        assert report.result == pytest.approx(expected, abs=1e-11)
        assert (own_inputs.NOT_SHARED in report.messages) == (is_shared and difference != "rounding")


def features_of_a_frozen_model(prepare):
    worker = prepare.__self__
    model, optimizer = prepared(prepare)
    plain = nn.Linear(8, 8).double().requires_grad_(False)
    encoder = worker.prepare_frozen(nn.Sequential(plain))
    train_step(model, optimizer)
    inputs = torch.arange(64.0).double().view(8, 8).roll(worker.process_rank, 0)
    return (encoder(inputs) - F.linear(inputs, plain.weight, plain.bias)).abs().max().item()


def test_a_frozen_model_gets_each_machines_own_inputs(machines):
    assert [each.result < 1e-12 for each in run(machines, "divided", features_of_a_frozen_model)] == [True, True]


def test_the_sample_of_a_large_batch_is_not_only_its_border():
    images = F.pad(torch.ones(128, 2, 62, 62), (1, 1, 1, 1))
    sample = own_inputs._sample(images)
    assert len(sample) <= own_inputs.MAX_ELEMENTS
    assert sample.mean().item() == pytest.approx(images.mean().item(), abs=0.01)


# Losses that the loop keeps -------------------------------------------------------------------------------------------


def live_bytes():
    gc.collect()
    return sum(each.nbytes for each in gc.get_objects() if type(each) is torch.Tensor and each.is_cpu)


def bytes_held_by_losses(prepare, keep):
    model, optimizer = prepared(prepare, outputs=500)
    kept = []
    for step in range(14):
        for _ in range(2):
            logits = model(torch.ones(8, 8).double())
            loss = F.cross_entropy(logits, torch.arange(8))
            loss.backward()
            kept.append({"detached": loss.detach(), "graph": loss, "metric": logits.detach().mean()}[keep])
        optimizer.step()
        optimizer.zero_grad()
        if step == 3:
            before = live_bytes()
    return live_bytes() - before, [each.item() for each in kept]


@pytest.mark.parametrize("way", GIVEN)
@pytest.mark.parametrize("keep", ["detached", "graph", "metric"])
def test_a_kept_loss_does_not_hold_the_outputs_of_its_pass(machines, way, keep):
    bytes_of_logits = 8 * 500 * 8
    _, expected = bytes_held_by_losses(plainly, keep)
    for report in run(machines, way, bytes_held_by_losses, keep=keep):
        growth, values = report.result
        assert growth < 3 * bytes_of_logits
        assert values == pytest.approx(expected, abs=1e-11)


# Counters -------------------------------------------------------------------------------------------------------------


def count_from_the_third_step(prepare):
    """Neither the graph nor an attribute on the first stage shows the change."""
    model, optimizer = prepared(prepare)
    layer = model[0][-1][0]
    layer.calls = 0

    def count(module, _inputs):
        module.calls += step >= 2

    layer.register_forward_pre_hook(count)
    for step in range(5):  # noqa: B007
        train_step(model, optimizer)
    return layer.calls


def test_a_counter_that_starts_late_on_the_last_stage_counts_as_in_one_process(machines):
    (leader,) = run(machines, "pipeline", count_from_the_third_step)
    assert leader.result == count_from_the_third_step(plainly)
    assert "forward() updates `calls` in every call" in machines.returns[0]


# Evaluation after a change --------------------------------------------------------------------------------------------


class Centring(nn.Module):
    """Mixes the rows once it is switched on. A list hides the switch from the comparison of attributes."""

    def __init__(self):
        super().__init__()
        self.is_on = False
        self.hidden_switch = []

    def forward(self, values):
        return values - values.mean(0) if self.is_on or self.hidden_switch else values


def evaluate_after_a_switch(prepare, is_hidden):
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Sequential(nn.Linear(8, 8), Centring(), nn.Tanh()) for _ in range(3))).double()
    model, optimizer = prepare(model, torch.optim.SGD(model.parameters(), lr=0.1))
    inputs = torch.randn(8, 8).double()

    def evaluate():
        with torch.no_grad():
            return model(inputs).square().mean().item()

    for _ in range(9):  # The next scheduled audits are far away.
        train_step(model, optimizer)
        evaluate()
    if is_hidden:
        model[2][1].hidden_switch.append(True)
        optimizer.param_groups[0]["lr"] = 0.0
        for _ in range(2):
            train_step(model, optimizer)
    else:
        model[2][1].is_on = True
    return evaluate()


@pytest.mark.parametrize("is_hidden", [False, True])
def test_a_pipeline_evaluates_whole_batches_once_the_model_mixes_rows(machines, is_hidden):
    expected = evaluate_after_a_switch(plainly, is_hidden)
    for report in run(machines, "pipeline", evaluate_after_a_switch, is_hidden=is_hidden):
        assert report.result == pytest.approx(expected, abs=1e-11)


def write_to_a_buffer_once(prepare):
    def record(module, inputs):
        if switch:
            module.total += inputs[0].detach().max()

    switch = []
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Linear(8, 8) for _ in range(3))).double()
    model[2].register_buffer("total", torch.zeros(()))
    model[2].register_forward_pre_hook(record)
    model, optimizer = prepare(model, torch.optim.SGD(model.parameters(), lr=0.1))
    for step in range(7):
        switch[:] = [True] * (step == 5)  # No audit is due in that step.
        train_step(model, optimizer)
    return model[2].total.item()


def test_a_late_write_to_a_buffer_in_micro_batches_is_repeated_on_the_whole_batch(machines):
    for report in run(machines, "pipeline", write_to_a_buffer_once):
        assert report.result == pytest.approx(write_to_a_buffer_once(plainly), abs=1e-6)
    assert "begun to write to the buffer 2.total" in machines.returns[0]
