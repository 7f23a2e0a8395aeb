"""What a script does with its own share of the gradient is warned about, and `average_gradients` makes it exact."""

import functools

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.data import DataLoader, TensorDataset

import paceline
from paceline.run.launcher.threads import launch_threads
from paceline.train.checks import loss_reduction
from paceline.train.checks.averaged_buffers import AveragedBufferCheck
from paceline.train.checks.local_gradients import LocalGradientCheck, watch_hooks
from paceline.train.checks.loss_reduction import ReductionCheck
from paceline.train.optim import gradient_averaging
from tests.support.models import difference


class Said(list):
    def __call__(self, what, fix):
        self.append(what)


@pytest.fixture
def said():
    return Said()


def fit(worker=None):
    """The last batch has three examples, so one of two workers has none."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 4))
    x = torch.randn(19, 4)
    loader = DataLoader(TensorDataset(x, x.argmax(1)), 8 // worker.data_world if worker else 8)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    if worker:
        model, optimizer, loader = worker.prepare(model, optimizer, loader)
    for _ in range(2):
        for inputs, labels in loader:
            F.cross_entropy(model(inputs), labels).backward()
            if worker:
                worker.average_gradients()
            model[0].weight.grad.div_(model[0].weight.grad.norm())
            nn.utils.clip_grad_norm_(model[2].parameters(), 0.1, norm_type=1)
            optimizer.step()
            optimizer.zero_grad()
    return model.state_dict()


def train(worker):
    gradient_averaging.ROUND_BYTES = 100  # Tensors then span several rounds.
    fit(worker)


@pytest.mark.parametrize("job", [{}, {"via": "allreduce"}, {"pipeline": 2, "via": "allreduce"}], ids=str)
def test_changes_of_the_averaged_gradient_equal_one_process(job, tmp_path, capfd):
    weights = paceline.launch(train, workers=2, threads=1, runs=str(tmp_path), **job).weights()
    torch.testing.assert_close(dict(weights), dict(fit()))
    assert "average_gradients" not in capfd.readouterr().err


def accumulate_by_hand(worker, examples, window):
    model, x = nn.Linear(4, 1, bias=False), torch.randn(examples, 4, generator=torch.Generator().manual_seed(0))
    nn.init.zeros_(model.weight)
    loader = DataLoader(TensorDataset(x, x.sum(1, keepdim=True)), 4 if worker else 8)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    if worker:
        model, optimizer, loader = worker.prepare(model, optimizer, loader)
    for _ in range(2):
        for i, (inputs, targets) in enumerate(loader):
            (F.mse_loss(model(inputs), targets) / window).backward()
            if (i + 1) % window == 0 or i + 1 == len(loader):
                optimizer.step()
                optimizer.zero_grad()
    return model.state_dict()


@pytest.mark.parametrize(("examples", "window"), [(12, 2), (13, 2), (14, 2), (15, 2), (21, 2), (43, 4)])
def test_manual_accumulation_equals_one_process_or_warns(examples, window, tmp_path, monkeypatch):
    said = []
    monkeypatch.setattr("paceline.train.checks.script_checks.notice", said.append)
    script = functools.partial(accumulate_by_hand, examples=examples, window=window)
    weights = launch_threads(script, workers=2, runs=str(tmp_path)).weights()
    assert bool(said) == (difference(weights, script(None)) > 1e-6) == (examples in (13, 15, 43))
    assert not any("between two backward passes" in each for each in said)


def clip_by_hand(worker):
    model = nn.Linear(4, 4)
    model, optimizer = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1))
    F.mse_loss(model(torch.randn(2, 4)), torch.ones(2, 4), reduction="sum").backward()
    model.bias.grad.data.div_(model.bias.grad.norm())
    optimizer.step()


@pytest.mark.parametrize(("job", "warns"), [({}, True), ({"fsdp": 2}, True), ({"when": "asp"}, False)], ids=str)
def test_a_run_warns_of_a_change_before_the_average(job, warns, tmp_path, capfd):
    paceline.launch(clip_by_hand, workers=2, threads=1, runs=str(tmp_path), **job)
    output = capfd.readouterr().err
    assert ("changes the gradient of bias" in output) == warns
    assert 'reduction="sum"' in output


@pytest.mark.parametrize(
    ("step", "edit", "text"),
    [
        (57, lambda p: p.grad.clamp_(max=0.1), "changes the gradient of weight"),
        (57, lambda p: setattr(p, "grad", p.grad.sign()), "changes the gradient of weight"),
        (100, lambda p: p.grad.data.mul_(0.5), "changes the gradient of weight"),
        (0, lambda p: p.grad.norm().item(), None),
        (0, lambda p: setattr(p, "grad", None), None),
        (0, lambda p: p.data.mul_(0.5), None),
    ],
)
def test_edits_between_backward_and_step(step, edit, text, said):
    model, check = nn.Linear(2, 2), LocalGradientCheck(lambda: step, said)
    check.watch([dict(model.named_parameters())])
    model(torch.ones(2)).sum().backward()
    check.after_backward()
    edit(model.weight)
    check.before_step(0, object())
    assert [text in each for each in said] == ([True] if text else [])


@pytest.mark.parametrize("factor", [1.0, 1.1])
def test_weights_that_move_between_two_backward_passes(factor, said):
    model, check = nn.Linear(2, 2), LocalGradientCheck(lambda: 0, said)
    check.watch([dict(model.named_parameters())])
    for _ in range(2):
        model(torch.ones(2)).sum().backward()
        check.after_backward()
        model.weight.data.mul_(factor)
    assert ["between two backward passes" in each for each in said] == [True] * (factor != 1)


def test_only_a_hook_that_changes_the_gradient_warns(said):
    model, seen = nn.Linear(2, 2), []
    model.weight.register_hook(seen.append)
    handle = model.bias.register_hook(lambda gradient: gradient.clamp(max=0.5))
    watch_hooks(model, said)
    model(torch.ones(2)).sum().backward()
    handle.remove()
    model(torch.ones(2)).sum().backward()
    assert len(seen) == 2
    assert model.bias.grad.tolist() == [1.5, 1.5]
    assert ["gradient of bias" in each for each in said] == [True]


def summed(x, y):
    return F.cross_entropy(x, y, reduction="sum")


@pytest.mark.parametrize(
    ("loss", "needs_weight", "warning"),
    [
        (F.cross_entropy, True, None),
        (lambda x, y: summed(x, y) / len(y), True, None),
        (lambda x, y: summed(x, y) * (1 / len(y)) * 0.5, True, None),
        (lambda x, y: summed(x, y) / (y >= 0).sum(), True, None),
        (lambda x, y: F.cross_entropy(x, y) + x.square().sum(), True, None),
        (lambda x, y: F.cross_entropy(x, y, ignore_index=0), False, None),
        (lambda x, y: F.cross_entropy(x, F.pad(y[1:], (0, 1), value=-100)), True, None),
        (lambda x, y: F.cross_entropy(x, y, ignore_index=0), True, loss_reduction.WEIGHTED),
        (lambda x, y: F.cross_entropy(x, y, torch.tensor([1.0, 2.0])), True, loss_reduction.WEIGHTED),
        (lambda x, y: 0.1 * summed(x, y) / 1, False, loss_reduction.SUMMED),
        (lambda x, y: F.cross_entropy(x, y) + F.mse_loss(x, x + 1, reduction="sum"), True, loss_reduction.SUMMED),
    ],
)
def test_losses_that_are_no_mean_over_examples(loss, needs_weight, warning, said):
    check = ReductionCheck(True, said)
    for labels in ([0, 1, 1, 0], [1, 1, 1, 0]):
        check.before_backward(loss(torch.zeros(4, 2, requires_grad=True), torch.tensor(labels)))
    check.on_step(4, needs_weight)
    assert said == ([warning[0]] if warning else [])


@pytest.mark.parametrize(
    ("name", "factor", "warns"), [("usage", 1.1, True), ("usage", 1 + 1e-7, False), ("running_var", 1.1, False)]
)
def test_a_buffer_that_the_step_averages_is_reported_once(said, name, factor, warns):
    model = nn.Module()
    model.register_buffer(name, torch.ones(3))
    check = AveragedBufferCheck(said, wait=lambda: None)
    check.watch(model, [name])
    for _ in range(2):
        model.get_buffer(name).add_(1)
        with check.averaging():
            model.get_buffer(name).mul_(factor)
    assert [name in each for each in said] == [True] * warns
