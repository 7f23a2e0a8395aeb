"""A resumed Trainer, Lightning or accelerate run is bitwise identical to the uninterrupted one."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch

import paceline
from paceline.errors import JobError, Suspended
from tests.integrations.scripts import train_resumable as train
from tests.support.models import difference

STOPS = (2, 4, 11)
"""SIGTERM comes in the first epoch, at its end, and after the best epoch."""


@pytest.mark.parametrize(
    ("script", "stream", "stops", "settings"),
    [
        ("trainer", False, STOPS, {"via": "servers"}),
        ("trainer", True, (6,), {"via": "allreduce", "patch_torch": False}),
        ("lightning", False, STOPS, {"via": "allreduce"}),
        ("lightning", True, (2, 9), {"via": "servers"}),
        ("lightning", False, (1, 8), {"every": 3}),
        ("accelerate", False, (4, 11), {"via": "servers"}),
        ("accelerate", True, (10,), {"via": "allreduce"}),
    ],
)
def test_sigterm_and_resume(script: str, stream: bool, stops: Any, settings: Any, tmp_path: Path) -> None:
    def start(name: str, stops: Any, **more: Any) -> Any:
        args = {"script": script, "stream": stream, "stops": list(stops), "folder": str(tmp_path / name)}
        return paceline.launch(train, workers=2, runs=str(tmp_path), name=name, args=args, **settings, **more)

    whole, folder = start("whole", ()), tmp_path / "resumed"
    with pytest.raises(Suspended):
        start("resumed", stops, save_every=1000)
    for _ in stops[1:]:
        with pytest.raises(Suspended):
            paceline.launch(train, resume=folder)
    if script == "accelerate" and stream:
        with pytest.raises(JobError, match="set workers = 2"):
            paceline.launch(train, resume=folder, workers=1)
    assert difference(paceline.launch(train, resume=folder, workers=2).weights(), whole.weights()) == 0
    for rank in range(2):
        (weights, logs), expected = (torch.load(each / f"result-{rank}.pt") for each in (folder, whole.folder))
        assert difference(weights, expected[0]) == 0
        assert logs == expected[1]
