"""A sample of the generated programs, and checks that the comparison can fail."""

import time
from unittest import mock

import pytest

from paceline.errors import ModelError, TrainError
from tests.generated import verdicts
from tests.generated.machines import Machines, Report
from tests.generated.programs import FEATURES, Program, generate, in_one_process
from tests.generated.verdicts import EQUAL, HUNG, SAID_WHY, WRONG, judge

SEEDS = {
    "turns": [0, 4, 5, 8, 9, 12, 19, 22, 38, 41, 42, 53],
    "divided": [11, 25, 39, 40, 44, 45, 52, 54],
    "pipeline": [28],
    "chosen": [1],
    "changing": [1],
}
SAMPLE = [(way, seed) for way, seeds in SEEDS.items() for seed in seeds]


def test_the_sample_has_every_feature():
    assert {name for _, seed in SAMPLE for name in generate(seed).names} == FEATURES.keys()


@pytest.mark.parametrize(("way", "seed"), SAMPLE)
def test_a_program_equals_one_process_or_says_why_not(machines, way, seed):
    verdict = judge(machines, generate(seed), way)
    print(f"python -m tests.generated --seed {seed} --ways {way}\n{generate(seed)}\n{machines.output}")
    assert not verdict.is_failure, verdict


@pytest.mark.parametrize("name", FEATURES)
def test_each_feature_runs_in_one_process(name):
    assert in_one_process(Program(0, (name,))) is not None


def test_a_seed_fixes_the_program_and_its_result():
    assert generate(3).train(lambda *things: things) == in_one_process(generate(3))


@pytest.mark.parametrize(
    ("follower", "kind"),
    [
        (Report({"loss": 1.0}), EQUAL),
        (Report(), EQUAL),
        (Report({"loss": 1.000001}), WRONG),
        (Report({"loss": float("nan")}), WRONG),
        (Report({}), WRONG),
        (Report({"loss": 2.0}, messages=("every machine computes the whole batch",)), WRONG),
        (Report({"loss": 2.0}, messages=("update 2 may differ from one process",)), WRONG),
        (Report(error=ModelError("a pipeline cannot mix rows")), SAID_WHY),
        (Report(error=TrainError("machine 1: KeyError")), WRONG),
    ],
)
def test_only_a_refusal_excuses_another_result(follower, kind):
    assert verdicts.verdict_of([Report({"loss": 1.0}), follower, Report()], {"loss": 1.0}).kind == kind


def test_a_hang_is_reported_and_the_next_program_runs():
    with Machines(timeout_s=0.1) as machines:
        with mock.patch.object(Program, "train", side_effect=lambda *_: time.sleep(600)):
            assert judge(machines, Program(0, ()), "turns").kind == HUNG
        machines.timeout_s = 120
        assert judge(machines, Program(0, ()), "turns").kind == EQUAL
