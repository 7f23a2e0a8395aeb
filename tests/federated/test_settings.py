"""Spellings, files and invalid values of a federation's settings."""

import pytest

from paceline.errors import JobError
from paceline.federated.algorithms import FedAdam
from paceline.federated.settings import Settings


def test_a_file_with_overrides(tmp_path):
    (tmp_path / "train.py").touch()
    (path := tmp_path / "f.toml").write_text('script = "train.py:main"\nLocal-Steps = 3\ndeadline_s = "2min"')
    settings = Settings.load(path, local_steps="5", algorithm="FedAdam:.1,tau=1e-8", local_layers="a, b", codec="FP16")
    assert (settings.script, settings.local_steps, settings.deadline_s) == (f"{tmp_path}/train.py:main", 5, 120)
    assert (settings.method, settings.local_layers, settings.codec) == (FedAdam(0.1, tau=1e-8), ["a", "b"], "half")
    assert Settings.from_table(settings.for_clients()) == settings.replace(script="")


@pytest.mark.parametrize(
    ("table", "error"),
    [
        ({"ronds": 1}, "did you mean 'rounds'"),
        ({"fsdp": 2}, "federation does not support split models"),
        ({"machines": 2}, "federation does not support split models"),
        ({"preset": "auto"}, "federation does not support auto"),
        ({"rounds": -1}, "rounds = -1"),
        ({"deadline_s": float("nan")}, "deadline_s = nan"),
        ({"trim": 0.3}, "trim = 0.3 conflicts with aggregator"),
        ({"clients_per_round": 0.5}, "whole number"),
        ({"clients_per_round": 3}, "conflicts with clients = 2"),
        ({"clients_per_round": 1, "min_clients": 2}, "conflicts with clients_per_round = 1"),
        ({"algorithm": "fedprx"}, "did you mean 'fedprox'"),
        ({"algorithm": "fedprox:inf"}, "mu = inf"),
        ({"algorithm": "fedprox:1,2"}, "these settings: mu"),
        ({"algorithm": "fedbuff"}, "fedbuff:2"),
        ({"algorithm": "fedbuff:2", "sampling": "poisson"}, "conflicts with sampling"),
        ({"algorithm": "scaffold", "aggregator": "median"}, "exact sums"),
        ({"weighting": "examples", "aggregator": "median"}, "conflicts with aggregator"),
        ({"trim": 0.5}, "below 0.5"),
        ({"codec": "zip"}, "codec = 'zip'"),
        ({"codec": "auto"}, "a federation does not measure"),
    ],
)
def test_invalid_settings(table, error):
    with pytest.raises(JobError, match=error):
        Settings.from_table(table)
