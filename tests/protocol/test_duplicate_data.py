"""Duplicate data is detected from the first steps, in any arrival order."""

import pytest

from paceline.protocol import messages as m
from paceline.protocol.dispatch.duplicate_data import STEPS_COMPARED, DuplicateDataDetector


def step(number: int, given: str = "", total: float = 0.0) -> m.Announce:
    return m.Announce(number, 0, 1.0, (), (), given=given, total=total)


@pytest.mark.parametrize("turns", [1, STEPS_COMPARED])
def test_warns_once_even_if_a_worker_has_left(turns: int) -> None:
    """Either both step in turn, or the first has made all its steps, and is gone, before the second begins."""
    alike, said = DuplicateDataDetector(), 0
    for first in range(0, STEPS_COMPARED + 2, turns):
        for worker in (0, 1):
            present = 2 if turns == 1 or worker == 0 else 1
            for number in range(first, first + turns):
                said += alike.observe(worker, step(number, f"batch {number}", total=worker), present)
    assert said == 1


@pytest.mark.parametrize("different", [0, STEPS_COMPARED - 1])
def test_one_different_step_prevents_the_warning(different: int) -> None:
    alike = DuplicateDataDetector()
    for number in range(3 * STEPS_COMPARED):
        for worker in (0, 1, 2):
            other = number == different and worker == 2
            assert not alike.observe(worker, step(number, "other" if other else "same"), 3)


def test_missing_fingerprints_do_not_match() -> None:
    alike = DuplicateDataDetector()
    assert not any(alike.observe(worker, step(number), 2) for number in range(STEPS_COMPARED) for worker in (0, 1))
    alike = DuplicateDataDetector()
    assert any(
        alike.observe(worker, step(number, total=0.5), 2) for number in range(STEPS_COMPARED) for worker in (0, 1)
    )
