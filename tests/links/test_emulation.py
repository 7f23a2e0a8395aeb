"""Network emulation without namespaces, and cleanup after a killed launcher."""

from pathlib import Path
from typing import Any

import pytest

import paceline
from paceline.errors import JobError
from paceline.links.emulation import namespaces
from paceline.run.launcher.threads import launch_threads
from tests.scripts import trains
from tests.support.models import difference


def test_links_are_throttled_without_namespaces(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Values are the same; all-reduce has no connections that can be slowed."""
    monkeypatch.setattr(namespaces, "why_unavailable", lambda: "not here")
    settings: dict[str, Any] = {"workers": 2, "runs": tmp_path, "progress": False, "network": "100mbit"}
    with pytest.raises(JobError, match="not here"):
        paceline.launch(trains.fit, via="allreduce", **settings)
    slowed = paceline.launch(trains.fit, name="slowed", **settings)
    plain = launch_threads(trains.fit, workers=2, runs=tmp_path, seed=slowed.job.seed)  # `launch` takes the process's.
    assert difference(slowed.weights(), plain.weights()) == 0
    assert slowed.metrics["network"] == "100mbit, by connections"


@pytest.mark.skipif(bool(namespaces.why_unavailable()), reason=namespaces.why_unavailable())
def test_stale_namespaces_are_removed() -> None:
    left = f"{namespaces._prefix()}-{2**22 + 1}-0-0"  # beyond all process numbers
    namespaces._run(f"ip netns add {left}")
    with namespaces.star(1, 1e9):
        assert not (namespaces.NAMESPACES / left).exists()
