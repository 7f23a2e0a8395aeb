"""Machines that choose their way finish a run that one of them could train, and with its result."""

import pytest
import torch
from torch import nn

from paceline.errors import CheckFailed, ScriptError
from paceline.machines.choice.ways import Way
from tests.machines.choosing import on_machines

DIVIDED, PIPELINE = Way("divided", (0, 1), shares=(2, 1)), Way("pipeline", (0, 1), cuts=(2,), micro_batches=2)
STEPS = 5


def layers(*more, width=6):
    return nn.Sequential(nn.Linear(width, width), nn.Tanh(), nn.Linear(width, width), *more, nn.Linear(width, width))


def twice(model, x):
    output = model(x)
    output.square().mean().backward(retain_graph=True)
    output.sin().mean().backward()


def twice_through_two_calls(model, x):
    twice(lambda x: model(model(x).tanh()), x)


def input_penalty(model, x):
    output = model(x.requires_grad_())
    (gradient,) = torch.autograd.grad(output.sum(), x, create_graph=True)
    (output.square().mean() + gradient.square().mean()).backward()


def adversarial(model, x):
    (gradient,) = torch.autograd.grad(model(x.requires_grad_()).square().mean(), x)
    model(x.detach() + 0.1 * gradient).square().mean().backward()


def weight_penalty(model, x):
    loss = model(model(x).tanh()).square().mean()
    gradients = torch.autograd.grad(loss, list(model.parameters()), create_graph=True)
    (loss + sum(each.square().sum() for each in gradients)).backward()


def assigned(model, x):
    gradients = torch.autograd.grad(model(x).square().mean(), list(model.parameters()))
    for parameter, gradient in zip(model.parameters(), gradients, strict=True):
        parameter.grad = gradient


def into_some_weights(model, x):
    model(x).square().mean().backward(inputs=list(model[0].parameters()))


def plain(model, x):
    model(x).square().mean().backward()


def training(build, unusual=plain, start=0, width=6):
    """Return a script whose second pass of a step is `unusual` from step `start` on."""

    def script(machine):
        model, data = machine.prepare(build().double()), torch.randn(STEPS, 2, 6, width).double()
        for step, (first, second) in enumerate(data):
            plain(model, first)
            (unusual if step >= start else plain)(model, second)
            machine.step()

    return script


@pytest.mark.parametrize("way", [DIVIDED, PIPELINE], ids=["divided", "pipeline"])
@pytest.mark.parametrize(
    ("unusual", "start"),
    [
        (twice, 0),
        (twice_through_two_calls, 2),
        (input_penalty, 0),
        (adversarial, 2),
        (weight_penalty, 2),
        (assigned, 2),
        (into_some_weights, 2),
    ],
)
def test_a_shared_pass_is_repeated_for_a_backward_pass_that_only_one_machine_can_make(way, unusual, start):
    ways, said = on_machines(training(layers, unusual, start), [way])
    assert ways[:start] == [way] * start
    if way == DIVIDED and unusual in (twice, twice_through_two_calls):
        assert ways[-1] == way
    else:
        assert ways[-1] == Way("alone")
        assert "a pipeline, because the script" in said


def test_a_kept_graph_alone_changes_nothing():
    def keeping(model, x):
        model(x).square().mean().backward(retain_graph=True)

    assert on_machines(training(layers, keeping), [DIVIDED])[0] == [DIVIDED] * STEPS


class Centred(nn.Module):
    """It is no body, but its blocks are."""

    def __init__(self):
        super().__init__()
        self.blocks = nn.ModuleList([layers(nn.BatchNorm1d(6)), layers()])

    def forward(self, x):
        hidden = self.blocks[1](self.blocks[0](x))
        return hidden - hidden.mean(0) / 2


@pytest.mark.parametrize("unusual", [input_penalty, adversarial, weight_penalty, assigned])
def test_the_bodies_inside_a_model_are_repeated_too(unusual):
    ways, _ = on_machines(training(Centred, unusual, start=2), [DIVIDED])
    assert (ways[1], ways[-1]) == (DIVIDED, Way("alone"))


def test_a_repeated_pass_gets_the_dropout_masks_of_the_divided_one():
    class Masked(nn.Sequential):
        def forward(self, x):
            return super().forward(x), nn.functional.dropout(x, 0.5), torch.native_dropout(x, 0.5, True)[0]

    def script(machine):
        model = machine.prepare(Masked(*layers(nn.BatchNorm1d(6, track_running_stats=False), nn.Dropout(0.5))).double())
        for step, x in enumerate(torch.randn(3, 6, 6).double()):
            _, *dropped = model(x.requires_grad_())
            for each in dropped if step == 2 else ():
                (gradient,) = torch.autograd.grad(each.sum(), x, retain_graph=True)
                torch.testing.assert_close(gradient * x, each)
            sum(dropped).sum().backward()
            model.zero_grad()
            machine.step()

    assert on_machines(script, [DIVIDED])[0][1] == DIVIDED


def test_the_first_step_of_a_pipeline_with_dropout_is_watched_and_a_later_one_raises():
    def build():
        return layers(nn.Dropout(0.5))

    assert on_machines(training(build, input_penalty), [PIPELINE], watches=True)[0][1] == Way("alone")
    with pytest.raises(ScriptError, match=r"(?s)draws random numbers.*in the first step too"):
        on_machines(training(build, input_penalty, start=2), [PIPELINE], watches=True)


def test_a_run_that_resumes_from_one_machine_watches_its_first_step_too():
    def script(machine):
        model = machine.prepare(layers(nn.Dropout(0.5)).double())
        if machine.split is not None:
            machine.split.adaptive.restore(Way("alone"), is_on_same_machines=True)
        for x in torch.randn(2, 6, 6).double():
            input_penalty(model, x)
            machine.step()

    assert on_machines(script, [DIVIDED], watches=True)[0][1] == Way("alone")


class LateCoupling(nn.Linear):
    def forward(self, x):
        return super().forward(x / x.abs().max().clamp(min=100))


class Clipping(nn.Linear):
    def forward(self, x):
        if (x := super().forward(x)).requires_grad:
            x.register_hook(lambda gradient: gradient / gradient.norm())
        return x


@pytest.mark.parametrize(("layer", "cause"), [(LateCoupling, "combines the rows"), (Clipping, "a gradient hook")])
def test_a_block_that_may_combine_rows_gets_no_micro_batches(layer, cause):
    ways, said = on_machines(training(lambda: layers(layer(6, 6))), [PIPELINE])
    assert ways[-1] == Way("alone")
    assert cause in said


class Shrinking(nn.Linear):
    def forward(self, x):
        self.bias.data.mul_(0.9)
        return super().forward(x)


class Storing(nn.Linear):
    def forward(self, x):
        self.weight.rounded = self.weight.detach().round()
        return super().forward(x)


class Particular(nn.Linear):
    """Its own backward pass is one that the trial passes cannot make."""

    def forward(self, x):
        return super().forward(x) + torch.autograd.grad(x.sum(), x, create_graph=True)[0]


@pytest.mark.parametrize(
    ("layer", "cause"),
    [(Shrinking, "every forward pass changes parameter"), (Storing, "forward() stores a tensor"), (Particular, "")],
)
def test_a_model_that_fails_in_trials_is_trained_alone(layer, cause):
    ways, said = on_machines(training(lambda: layers(layer(6, 6))), [DIVIDED, PIPELINE] if cause else [PIPELINE])
    assert ways[-1] == Way("alone")
    assert f"machine 1 stays idle, because {cause}" in said


def test_the_scripts_own_error_is_raised_as_it_is():
    with pytest.raises(RuntimeError, match="shapes cannot be multiplied"):
        on_machines(training(lambda: layers(nn.Linear(5, 6))))


class Blocks(nn.Module):
    def __init__(self, drop=0.0, width=6):
        super().__init__()
        self.blocks, self.drop = layers(width=width), drop

    def forward(self, x, mixes=False):
        for block in self.blocks:
            if torch.rand(()) >= self.drop:
                x = block(x - x.mean(0) if mixes else x)
        return x


@pytest.mark.parametrize(("drop", "way"), [(0.0, PIPELINE), (0.02, Way("alone"))])
def test_layer_drop_rules_out_a_pipeline(drop, way):
    ways, said = on_machines(training(lambda: Blocks(drop)), [PIPELINE])
    assert (ways[-1], "LayerDrop" in said) == (way, bool(drop))


def test_a_pipeline_meets_a_new_kind_of_call_while_a_pass_is_open():
    def both(model, x):
        (model(x).square().mean() + model(x, mixes=True).sin().mean()).backward()

    ways, _ = on_machines(training(Blocks, both, start=2), [PIPELINE])
    assert (ways[1], ways[-1]) == (PIPELINE, Way("alone"))


@pytest.mark.parametrize(("memory", "way"), [((10**8, 1000), Way("alone")), ((1000, 10**8), Way("pipeline", (1,)))])
def test_a_machine_that_is_too_small_for_any_stage_is_not_used(memory, way):
    ways, said = on_machines(training(lambda: layers(width=64), width=64), memory=memory)
    assert (ways[-1].kind, ways[-1].ranks) == (way.kind, way.ranks)
    assert "stays idle" in said


class Counting(nn.Linear):
    """Its counter changes the result only after a warm-up, which no trial sees."""

    calls = 0

    def forward(self, x):
        self.calls += 1
        return super().forward(x) * (0.5 if self.calls > 6 else 1)


def test_a_counter_in_forward_rules_out_a_pipeline():
    ways, said = on_machines(training(lambda: layers(Counting(6, 6))), [PIPELINE])
    assert ways[-1] == Way("alone")
    assert "machine 1 stays idle, because forward() updates `calls` in every call" in said


@pytest.mark.parametrize("micro_batches", [1, 2])
def test_a_model_that_needs_a_pipeline_counts_its_calls_without_micro_batches(micro_batches):
    def build():
        return nn.Sequential(*(Counting(256, 256) for _ in range(8)))

    way = Way("pipeline", (0, 1), cuts=(4,), micro_batches=micro_batches)
    ways, said = on_machines(training(build, width=256), [way], memory=(7 * 10**6, 7 * 10**6))
    assert ways[-1] == way
    assert ("without micro-batches, which is slower: forward() updates `calls`" in said) == (micro_batches > 1)


class Remembering(nn.Linear):
    """Takes a scale from its first batch, and overwrites a number in every call."""

    def __init__(self):
        super().__init__(6, 6)
        self.scale, self.sizes, self.last_rows = None, [], 0

    def forward(self, x):
        self.last_rows = len(x)
        if self.scale is None:
            self.scale = x.detach().std(0)
            self.sizes.append(len(x))
        return super().forward(x / self.scale) / sum(self.sizes)


def test_what_a_stage_has_stored_in_attributes_outlasts_the_pipeline():
    whole_batches = Way("pipeline", (0, 1), cuts=(2,))
    ways, said = on_machines(training(lambda: layers(Remembering()), twice, start=2), [whole_batches])
    assert (ways[1], ways[-1]) == (whole_batches, Way("alone"))
    assert "in every call" not in said


def test_a_number_stays_behind_with_the_cache_that_it_describes():
    class Caching(nn.Linear):
        cached_rows = 0

        def forward(self, x):
            if len(x) > self.cached_rows:
                self.cached_rows, self.positions = len(x), range(len(x))
            return super().forward(x) + torch.tensor(self.positions)[:, None]

    whole_batches = Way("pipeline", (0, 1), cuts=(2,))
    ways, _ = on_machines(training(lambda: layers(Caching(6, 6)), twice, start=2), [whole_batches])
    assert (ways[1], ways[-1]) == (whole_batches, Way("alone"))


def test_turns_with_a_penalty_fail_a_check_if_a_hook_would_get_its_gradient_in_parts():
    class Clipping(nn.Linear):
        limit = float("inf")

        def forward(self, x):
            output = super().forward(x)
            if output.requires_grad:
                output.register_hook(lambda gradient: gradient.clamp(-Clipping.limit, Clipping.limit))
            return output

    def penalize(model, x):
        loss = model(x).square().mean()
        (gradient,) = torch.autograd.grad(loss, model[0].weight, create_graph=True)
        (loss + gradient.square().sum()).backward()
        Clipping.limit = 0.001

    def build():
        Clipping.limit = float("inf")
        return layers(Clipping(6, 6))

    turns = Way("turns", (0, 1), shares=(1, 1))
    with pytest.raises(CheckFailed, match="give a gradient hook its gradient in two parts"):
        on_machines(training(build, penalize, start=2), [turns])


@pytest.mark.parametrize("way", [DIVIDED, PIPELINE, Way("turns", (0, 1), shares=(1, 1))], ids=lambda way: way.kind)
def test_a_penalty_on_ordinary_layers_fails_no_check(way):
    ways, _ = on_machines(training(layers, weight_penalty, start=2), [way])
    assert ways[1] == way
