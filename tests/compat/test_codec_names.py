"""A stored run keeps the meaning that its codec's name had in release 0.4.0."""

from pathlib import Path
from typing import Any

import pytest

from paceline import job as jobs
from paceline.config import migration


@pytest.mark.parametrize(
    ("stored", "settings", "meant"),
    [
        ("adaptive", {"workers": 2, "via": "allreduce"}, "auto"),
        ("auto", {"workers": 2, "via": "allreduce"}, "none"),
        ("auto", {"workers": 2, "via": "gossip"}, "none"),
        ("auto", {"workers": 2}, "auto"),
        ("auto", {"machines": 2}, "auto"),
        ("8bit", {"machines": 2}, "int8"),
        ("int8", {"machines": 2}, "none"),
        ("int8", {"machines": 2, "turns": [1, 1]}, "int8"),
        ("int8", {"machines": 2, "cuts": [1]}, "int8"),
        ("int8", {"workers": 2}, "int8"),
    ],
)
def test_a_stored_job_keeps_its_codec(tmp_path: Path, stored: str, settings: dict[str, Any], meant: str) -> None:
    text = jobs.to_toml(jobs.job(**settings)).replace("on_failure =", "on_loss =")
    (tmp_path / "environment.json").touch()  # It marks a run's folder.
    path = tmp_path / "job.toml"
    path.write_text(text.replace('codec = "none"', f'codec = "{stored}"'))
    assert jobs.load(path).codec == meant


def test_a_job_of_this_release_is_not_changed() -> None:
    table = jobs.to_table(jobs.job(machines=2, codec="int8"))
    assert migration.migrate_job(table)["codec"] == "int8"


def test_a_stored_federation_keeps_its_codec() -> None:
    assert migration.federation_changes({"max_attempts": 3, "on_void": "skip", "codec": "auto"}) == {"codec": "int8"}
