"""The fuzz target's checks on a seeded sample of inputs. `make fuzz` searches for much longer."""

import gc
from collections.abc import Callable
from pathlib import Path

import pytest
from hypothesis import HealthCheck, Phase, given, settings
from hypothesis import strategies as st

from tests.fuzz import parsers, rounds
from tests.fuzz.inputs import INPUT_BYTES


def sample(check: Callable[[bytes], None], count: int) -> None:
    @given(st.binary(min_size=INPUT_BYTES, max_size=INPUT_BYTES))
    @settings(max_examples=count, derandomize=True, phases=[Phase.generate], suppress_health_check=list(HealthCheck))
    def run(data: bytes) -> None:
        check(data)

    run()


@pytest.mark.parametrize("check", parsers.CHECKS)
def test_parsers(check: Callable[[bytes], None]) -> None:
    sample(check, 300)


def test_joins(tmp_path: Path) -> None:
    with parsers.WaitingServer.start(tmp_path) as server:
        sample(server.check_join, 40)


@pytest.fixture(scope="module")
def _frozen_heap() -> None:
    """Sites run the garbage collector between tasks. Spare it the modules that the first study imports."""
    rounds.valid_answers("private")
    gc.collect()
    gc.freeze()


@pytest.mark.usefixtures("_frozen_heap")
@pytest.mark.parametrize("study", rounds.STUDIES)
def test_studies_with_invalid_answers(study: str) -> None:
    first = bytes([list(rounds.STUDIES).index(study)])
    sample(lambda data: rounds.check_study(first + data), 3)
    sample(lambda data: rounds.check_replay(first + data), 60 if "statistics" in study else 15)
