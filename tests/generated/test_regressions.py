"""Programs that once failed on two machines."""

import pytest

from tests.generated.programs import Program
from tests.generated.verdicts import EQUAL, SAID_WHY, judge

FIXED = [
    ("turns", 7, "Checkpoint GradientOfWeight"),
    ("changing", 7, "Checkpoint GradientOfWeight"),
    ("turns", 40, "BackwardIntoSomeWeights AccumulationHook WeightHook"),
    ("divided", 40, "BackwardIntoSomeWeights AccumulationHook WeightHook"),
    ("pipeline", 40, "BackwardIntoSomeWeights AccumulationHook WeightHook"),
    ("pipeline", 37, "BackwardIntoSomeWeights"),
    ("divided", 27, "PenaltyInGlobal"),
    ("turns", 147, "TwoViews AccumulationHook WeightHook"),
    ("divided", 147, "TwoViews AccumulationHook WeightHook"),
    ("pipeline", 147, "TwoViews AccumulationHook WeightHook"),
    ("turns", 147, "WeightPenalty AccumulationHook WeightHook PassInsideHook"),
    ("divided", 64, "Checkpoint BackwardIntoSomeWeights"),
    ("pipeline", 64, "Checkpoint BackwardIntoSomeWeights"),
    ("changing", 289, "CountedCalls"),
    ("changing", 564, "RunningMean OwnTeacher"),
    ("changing", 684, "WeightHook BackwardTwice"),
    ("changing", 684, "AccumulationHook WeightPenalty BackwardTwice"),
    ("pipeline", 6, "BackwardWritesBuffer"),
    ("pipeline", 29, "CollectedActivations"),
]

EXPLAINED = [
    ("pipeline", 63, "ReentrantCheckpoint PenaltyInGlobal", "a tensor from blocks.2 is collected"),
    ("pipeline", 130, "PenaltyInGlobal AdversarialInputs", "a tensor from blocks.0 is collected"),
]

RETURNED = [
    ("pipeline", 93, "CollectedActivations", "blocks.0"),
    ("pipeline", 205, "BackwardIntoSomeWeights BackwardWritesBuffer", "backward(inputs=...)"),
    ("divided", 205, "BackwardIntoSomeWeights BackwardWritesBuffer", "backward(inputs=...)"),
    ("changing", 116, "BackwardWritesBuffer GradientOfWeight", "torch.autograd.grad()"),
    ("changing", 148, "GradientPenalty ClampedGradient", "ChangeGradient.backward its gradient in two parts"),
    ("turns", 221, "BackwardWritesBuffer", "a backward pass"),
]


@pytest.mark.parametrize(("way", "seed", "names"), FIXED)
def test_the_program_equals_one_process(machines, way, seed, names):
    verdict = judge(machines, Program(seed, tuple(names.split())), way)
    assert verdict.kind == EQUAL, machines.output


@pytest.mark.parametrize(("way", "seed", "names", "words"), EXPLAINED)
def test_the_run_says_why_it_differs(machines, way, seed, names, words):
    verdict = judge(machines, Program(seed, tuple(names.split())), way)
    assert verdict.kind == SAID_WHY, machines.output
    assert words in verdict.detail


@pytest.mark.parametrize(("way", "seed", "names", "words"), RETURNED)
def test_the_program_equals_one_process_after_a_failed_check(machines, way, seed, names, words):
    verdict = judge(machines, Program(seed, tuple(names.split())), way)
    assert verdict.kind == EQUAL, machines.output
    assert words in machines.returns[0]


def test_a_global_switch_in_a_pipeline_is_audited_before_its_first_pass(machines):
    """The term starts in step 4 of 6, after the last scheduled audit, and no attribute shows it."""
    program = Program(56, ("AttachedPenalty",))
    assert "from step 4, in block" in str(program)
    assert "switched on by global" in str(program)
    verdict = judge(machines, program, "pipeline")
    assert verdict.kind == EQUAL, machines.output
    assert machines.returns == []
