"""Programs that once failed on two machines."""

import pytest

from tests.generated.programs import Program
from tests.generated.verdicts import EQUAL, judge

FIXED = [
    ("turns", 7, "Checkpoint GradientOfWeight"),
    ("changing", 7, "Checkpoint GradientOfWeight"),
    ("turns", 40, "BackwardIntoSomeWeights AccumulationHook WeightHook"),
    ("divided", 40, "BackwardIntoSomeWeights AccumulationHook WeightHook"),
    ("pipeline", 40, "BackwardIntoSomeWeights AccumulationHook WeightHook"),
    ("pipeline", 37, "BackwardIntoSomeWeights"),
    ("divided", 27, "PenaltyInGlobal"),
]


@pytest.mark.parametrize(("way", "seed", "names"), FIXED)
def test_the_program_equals_one_process(machines, way, seed, names):
    verdict = judge(machines, Program(seed, tuple(names.split())), way)
    assert verdict.kind == EQUAL, machines.output
