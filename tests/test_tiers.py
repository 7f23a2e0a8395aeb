"""The tiers and shares must leave no test out, and no test may hang for ever."""

import re

import pytest

from tests import tiers
from tests.support.guides import ROOT

DURATIONS = {"a.py::slow": 0.5, "a.py::slower": 3.0, "b.py::slowest": 20.0}
SLOW = {f"a.py::slower[{case}]" for case in range(9)} | {"a.py::slow", "b.py::slowest"}
TESTS = ["a.py::new[1]", "a.py::new[2]", *SLOW]


def test_each_test_is_in_one_tier():
    assert tiers.select(TESTS, DURATIONS, "fast") == {"a.py::new[1]", "a.py::new[2]"}
    assert tiers.select(TESTS, DURATIONS, "slow") == SLOW
    assert tiers.select(TESTS, DURATIONS) == set(TESTS)


@pytest.mark.parametrize("count", [1, 3, 4, 10])
def test_each_slow_test_is_in_one_share_and_the_fast_ones_are_in_all(count):
    shares = [tiers.select(TESTS, DURATIONS, share=(index + 1, count)) for index in range(count)]
    assert sorted(test for share in shares for test in share & SLOW) == sorted(SLOW)
    assert all(share - SLOW == set(TESTS) - SLOW for share in shares)
    assert max(map(len, shares)) - min(map(len, shares)) <= 1


def test_whole_runs_are_divided_without_a_duration_and_no_share_is_empty():
    tests = ["tests/ray/test_ray.py::a", "tests/ray/test_ray.py::b"]
    assert [tiers.select(tests, {}, share=(index, 3)) for index in (1, 2, 3)] == [{tests[0]}, {tests[1]}, {tests[1]}]


@pytest.mark.parametrize("test", tiers.IN_EVERY_SHARE)
def test_a_test_of_every_share_exists_and_is_never_left_out(test):
    file, _, function = test.partition("::")
    assert f"\ndef {function}(" in (ROOT / file).read_text()
    for index in range(1, 6):
        others = tiers.select(TESTS, DURATIONS, "slow", (index, 5))
        assert tiers.select([*TESTS, test], DURATIONS, "slow", (index, 5)) == others | {test}


def test_the_backstop_for_hangs_comes_after_every_timeout(pytestconfig):
    limits_s = [pytestconfig.getini("timeout"), *re.findall(r"--timeout (\d+)", (ROOT / "Makefile").read_text())]
    for file in ROOT.glob("tests/**/*.py"):
        limits_s += re.findall(r"mark\.timeout\((\d+)", file.read_text("utf-8"))
    assert max(map(float, limits_s)) < float(pytestconfig.getini("faulthandler_timeout"))


@pytest.mark.parametrize("text", ["0/4", "5/4", "2", "a/b"])
def test_an_invalid_share_is_an_error(text):
    with pytest.raises(pytest.UsageError, match=text):
        tiers.parse_share(text)


def test_durations_are_read_as_written_without_the_fast_ones(tmp_path):
    tiers.write_durations(tmp_path / "durations.txt", DURATIONS | {"a.py::fast": 0.01})
    assert tiers.read_durations(tmp_path / "durations.txt") == DURATIONS
