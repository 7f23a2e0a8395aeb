"""A library's batches in turn: a machine skips the others' batches, unless their passes have side effects."""

import contextlib
import random

import pytest
import torch
from torch import nn

from paceline.errors import CheckFailed
from paceline.job import Job
from paceline.machines.model import MachinesModel
from paceline.protocol.findings import Precaution
from tests.support.ranks import run_ranks

PASSES, STEPS = 4, 6


class Model(nn.Module):
    def __init__(self, middle=None, habit=None):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(4, 4), middle or nn.Tanh(), nn.Linear(4, 1))
        self.habit = habit
        self.calls = 0

    def forward(self, x):
        if self.habit == "counts" or (self.habit == "counts large batches" and len(x) > 3):
            self.calls += 1
        scale = random.random() if self.habit == "draws" else 1 + self.calls
        return scale * self.layers(x).square().mean()


def train(mesh, build, offers=True, between=lambda model, step: None, large_step=None, precautions=()):
    """Act as Trainer does. Return the model's state with the losses, and the steps that skipped batches."""
    torch.manual_seed(0)
    random.seed(0)
    model = build().double()
    data = torch.randn(STEPS, PASSES, 4, 4).double()
    losses, skipping = [], set()
    if mesh:
        job = Job(machines=2, parallel={"turns": [1, 1]})
        mesh.parallel = job.parallel
        mesh.circumstances.precautions = frozenset(precautions)
        split = MachinesModel(model, [torch.optim.SGD(model.parameters())], mesh, job)
    for step, batches in enumerate(data):
        between(model, step)
        if mesh:
            split.shared.gradients.expected_passes = PASSES
            split.adaptive.expect_passes(PASSES, [1] * PASSES)
        for batch in batches[:, : 4 if step == large_step else 3]:
            turn = split.adaptive.take_pass(batch) if mesh and offers else None
            loss = None
            if turn is None or turn.is_mine:
                with turn.computing() if turn else contextlib.nullcontext():
                    loss = split.adaptive.library_loss(model, batch) if mesh else model(batch)
                    loss.backward()
                loss = loss.detach()
            else:
                skipping.add(step)
            losses.append(turn.finish(loss) if turn else loss.clone)
        if mesh:
            split.finish_gradients()
        with torch.no_grad():
            for each in model.parameters():
                each -= 0.001 * each.grad
        model.zero_grad()
    state = {name: each.clone() for name, each in model.state_dict().items()}
    return (state, [float(read()) for read in losses], model.calls), sorted(skipping)


def on_machines(*args, **kwargs):
    return run_ranks({"pipeline": 2}, lambda mesh: train(mesh, *args, **kwargs), links=True)


def thaw_norm(model, step):
    model.train(step >= 3)


@pytest.mark.parametrize(
    ("build", "options", "skipping"),
    [
        (Model, {}, [1, 2, 3, 4, 5]),
        (lambda: Model(nn.BatchNorm1d(4)), {}, []),
        (lambda: Model(habit="counts"), {}, []),
        (lambda: Model(habit="draws"), {}, []),
        (lambda: Model(nn.BatchNorm1d(4)), {"between": thaw_norm}, [1, 2]),
        (Model, {"between": thaw_norm}, [1, 2, 4, 5]),
    ],
    ids=["plain", "buffers", "attribute", "python's generator", "effects switched on", "harmless change"],
)
def test_only_passes_without_effects_are_skipped_and_all_equal_one_process(build, options, skipping):
    expected, _ = train(None, build, **options)
    for found, skipped in on_machines(build, **options):
        torch.testing.assert_close(found, expected, rtol=0, atol=1e-12)
        assert skipped == skipping


def test_skipping_changes_no_bit_even_with_dropout():
    skipping, careful = (on_machines(lambda: Model(nn.Dropout()), offers)[1] for offers in (True, False))
    assert skipping[1]
    torch.testing.assert_close(skipping[0], careful[0], rtol=0, atol=0)


def test_an_effect_in_one_late_step_fails_a_check_and_is_right_without_shortcuts():
    def build():
        return Model(habit="counts large batches")

    with pytest.raises(CheckFailed, match="a training pass has begun to have side effects"):
        on_machines(build, large_step=2)
    expected, _ = train(None, build, large_step=2)
    for found, skipped in on_machines(build, large_step=2, precautions=[Precaution.NO_SHORTCUTS]):
        torch.testing.assert_close(found, expected, rtol=0, atol=1e-12)
        assert skipped == []
