"""Parsing and validation of the `network` setting."""

import re

import pytest

from paceline import job as jobs
from paceline.errors import JobError
from paceline.links.emulation import NetworkSpec


def test_rates_and_delays_by_worker_and_of_the_servers() -> None:
    paths = NetworkSpec.parse("1 Gbit/s 5 ms, 2: 10mbit 0.1s, servers: 2.5gbit")
    assert [paths.of("worker", rank) for rank in range(3)] == [(1e9, 0.005), (1e9, 0.005), (1e7, 0.1)]
    assert paths.of("server", 2) == (2.5e9, 0.0)
    assert paths.has_delays
    assert NetworkSpec.parse("").of("worker", 0) == (0, 0)


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("fast", "give a bandwidth"),
        ("20ms", "lacks a bandwidth"),
        ("100mbit 20s", "20 s is too long"),
        ("100 MB/s", "a rate in bytes"),
        ("2: 10mbit", "no default bandwidth"),
        ("100mbit, 7: 10mbit", "network names worker 7"),
        ("100mbit, 1: 10mbit, 1: 20mbit", "give a bandwidth"),
        ("1kbit", "give 10kbit or more"),
    ],
)
def test_invalid_values_raise(text: str, said: str) -> None:
    with pytest.raises(JobError, match=re.escape(said)):
        jobs.job(network=text)


@pytest.mark.parametrize(
    "settings", [{"via": "shared"}, {"link": "shm"}, {"listen": "0.0.0.0:0"}, {"link_bits_per_s": 1e6}]
)
def test_conflicting_settings_raise(settings: dict[str, object]) -> None:
    with pytest.raises(JobError, match="network"):
        jobs.job(network="100mbit", **settings)
