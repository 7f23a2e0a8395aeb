"""The Spark integration keeps its released names and parameters."""

from tests.compat import record


def test_released_names_and_parameters_remain() -> None:
    assert not record.broken_names("1477fc8f", extra="spark")
