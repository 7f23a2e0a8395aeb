"""The models of one loop are timed together, and the machines divide the frozen ones too."""

import copy
import pickle
import time

import pytest
import torch
from torch import nn

import paceline
from paceline.errors import ModelError
from paceline.machines.choice.ways import Way
from tests.machines.choosing import on_machines
from tests.machines.pool import assert_weights
from tests.machines.test_whole_steps import choices

ROWS, STEPS = 8, 4
DIVIDED, PIPELINE = Way("divided", (0, 1), shares=(5, 3)), Way("pipeline", (0, 1), cuts=(2,), micro_batches=2)


class Slow(nn.Linear):
    """It stands for a large model on the machines. A class's attributes are no state that a trial restores."""

    row_s, latest_rows = 0.0, 0

    def forward(self, x):
        time.sleep(Slow.row_s * len(x))
        Slow.latest_rows = len(x)
        return super().forward(x)


class Autoencoder(nn.Module):
    def __init__(self):
        super().__init__()
        self.encoder, self.decoder = nn.Sequential(Slow(4, 4), nn.Tanh()), nn.Linear(4, 4)

    def encode(self, x):
        return torch.distributions.Normal(self.encoder(x), 0.1)

    def forward(self, x):
        return self.decoder(self.encoder(x))


def student():
    return nn.Sequential(nn.Linear(4, 4), nn.Tanh(), nn.Linear(4, 4), nn.Linear(4, 4)).double()


def encoded_first(model, frozen, x):
    return model(frozen.encode(x).sample()).square().mean()


def teacher_last(model, frozen, x):
    output = model(x)
    with torch.no_grad():
        target = frozen(x)
    return (output - target).square().mean()


def perceptual(model, frozen, x):
    return frozen(model(x)).square().mean()


def training(loss, is_prepared=False, requires_grad=False, is_divided=True, row_s=0.03):
    def script(machine):
        model, frozen = student(), Autoencoder().double().requires_grad_(requires_grad)
        Slow.row_s = row_s * (machine.mesh is not None)
        machine.prepare(nn.ModuleList([model, frozen]) if is_prepared else model)
        if not is_prepared:
            machine.prepare_frozen(frozen)
        for x in torch.randn(STEPS, ROWS, 4).double():
            loss(model, frozen, x).backward()
            machine.step()
        assert machine.mesh is None or (Slow.latest_rows < ROWS) == is_divided
        return [] if is_prepared else [each.grad for each in frozen.parameters()]

    return script


@pytest.mark.parametrize(
    ("loss", "is_prepared"), [(encoded_first, False), (teacher_last, False), (teacher_last, True), (perceptual, False)]
)
def test_a_large_frozen_model_puts_both_machines_to_work(loss, is_prepared):
    ways, said = on_machines(training(loss, is_prepared))
    assert ways[1].members == [0, 1]
    assert "stays idle" not in said
    assert "in each step" in said


@pytest.mark.parametrize(("loss", "is_divided"), [(encoded_first, True), (teacher_last, True), (perceptual, False)])
def test_a_frozen_model_is_divided_beside_a_pipeline_unless_a_gradient_passes_through_it(loss, is_divided):
    assert on_machines(training(loss, is_divided=is_divided), [PIPELINE])[0][-1] == PIPELINE


def test_weights_that_need_a_gradient_get_all_of_it():
    assert on_machines(training(perceptual, requires_grad=True, is_divided=False, row_s=0), [DIVIDED])[0][-1] == DIVIDED


def test_an_output_that_would_take_longer_to_send_is_computed_everywhere():
    _, said = on_machines(training(teacher_last, is_divided=False, row_s=0.001), [DIVIDED], bits_per_s=1000)
    assert "and is not divided" in said


def test_a_frozen_model_in_training_mode_keeps_the_statistics_of_one_process():
    def script(machine):
        model, frozen = student(), nn.Sequential(Slow(4, 4), nn.BatchNorm1d(4)).double().requires_grad_(False)
        Slow.row_s = 0.01 * (machine.mesh is not None)
        machine.prepare(model), machine.prepare_frozen(frozen)
        for step, x in enumerate(torch.randn(STEPS + 1, ROWS, 4).double()):
            teacher_last(model, frozen.train(step != 2), x).backward()
            machine.step()
        return frozen.state_dict()

    on_machines(script, [DIVIDED])


class Mixing(nn.Linear):
    def forward(self, x):
        return super().forward(x - x.flip(0))


def test_a_small_trained_model_that_cannot_be_divided_does_not_decide():
    def script(machine):
        first, second = machine.prepare(nn.ModuleList([Mixing(4, 4), Slow(4, 4)]).double())
        Slow.row_s = 0.03 * (machine.mesh is not None)
        for x in torch.randn(STEPS, ROWS, 4).double():
            second(first(x)).square().mean().backward()
            machine.step()
        assert machine.mesh is None or Slow.latest_rows < ROWS

    assert on_machines(script)[0][-1].kind == "divided"


@pytest.mark.parametrize(
    ("build", "message"),
    [
        (lambda model, rank: nn.Sequential(model[0]), "parameter 0.weight is also in the prepared model"),
        (lambda model, rank: nn.Linear(4, 4 + rank), r"weight is \(4, 4\) torch.float32 on machine 0, and \(5, 4\)"),
    ],
)
def test_a_model_that_is_not_frozen_or_not_the_same_is_refused(build, message):
    with pytest.raises(ModelError, match=message):
        on_machines(lambda machine: machine.prepare_frozen(build(machine.prepare(student()), machine.mesh.rank)))


def distilling(worker=None):
    """Only machine 0 builds the frozen models of one process."""
    torch.manual_seed(worker.process_rank if worker else 0)
    early, late = (Autoencoder().double().requires_grad_(False) for _ in range(2))
    torch.manual_seed(0)
    model, data = student(), torch.randn(STEPS, ROWS, 4).double()
    optimizer, Slow.row_s = torch.optim.SGD(model.parameters(), 0.1), 0.0
    if worker:
        Slow.row_s = 0.03 * (worker.job.machines > 1)
        assert worker.prepare_frozen(early) is early
        model, optimizer = worker.prepare(model, optimizer)
        late = worker.prepare_frozen(late)
        with pytest.raises(ModelError, match="got a list"):
            worker.prepare_frozen([late])
    for x in data:
        (encoded_first(model, early, x) + teacher_last(model, late, x)).backward()
        optimizer.step()
        optimizer.zero_grad()
    assert (Slow.latest_rows < ROWS) == bool(Slow.row_s)
    for each in copy.deepcopy(late), pickle.loads(pickle.dumps(late)):
        torch.testing.assert_close(each(data[0, :2]), late(data[0, :2]))
    return model


@pytest.mark.parametrize("job", [{"machines": 2}, {"workers": 1}], ids=str)
def test_frozen_models_are_no_part_of_the_run_and_equal_on_all_machines(tmp_path, job):
    run = paceline.launch(distilling, threads=1, runs=tmp_path, progress=False, **job)
    assert run.weights().keys() == student().state_dict().keys()
    assert_weights(run.weights(), distilling().state_dict(), 1e-12)
    if "machines" in job:
        assert choices(run)[0][0] == 1
