"""The Spark integration keeps its released names and parameters."""

import pytest

from tests.compat import record


@pytest.mark.parametrize("release", ["1477fc8f", "ccc97dfb", "de17ab3f"])
def test_released_names_and_parameters_remain(release: str) -> None:
    assert not record.broken_names(release, extra="spark")
