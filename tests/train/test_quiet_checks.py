"""A script that equals one process gets no warning, and the wrong script beside it gets one."""

import copy
import functools
import itertools

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.data import DataLoader, TensorDataset

from paceline.run.launcher.threads import launch_threads
from paceline.train.checks.running_means import MeanTrace
from paceline.utils.log import notice
from tests.support.models import difference
from tests.support.said import warnings_in

SGD = functools.partial(torch.optim.SGD, lr=0.1)


def seeded(model):
    generator = torch.Generator().manual_seed(1)
    for parameter in model.parameters():
        parameter.detach().copy_(torch.randn(parameter.shape, generator=generator))
    return model


def prepared(worker, model=None, examples=24, optimizer=SGD):
    model = seeded(model or nn.Linear(4, 1))
    x = torch.randn(examples, 4, generator=torch.Generator().manual_seed(0))
    objects = model, optimizer(model.parameters()), DataLoader(TensorDataset(x, x[:, :1]), 4 if worker else 8)
    return worker.prepare(*objects) if worker else objects


@pytest.fixture
def check(tmp_path, capfd):
    def run(script, warning, **job):
        """The script must warn so, and equals one process exactly if it does not."""
        notice.cache_clear()
        weights = launch_threads(script, workers=2, runs=str(tmp_path), **job).weights()
        said = warnings_in(capfd.readouterr().err)
        assert [warning in line for line in said] == [True] if warning else not said
        assert (difference(weights, script(None)) > 1e-5) == bool(warning)

    return run


def fit(worker, loss=F.mse_loss, edit=lambda model: None, **setup):
    model, optimizer, loader = prepared(worker, **setup)
    for _ in range(3):
        for x, y in loader:
            loss(model(x), y).backward()
            edit(model)
            optimizer.step()
            optimizer.zero_grad()
    return model.state_dict()


def summed(out, y):
    return F.mse_loss(out, y, reduction="sum")


ADAM = functools.partial(torch.optim.Adam, lr=0.1)
SUMS = {
    "Adam": ({}, ""),
    "AdamW": ({"optimizer": functools.partial(torch.optim.AdamW, lr=0.1)}, ""),
    "two sums": ({"loss": lambda out, y: summed(out, y) + 0.5 * out.abs().sum()}, ""),
    "SGD": ({"optimizer": functools.partial(torch.optim.SGD, lr=0.01)}, 'reduction="sum"'),
    "coupled decay": ({"optimizer": functools.partial(ADAM, weight_decay=5)}, 'reduction="sum"'),
    "large eps": ({"optimizer": functools.partial(ADAM, eps=1.0)}, 'reduction="sum"'),
    "and a mean": ({"loss": lambda out, y: summed(out, y) + 9 * out.abs().mean()}, 'reduction="sum"'),
    "uneven shares": ({"examples": 21}, 'reduction="sum"'),
    "clipped": ({"edit": lambda model: nn.utils.clip_grad_value_(model.parameters(), 3)}, 'reduction="sum"'),
}


@pytest.mark.parametrize("case", SUMS)
def test_a_summed_loss_warns_unless_the_optimizer_ignores_its_scale(case, check):
    changes, warning = SUMS[case]
    check(functools.partial(fit, **{"loss": summed, "optimizer": ADAM} | changes), warning)


@pytest.mark.parametrize("loss", [F.mse_loss, lambda out, y: summed(out, y) / len(y)], ids=["mean", "divided sum"])
def test_a_last_batch_of_one_example_is_quiet(loss, check):
    check(functools.partial(fit, loss=loss, examples=17), "")


def fit_with_variables(worker, kind):
    model, optimizer, loader = prepared(worker, examples=25)
    step, noise, average = 0, 1.0, copy.deepcopy(model)
    for _ in range(3):
        total, seen = 0.0, 0
        for index, (x, y) in enumerate(loader):
            loss = F.mse_loss(model(x), y * noise + step + index - average(x).detach())
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            total, seen = total + loss.item(), seen + 1
            step += kind == "step"
            noise *= 0.9 if kind == "noise" else 1
            if kind == "average":
                average.weight.detach().lerp_(model.weight.detach(), 0.5)
    return model.state_dict()


@pytest.mark.parametrize("kind", ["", "step", "noise", "average"])
def test_a_missed_step_names_the_variable_that_falls_behind(kind, check):
    check(functools.partial(fit_with_variables, kind=kind), kind and f"last step, so its {kind} falls behind")


@pytest.mark.parametrize("dtype", [torch.int64, torch.float32])
def test_a_batch_with_the_shape_of_a_weight_is_no_average(dtype, check):
    def script(worker):
        model, x = seeded(nn.Linear(3, 4)), torch.randn(25, 1, 3, generator=torch.Generator().manual_seed(0))
        data = TensorDataset(x, (9 * x.sum((1, 2))).to(dtype))
        objects = model, SGD(model.parameters()), DataLoader(data, 4 if worker else 8)
        model, optimizer, loader = worker.prepare(*objects) if worker else objects
        for _ in range(3):
            for batch in loader:
                F.l1_loss(model(batch[0]).mean((1, 2)), batch[1].float()).backward()
                optimizer.step()
                optimizer.zero_grad()
        return model.state_dict()

    check(script, "")


EDITS = {
    "halved": (lambda grad: grad.div_(2), False),
    "divided by one": (lambda grad: grad.div_(1), False),
    "through data": (lambda grad: grad.data.mul_(0.3), False),
    "data replaced": (lambda grad: setattr(grad, "data", grad.data / 3), False),
    "limit never reached": (lambda grad: grad.clamp_(-1e6, 1e6), False),
    "normalized": (lambda grad: grad.div_(grad.norm()), True),
    "clamped": (lambda grad: grad.clamp_(-0.5, 0.5), True),
    "large ones zeroed": (lambda grad: grad.mul_(float(grad.norm() < 3)), True),
    "small ones doubled": (lambda grad: grad.mul_(2 if grad.norm() < 1 else 1), True),
}


@pytest.mark.parametrize("case", EDITS)
def test_only_a_constant_factor_on_the_gradient_is_quiet(case, check):
    edit, warns = EDITS[case]
    script = functools.partial(fit, edit=lambda model: edit(model.weight.grad), examples=24 if warns else 48)
    check(script, "changes the gradient of weight" if warns else "")


class Tracking(nn.Linear):
    def __init__(self, update):
        super().__init__(4, 1)
        self.register_buffer("level", torch.zeros(4))
        self.update = update

    def forward(self, x):
        shifted = x - self.level
        with torch.no_grad():
            self.update(self, x)
        return super().forward(shifted)


BUFFERS = {
    "mean": (lambda layer, x: layer.level.mul_(0.9).add_(0.1 * x.mean(0)), True),
    "lerp": (lambda layer, x: layer.level.data.lerp_(x.square().mean(dim=0), 0.1), True),
    "assigned": (lambda layer, x: setattr(layer, "level", (layer.level + torch.mean(x)) / 2), True),
    "sum": (lambda layer, x: layer.level.mul_(0.9).add_(0.1 * x.sum(0)), False),
    "variance": (lambda layer, x: layer.level.lerp_(x.var(0), 0.1), False),
    "mean of maxima": (lambda layer, x: layer.level.add_(x.amax(0).mean()), False),
    "squared mean": (lambda layer, x: layer.level.add_(x.mean(0) ** 2), False),
    "mean and sum": (lambda layer, x: layer.level.add_(x.mean(0)).add_(x.sum(0)), False),
}


@pytest.mark.parametrize("case", BUFFERS)
def test_only_a_running_mean_in_a_buffer_is_quiet(case, check):
    update, is_mean = BUFFERS[case]
    check(lambda worker: fit(worker, model=Tracking(update)), "" if is_mean else "level has another value")


def test_a_mean_that_the_same_pass_uses_is_not_quiet():
    layer = Tracking(lambda layer, x: x - layer.level.lerp_(x.mean(0), 0.1))
    trace = MeanTrace(layer, "level")
    layer(torch.ones(3, 4))
    trace.close()
    assert not trace.is_mean
    assert layer._forward_hooks == layer._forward_pre_hooks == {}


class Lookup(nn.Module):
    def __init__(self, max_norm):
        super().__init__()
        self.table = nn.Embedding(40, 8, max_norm=max_norm)

    def forward(self, x):
        self.table.weight.data.mul_(0.99)
        return self.table((x[:, 0] * 10).long() % 40).sum(1, keepdim=True)


@pytest.mark.parametrize("via", ["servers", "allreduce"])
@pytest.mark.parametrize("max_norm", [None, 1.0])
def test_a_forward_pass_may_change_weights_only_alike_on_all_workers(max_norm, via, check):
    warning = "change table.weight differently in each step" if max_norm else ""
    check(lambda worker: fit(worker, model=Lookup(max_norm)), warning, via=via)


@pytest.mark.parametrize(("steps", "is_cycled"), [(45, True), (18, True), (45, False)])
def test_a_run_that_saves_no_checkpoints_says_so(steps, is_cycled, tmp_path):
    def train(worker):
        model, optimizer, loader = prepared(worker)
        batches = itertools.cycle(loader) if is_cycled else itertools.chain.from_iterable(itertools.repeat(loader))
        for _ in worker.steps(steps):
            model(next(batches)[0]).mean().backward()
            optimizer.step()
            optimizer.zero_grad()

    run = launch_threads(train, workers=2, runs=str(tmp_path), save_every=10)
    assert (run.folder / "events" / "server-0.jsonl").read_text().count("a checkpoint has been due") == is_cycled
    assert any(run.folder.glob("cuts/*/manifest.json")) != is_cycled
