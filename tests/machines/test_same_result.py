"""Machines whose programs differ are found before an update, and equal programs raise no alarm and keep their bits."""

import contextlib
import functools
import os

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional

from paceline.errors import CheckFailed, ScriptError
from paceline.job import Job
from paceline.machines.model import MachinesModel
from paceline.machines.same_result import comparisons, likely_causes, trial_comparison
from paceline.machines.same_result.comparisons import SameResult
from paceline.split.sharing.loss_record import LossSummary
from tests.support.ranks import run_ranks

WAYS = {"turns": {"turns": [1, 1]}, "shares": {"shares": [1, 1]}, "pipeline": {"pipeline": 2, "cuts": [1]}}
STEPS = 9
LARGE = 4096
"""So many classes make the logits too large to send."""


class Reversal(torch.autograd.Function):
    @staticmethod
    def forward(context, values, strength):
        context.strength = strength
        return values.clone()

    @staticmethod
    def backward(context, gradient):
        return gradient * context.strength, None


class Block(nn.Module):
    def __init__(self, scale=1.0, strength=1.0, dropout=0.0):
        super().__init__()
        self.linear = nn.Linear(8, 8)
        self.dropout = nn.Dropout(dropout)
        self.scale = scale
        self.strength = strength

    def forward(self, x):
        return x + self.scale * self.dropout(Reversal.apply(self.linear(x), self.strength).tanh())


class Net(nn.Module):
    def __init__(self, classes=4, **settings):
        super().__init__()
        self.blocks = nn.ModuleList(Block(**settings) for _ in range(2))
        self.head = nn.Linear(8, classes)

    def forward(self, x):
        for block in self.blocks:
            x = block(x)
        return self.head(x)


def cross_entropy(model, x, y, step):
    return functional.cross_entropy(model(x), y)


def train(mesh, way, build=Net, loss_of=cross_entropy, is_checked=True, prime=lambda optimizer: None):
    """Return the finding and the steps before it, or None and the gradients of the last step."""
    torch.manual_seed(0)
    model = build()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    prime(optimizer)
    job = Job(machines=2, parallel=WAYS[way])
    mesh.parallel = job.parallel
    findings = []

    def on_finding(finding):
        findings.append(finding)
        raise CheckFailed(finding.cause, finding.fix)

    mesh.on_finding = on_finding
    trial_comparison.TIME_SHARE = 1.0  # The later comparisons must not depend on the host's speed.
    check = SameResult(mesh, job, model, [optimizer])
    split = MachinesModel(model, [optimizer], mesh, job)
    step = 0
    split.shared.steps = lambda: step
    if is_checked:
        check.watch(split.shared, lambda: True)
    inputs = torch.randn(STEPS, 2, 8, 8)
    with contextlib.suppress(CheckFailed):
        for step, batches in enumerate(inputs):
            for shard in split.shards:
                shard.parameter.grad = None
            for x in batches:
                loss_of(model, x, x[:, :4].argmax(1), step).backward()
            split.finish_gradients()
            summaries = mesh.all_gather("a step", split.shared.loss_record.take(), LossSummary | None)
            check.before_update(summaries, step)
        return None, [each.parameter.grad for each in split.shards if each.is_held]
    return findings[0], step


def on_machines(function):
    return run_ranks({"pipeline": 2}, function, links=True)


def finding_of(function):
    (finding, step), other = on_machines(function)
    assert finding is not None
    assert other == (finding, step)
    return finding, step


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize(("name", "values"), [("scale", (1.0, 1.02)), ("dropout", (0.1, 0.2))])
def test_another_setting_of_the_model_is_found_and_named_before_the_first_update(way, name, values):
    finding, step = finding_of(lambda mesh: train(mesh, way, lambda: Net(**{name: values[mesh.rank]})))
    assert (step, finding.last_right_step) == (0, 0)
    assert "machine 1 computes another result" in finding.cause
    assert f"is {values[1]:g} instead of {values[0]:g}" in finding.cause


@pytest.mark.parametrize("way", ["turns", "shares"])
def test_another_backward_pass_is_found(way):
    finding, step = finding_of(lambda mesh: train(mesh, way, lambda: Net(strength=1.0 + 0.1 * mesh.rank)))
    assert step == 0
    assert "the gradient of blocks." in finding.cause


def test_a_late_difference_in_the_model_returns_to_the_last_agreement():
    def run(mesh):
        def loss_of(model, x, y, step):
            model.blocks[0].scale = 2.0 if step >= 5 and mesh.rank else 1.0
            return cross_entropy(model, x, y, step)

        return train(mesh, "turns", loss_of=loss_of)

    finding, step = finding_of(run)
    assert finding.last_right_step <= 5 <= step


@pytest.mark.parametrize("way", ["turns", "shares"])
@pytest.mark.parametrize("source", ["attribute", "file"])
def test_a_setting_that_matters_only_between_two_scheduled_comparisons_is_found(way, source, tmp_path):
    def run(mesh):
        os.chdir(tmp_path)
        os.mkdir(str(mesh.rank))
        os.chdir(str(mesh.rank))
        if mesh.is_leader and source == "file":
            open("late-scale.json", "w").close()
        late_scale = 2.0 if os.path.exists("late-scale.json") else 1.0

        def build():
            model = Net()
            model.late_scale = 1.0 + mesh.rank * (source == "attribute")
            return model

        def loss_of(model, x, y, step):
            model.blocks[0].scale = late_scale * model.late_scale if step == 5 else 1.0
            return cross_entropy(model, x, y, step)

        return train(mesh, way, build, loss_of)

    finding, step = finding_of(run)
    assert (step, finding.last_right_step) == (5, 4)
    assert "late_scale is" in finding.cause


LOSSES = {
    "smoothing": lambda logits, y, other: functional.cross_entropy(logits, y, label_smoothing=0.1 + 0.01 * other),
    "temperature": lambda logits, y, other: functional.cross_entropy(logits / (1 + 0.01 * other), y),
    "class weights": lambda logits, y, other: functional.cross_entropy(
        logits, y, 1 + other * (torch.arange(logits.shape[1]) % 2.0)
    ),
    "labels": lambda logits, y, other: functional.cross_entropy(logits, y.roll(int(other))),
    "factor": lambda logits, y, other: functional.cross_entropy(logits, y) / (2 + other),
}


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("classes", [4, LARGE])
def test_another_loss_is_found_in_its_first_step(way, classes):
    def run(loss, mesh):
        def loss_of(model, x, y, step):
            return loss(model(x), y, step >= 3 and mesh.rank == 1)

        return train(mesh, way, lambda: Net(classes), loss_of)

    for name, loss in LOSSES.items():
        finding, step = finding_of(functools.partial(run, loss))
        assert (step, finding.last_right_step) == (3, 3), name
        assert "machine 1 trains on another loss" in finding.cause


@pytest.mark.parametrize("way", ["turns", "pipeline"])
def test_other_operations_on_large_outputs_are_not_taken_for_each_other(way):
    def run(mesh):
        def loss_of(model, x, y, step):
            return functional.cross_entropy(model(x), y, label_smoothing=0.5 * mesh.rank)

        return train(mesh, way, lambda: Net(LARGE), loss_of)

    with pytest.raises(ScriptError, match=r"diverged.*from the model's output"):
        on_machines(run)


def test_an_unseeded_draw_that_changes_the_inputs_is_found():
    def loss_of(model, x, y, step):
        share = np.random.default_rng().uniform(0.1, 10, (8, 1)).astype(np.float32) if step == 6 else 0.0
        return cross_entropy(model, x + torch.as_tensor(share) * x.flip(0), y, step)

    finding, step = finding_of(lambda mesh: train(mesh, "turns", loss_of=loss_of))
    assert (step, finding.last_right_step) == (6, 6)


def test_an_optimizer_state_that_only_the_first_machine_has_loaded_is_found():
    def run(mesh):
        def prime(optimizer):
            for each in optimizer.param_groups[0]["params"] if mesh.is_leader else ():
                optimizer.state[each]["momentum_buffer"] = torch.ones_like(each)

        return train(mesh, "pipeline", prime=prime)

    finding, step = finding_of(run)
    assert step == 0
    assert "another state of the optimizer" in finding.cause


def test_the_search_for_settings_runs_none_of_the_programs_code():
    def fail(*_):
        raise KeyError("this would import every model")

    class LazyMapping(dict):  # Transformers' MODEL_MAPPING is one.
        items = keys = values = __iter__ = fail

    class LazyConfig:
        __slots__ = ()
        __getattr__ = fail
        __class__ = property(fail)

    variables = {"mapping": LazyMapping(rate=0.5), "config": LazyConfig(), "huge": 10**400, "share": np.float32(2)}
    assert dict(likely_causes._numbers("", variables, depth=2)) == {"mapping.rate": 0.5, "share": 2.0}


def test_the_likely_cause_names_a_file_and_a_variable_but_no_value(tmp_path):
    def run(mesh):
        os.chdir(tmp_path)
        os.mkdir(str(mesh.rank))
        os.chdir(str(mesh.rank))
        os.environ["TEACHER_PASSWORD"] = f"made-up-{mesh.rank}"
        if mesh.is_leader:
            with open("local-settings.json", "w") as file:
                file.write("{}")
        return train(mesh, "turns", lambda: Net(scale=1.0 + mesh.rank))

    finding, _ = finding_of(run)
    assert "the file local-settings.json is missing" in finding.cause
    assert "the environment variable TEACHER_PASSWORD differs" in finding.cause
    assert "made-up" not in finding.cause


def as_unlike_hardware(mesh):
    comparisons.describe_hardware = lambda _: f"hardware {mesh.rank}"


@pytest.mark.parametrize(("steps", "expected"), [((2, 5), None), ((2, 4, 5), (5, 2))])
def test_unlike_hardware_may_tip_a_rare_step(steps, expected):
    def run(mesh):
        def loss_of(model, x, y, step):
            return LOSSES["labels"](model(x), y, step in steps and mesh.rank == 1)

        as_unlike_hardware(mesh)
        return train(mesh, "turns", loss_of=loss_of)

    finding, step = on_machines(run)[0]
    assert (finding and (step, finding.last_right_step)) == expected


@pytest.mark.parametrize("way", WAYS)
def test_other_rounding_in_bfloat16_is_no_difference(way):
    def run(mesh):
        def build():
            model = Net(dropout=0.1)
            for block in model.blocks:  # Another kernel rounds some products the other way.
                block.linear.register_forward_pre_hook(lambda _, args: args[0] * (1 + 1e-3 * mesh.rank))
            return model

        def loss_of(model, x, y, step):
            with torch.autocast("cpu", torch.bfloat16):
                targets = functional.linear(x * (1 + 1e-3 * mesh.rank), torch.eye(4, 8))
                return functional.mse_loss(model(x), targets)

        as_unlike_hardware(mesh)
        return train(mesh, way, build, loss_of)

    assert [finding for finding, _ in on_machines(run)] == [None, None]


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("classes", [4, LARGE])
def test_the_comparisons_change_no_bit(way, classes):
    def run(is_checked):
        return on_machines(lambda mesh: train(mesh, way, lambda: Net(classes, dropout=0.3), is_checked=is_checked))

    for (finding, checked), (_, unchecked) in zip(run(True), run(False), strict=True):
        assert finding is None
        torch.testing.assert_close(checked, unchecked, rtol=0, atol=0)
