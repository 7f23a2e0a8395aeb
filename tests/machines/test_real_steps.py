"""Machines choose from real steps, say how fast those are, and accept a new kind of way from one file."""

import queue
import sys

import pytest
import torch
from msgspec.structs import replace
from torch import nn

from paceline.costs.late_sums import Lateness
from paceline.machines.choice import kinds, measurement, prediction, real_steps, speed, step_watch
from paceline.machines.choice.kinds.divided import WHOLE_EVALUATIONS
from paceline.machines.choice.kinds.table import KINDS, find_kinds
from paceline.machines.choice.real_steps import PassTime
from paceline.machines.choice.step_clock import StepClock
from paceline.machines.choice.step_watch import StepTimes
from paceline.machines.choice.ways import DIVIDED_ROWS, STAGES, WHOLE_PASSES, Prediction, Way
from tests.machines import new_kind
from tests.machines.choosing import on_machines
from tests.machines.test_choice import MB, SUM_SHARES, accumulated, profile
from tests.machines.test_falling_back import Particular, Shrinking, Storing, layers

TURNS = Way("turns", (0, 1), (4, 4))
DIVIDED = Way("divided", (0, 1), (8, 8))


def timed(outline, *by_rank):
    return real_steps.timed(replace(outline, is_outline=True), [[PassTime(s, 1) for s in own] for own in by_rank])


def test_a_cold_pass_never_leaves_a_machine_out():
    outline = profile(0.6, [1, 1])
    assert timed(outline, [1], [90]) is None
    assert timed(outline, [1, 1], [90, 90]) is None
    assert prediction.candidates(timed(outline, [1, 1], [90, 1.1]))[0].way == DIVIDED
    assert prediction.candidates(timed(outline, [1] * 4, [90] * 4))[0].way == Way("alone")


def test_a_pipeline_is_worth_its_trials_only_if_the_gradients_are_slow_to_send():
    kinds = [prediction.candidates(timed(accumulated(mb, [1, 1]), [0.2] * 2, [0.2] * 2))[0].way.kind for mb in (1, 20)]
    assert kinds == ["turns", "pipeline"]
    assert not real_steps.can_start(accumulated(480, [1, 1]))


def test_permission_to_compress_does_not_skip_the_trials_of_a_pipeline():
    def can_start(codec):
        return real_steps.can_start(accumulated(540, [1, 1], 1e9, sum_codec=codec, sum_shares=SUM_SHARES))

    assert [can_start(each) for each in ("none", "auto", "int4")] == [False, False, True]


def test_the_preset_starts_on_a_slow_link_with_a_step_that_needs_neither_trials_nor_a_sum():
    preset = {"sum_codec": "auto", "sum_shares": SUM_SHARES, "may_be_late": True, "is_library_loss": True}
    slow, fast = (accumulated(mb, [1, 1], 1e9, **preset) for mb in (540, 5))
    assert real_steps.can_start(slow)
    assert real_steps.first_turns(slow) is None
    assert real_steps.first_turns(fast) == TURNS


def test_a_pipeline_gets_its_trials_if_it_would_learn_sooner_than_a_late_sum():
    pipeline = Prediction(Way("pipeline", (0, 1), cuts=(2,)), 1.1, [], [], 0.1)
    on_time = Prediction(TURNS, 1.2, [], [], 0.1)
    late = replace(on_time, step_s=1.0, lateness=Lateness("int2", 4), step_factor=1.2)
    assert real_steps.worth_trials([pipeline, on_time]) == [on_time]
    assert real_steps.worth_trials([pipeline, late]) == [pipeline, late]


def test_a_divided_batch_whose_halves_take_as_long_as_the_whole_is_left():
    found = timed(profile(0.6, [1, 1], obstacles={"pipeline": "no blocks"}), [1, 1], [1, 1])
    observed = [StepTimes(1.2, 1.0, 0.1, 1, 0, size=1)] * 2
    assert speed.fastest_alone_s(found, DIVIDED, observed) == pytest.approx(1.1)
    assert step_watch.improvements(step_watch.corrected(found, DIVIDED, observed), DIVIDED, 1.2)[0].way == Way("alone")


def test_sending_gradients_is_no_part_of_one_machines_step():
    half_warm = timed(profile(0.6, [1, 1]), [9, 1.2], [9, 1.2])
    halves = [StepTimes(0.7, 0.6, 0.0, 1, 0, size=1, sharing_s=0.1)] * 2
    assert speed.fastest_alone_s(half_warm, DIVIDED, halves) == pytest.approx(1.1)


def test_one_machines_step_rests_on_undisturbed_passes_or_is_left_out():
    slowed = StepTimes(9.0, 7.5, 0.5, 8, 0, overhead_s=0.5, size=8)
    observed = [slowed._replace(undisturbed_s=4.0, undisturbed_size=4)] * 2
    assert speed.fastest_alone_s(accumulated(1, [3, 3]), TURNS, observed) == 8.5
    assert speed.fastest_alone_s(accumulated(1, [3, 3]), TURNS, [slowed] * 2) == 0
    assert speed.fastest_alone_s(accumulated(1, [3, 3], memory=(400 * MB,) * 2), TURNS, observed) is None
    halves = [StepTimes(0.6, 0.5, 0.0, 1, 0, size=1)] * 2
    compiled_twice = timed(profile(0.6, [1, 1]), [9, 9], [9, 9])
    assert speed.fastest_alone_s(compiled_twice, DIVIDED, halves) == 0
    longer_rows = [each._replace(size=2) for each in halves]
    assert speed.fastest_alone_s(timed(profile(0.6, [1, 1]), [1, 1], [1, 1]), DIVIDED, longer_rows) == 0


@pytest.mark.parametrize("cause", ["delayed_s", "sharing_s", "overhead_s"])
def test_passes_that_other_work_has_slowed_give_no_speedup(cause):
    def alone_s(disturbed_s):
        own = StepTimes(2.0, 1.0, 1.0, 8, 0, size=8, undisturbed_s=1.0, undisturbed_size=4, **{cause: disturbed_s})
        return speed.fastest_alone_s(accumulated(1, [3, 3]), TURNS, [own] * 2)

    assert (alone_s(0.05), alone_s(0.2)) == (2.0, 0)


def test_one_machine_steps_the_weights_of_all_stages():
    found = timed(profile(480, [1, 1]), [2, 2], [2, 2])
    found.machines = [replace(each, optimizer_s=0.4) for each in found.machines]
    stages = [StepTimes(1.5, 1.0, 0.3, 1, 0, size=1)] * 2
    assert speed.fastest_alone_s(found, Way("pipeline", (0, 1), cuts=(6,)), stages) == pytest.approx(2.4)


@pytest.mark.parametrize(
    ("model_s", "waited_s", "cause"),
    [((4, 4), (3, 3), "for the link"), ((4, 7), (3, 0), "machine 1 needs 1.8 times"), ((4, 4), (0, 0), "repeats")],
)
def test_the_largest_loss_is_named(model_s, waited_s, cause):
    pairs = zip(model_s, waited_s, strict=True)
    observed = [StepTimes(7.5, own, wait, 8, 0, size=8, undisturbed_s=own, undisturbed_size=4) for own, wait in pairs]
    assert cause in speed.largest_loss(accumulated(1, [1, 1]), TURNS, observed, [0, 1])


class FusedLoss(torch.autograd.Function):
    """Takes its gradient in the forward pass, and refuses the saved-tensor hooks of a trial in words of its own."""

    @staticmethod
    def forward(ctx, hidden):
        if torch._C._autograd._top_saved_tensors_default_hooks(True) is not None:
            raise RuntimeError("this kernel cannot be offloaded")
        ctx.gradient, loss = torch.func.grad_and_value(lambda each: each.square().mean())(hidden)
        return loss

    @staticmethod
    def backward(ctx, given):
        return given * ctx.gradient


class Fused(nn.Sequential):
    def forward(self, x):
        return FusedLoss.apply(super().forward(x))


def accumulating(machine):
    model = machine.prepare(Fused(nn.Linear(4, 4), nn.Linear(4, 4)).double())
    for step in torch.randn(3, 4, 1, 4).double():
        for x in step:
            model(x).backward()
        machine.step()
    assert all(type(each) is nn.Linear and "forward" not in vars(each) and not each._forward_hooks for each in model)


@pytest.fixture
def passes_of_a_second(monkeypatch):
    fixed = property(lambda _: [PassTime(1.0, 4)] * 4, lambda *_: None)
    monkeypatch.setattr(StepClock, "whole_passes", fixed, raising=False)


@pytest.mark.usefixtures("passes_of_a_second")
def test_a_model_that_fits_takes_turns_without_a_trial_and_keeps_its_layers(monkeypatch):
    monkeypatch.delattr(measurement.Profiler, "measure")
    assert [way.kind for way in on_machines(accumulating)[0]] == ["everywhere", "turns", "turns"]


@pytest.mark.usefixtures("passes_of_a_second")
def test_a_kernel_that_fails_only_in_trials_rules_out_only_a_pipeline():
    ways, lines = on_machines(accumulating, memory=(10**9, 10**9))
    assert ways[-1].kind == "turns"
    assert "not considered: a pipeline, because a trial pass" in lines


@pytest.mark.usefixtures("passes_of_a_second")
@pytest.mark.parametrize("layer", [Shrinking, Storing, Particular])
def test_a_model_with_odd_habits_equals_one_process_without_a_first_trial(layer):
    def script(machine):
        model = machine.prepare(layers(layer(6, 6)).double())
        for x in torch.randn(4, 8, 6).double():
            model(x).square().mean().backward()
            machine.step()

    assert on_machines(script)[0][0].kind == "everywhere"


class Counting(nn.Linear):
    """Notes the rows of its passes outside the model, so that trials cannot undo that."""

    def forward(self, x):
        seen_rows.put(len(x))
        return super().forward(x)


seen_rows = queue.SimpleQueue()


def take_rows():
    return [seen_rows.get() for _ in range(seen_rows.qsize())]


@pytest.mark.usefixtures("passes_of_a_second")
@pytest.mark.parametrize("evaluates_in_steps", [False, True])
def test_a_short_evaluation_needs_no_trial(evaluates_in_steps):
    def script(machine):
        @torch.no_grad()
        def evaluate(x):
            output = model.eval()(x).sum()
            model.train()
            return output

        model = machine.prepare(Counting(4, 4).double())
        for x in torch.randn(4, 16, 4).double():
            if evaluates_in_steps:
                evaluate(x)
            model(x).square().mean().backward()
            machine.step()
        take_rows()
        results = []
        calls = []
        for x in torch.randn(WHOLE_EVALUATIONS + 2, 16, 4).double():
            results.append(evaluate(x))
            calls.append(take_rows())
        if machine.mesh is not None:
            assert calls[-1][-1] == 8
            assert (calls[:WHOLE_EVALUATIONS] == [[16]] * WHOLE_EVALUATIONS) != evaluates_in_steps
        return results

    assert on_machines(script)[0][-1].kind == "divided"


class Annotating(nn.Linear):
    """Adds its output to its argument, as the layers of Sentence Transformers do."""

    def forward(self, features):
        features["embedding"] = super().forward(features["rows"])
        features["kept"] = features["embedding"].tanh()
        return features["embedding"]


@pytest.mark.usefixtures("passes_of_a_second")
def test_machines_leave_turns_in_which_all_of_them_compute_every_pass():
    def script(machine):
        model = machine.prepare(Annotating(4, 4).double())
        for step in torch.randn(10, 2, 4, 4).double():
            for x in step:
                model({"rows": x}).square().mean().backward()
            machine.step()

    ways, lines = on_machines(script)
    assert "turns" in [way.kind for way in ways]
    assert ways[-1].kind != "turns"
    assert "must compute each whole pass" in lines


@pytest.fixture
def striped_kind(monkeypatch):
    monkeypatch.setattr(kinds, "__path__", [*kinds.__path__, *new_kind.__path__])
    monkeypatch.setitem(KINDS, "striped", find_kinds()["striped"])
    yield
    # A later test would take this module for one of the script's files.
    sys.modules.pop(f"{kinds.__name__}.striped")


@pytest.mark.usefixtures("passes_of_a_second", "striped_kind")
def test_a_new_way_is_one_file():
    def script(machine):
        rows = []
        model = machine.prepare(nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4)).double())

        def loss_of(batch):
            rows.append(len(batch))
            return model(batch).square().mean()

        losses = []
        for batch in torch.randn(3, 8, 4).double():
            if machine.split is None:
                (loss := loss_of(batch)).backward()
            else:
                loss = machine.split.shared.backward(loss_of, batch)
            losses.append(loss.item())
            machine.step()
        assert rows[-1] == (8 if machine.split is None else 4)
        return losses

    ways, lines = on_machines(script)
    assert ways[-1] == Way("striped", (0, 1))
    assert "machines 0 and 1 each compute a stripe of the rows" in lines


@pytest.mark.usefixtures("striped_kind")
@pytest.mark.parametrize(("technique", "is_offered"), [(DIVIDED_ROWS, False), (STAGES, True), (WHOLE_PASSES, True)])
def test_an_obstacle_rules_out_a_new_way_that_uses_its_technique(technique, is_offered):
    found = prediction.candidates(profile(0.6, [2, 2], is_loss=True, obstacles={technique: "of the script"}))
    assert any(each.way.kind == "striped" for each in found) == is_offered
