"""Machines find a frozen module that the program has not prepared, and share its calls with one process's result."""

import pytest
import torch
from torch import nn

from paceline.machines.choice import frozen_search
from tests.machines.frozen_loops import LATE, PASSES, Encoder, Loop, compare, diffusion, on_machines

WHOLE = {4: PASSES}


def is_divided(calls):
    """The leader also computes audits."""
    return calls[1][-1] == {2: PASSES}


def found_modules(loop, one_pass=diffusion):
    found = []
    loop.search = frozen_search.FrozenSearch(loop.split.shared, lambda module, _: found.append(type(module).__name__))
    loop.train(one_pass)
    assert not torch.nn.modules.module._global_forward_hooks
    return found


def test_the_rows_of_a_found_encoder_are_divided():
    assert is_divided(compare("shares"))


def test_a_teacher_whose_weights_could_train_is_found_under_no_grad():
    def one_pass(loop, x):
        loop.encoder.requires_grad_(True)
        return diffusion(loop, x)

    assert is_divided(compare("shares", one_pass))


def guarded(loop, x):
    if loop.is_rank(0):
        loop.encoder(x)
    loop.model(x).sum().backward()
    return 0.0


def in_odd_steps(loop, x):
    loop.model(loop.encoder(x) if loop.step % 2 else x).sum().backward()
    return 0.0


def perceptual(loop, x):
    loop.encoder(loop.model(x)).sum().backward()
    return 0.0


def other_weights(loop, x):
    loop.encoder.linear.bias.data.fill_(loop.mesh.rank)
    return diffusion(loop, x)


@pytest.mark.parametrize("one_pass", [guarded, in_odd_steps, perceptual, other_weights])
def test_these_modules_are_not_found(one_pass):
    assert on_machines("shares", lambda loop: found_modules(loop, one_pass)) == [[], []]


def test_a_cheap_module_is_not_found():
    def script(loop):
        frozen_search.MIN_SHARE = 2.0
        return found_modules(loop)

    assert on_machines("shares", script) == [[], []]


def test_a_teacher_is_found_inside_a_module_that_also_calls_the_model():
    class Both(nn.Module):
        def __init__(self, loop):
            super().__init__()
            self.model, self.encoder = loop.model, loop.encoder

        def forward(self, x):
            return diffusion(self, x)

    assert on_machines("shares", lambda loop: found_modules(loop, lambda _, x: Both(loop)(x))) == [["Encoder"]] * 2


# What the script does between the calls -------------------------------------------------------------------------------


def moving_average(loop):
    loop.encoder.linear.weight.data.lerp_(loop.model[0].weight.data[:, :4], 0.1)


def other_attribute(loop):
    if loop.step == LATE - 2:
        loop.encoder.scale = 2.0


def converted(loop):
    loop.encoder.float().double()


def sampling_on_the_leader(loop):
    if loop.is_rank(0) and loop.step >= LATE - 4:
        loop.encoder(torch.ones(6, 4).double()).sum().item()


@pytest.mark.parametrize("after_step", [moving_average, other_attribute, converted, sampling_on_the_leader])
def test_the_calls_stay_divided(after_step):
    assert is_divided(compare("shares", after_step=after_step))


def test_dropout_that_begins_late_gets_the_masks_of_one_process():
    calls = compare("shares", after_step=lambda loop: loop.encoder.train(loop.step >= LATE))
    assert [each[-1] for each in calls] == [WHOLE] * 2


class Counting(Encoder):
    calls = 0

    def forward(self, x):
        self.calls += 1
        return super().forward(x) + self.calls / 100


def test_calls_with_effects_are_computed_whole():
    assert [each[-1] for each in compare("shares", encoder=Counting)] == [WHOLE] * 2


@pytest.mark.parametrize("way", ["shares", "turns"])
@pytest.mark.parametrize("rank", [0, 1])
def test_one_machine_may_make_the_usual_call_alone(way, rank):
    def one_pass(loop, x):
        if loop.step < LATE or loop.is_rank(rank):
            features = loop.encoder(x)
            torch.testing.assert_close(features, loop.encoder.linear(x).tanh())
        loop.model(x).square().mean().backward()
        return 0.0

    compare(way, one_pass)


def other_inputs(loop, x):
    return x + loop.mesh.rank


def other_bias(loop, x):
    loop.encoder.linear.bias.data.fill_(loop.mesh.rank)
    return x


def other_scale(loop, x):
    if loop.mesh.rank:
        loop.encoder.scale = 2.0
    return x


@pytest.mark.parametrize("way", ["shares", "turns"])
@pytest.mark.parametrize("change", [other_inputs, other_bias, other_scale])
def test_machines_that_come_to_differ_get_their_own_outputs(way, change):
    def one_pass(loop: Loop, x):
        own = change(loop, x) if loop.step >= LATE - 2 else x
        features = loop.encoder(own)
        loop.model(x).square().mean().backward()
        loop.mesh.barrier()
        torch.testing.assert_close(features, loop.encoder.scale * loop.encoder.linear(own).tanh())
        return 0.0

    on_machines(way, lambda loop: loop.train(one_pass))
