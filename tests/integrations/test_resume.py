"""A resumed Trainer, Lightning or accelerate run is bitwise identical to the uninterrupted one."""

import signal
from contextlib import ExitStack
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
import torch

import paceline
from paceline.errors import DataError, SaveError, Suspended, WorkerLost
from tests.integrations.scripts import train_resumable as train
from tests.run.test_joining import end, python
from tests.support.models import difference

STOPS = (2, 4, 11)
"""SIGTERM comes in the first epoch, at its end, and after the best epoch."""


@pytest.mark.parametrize(
    ("script", "stream", "stops", "settings"),
    [
        ("trainer", False, STOPS, {"via": "servers"}),
        ("trainer", True, (6,), {"via": "allreduce", "patch_torch": False}),
        ("trainer", "stateful", (3, 7), {}),
        ("lightning", "stateful", (3,), {}),
        ("accelerate", "stateful", (7,), {}),
        ("lightning", False, STOPS, {"via": "allreduce"}),
        ("lightning", True, (2, 9), {"via": "servers"}),
        ("lightning", False, (1, 8), {"every": 3}),
        ("accelerate", False, (4, 11), {"via": "servers"}),
        ("accelerate", True, (10,), {"via": "allreduce"}),
    ],
)
def test_sigterm_and_resume(script: str, stream: Any, stops: Any, settings: Any, tmp_path: Path) -> None:
    def start(name: str, stops: Any, **more: Any) -> Any:
        args = {"script": script, "stream": stream, "stops": list(stops), "folder": str(tmp_path / name)}
        return paceline.launch(train, workers=2, runs=str(tmp_path), name=name, args=args, **settings, **more)

    whole, folder = start("whole", ()), tmp_path / "resumed"
    with pytest.raises(Suspended):
        start("resumed", stops, save_every=1000)
    for _ in stops[1:]:
        with pytest.raises(Suspended):
            paceline.launch(train, resume=folder)
    if script == "accelerate" and stream is True:
        with pytest.raises(DataError, match="global batch"):
            paceline.launch(train, resume=folder, workers=1)
    (folder / "read-1").unlink(missing_ok=True)
    assert difference(paceline.launch(train, resume=folder, workers=2).weights(), whole.weights()) == 0
    if stream == "stateful":  # The interrupted epoch continues behind its first rows.
        read = [0, *map(int, (folder / "read-1").read_text().split())]
        assert max(after - before for before, after in pairwise(read)) > 1
    for rank in range(2):
        (weights, logs), expected = (torch.load(each / f"result-{rank}.pt") for each in (folder, whole.folder))
        assert difference(weights, expected[0]) == 0
        assert logs == expected[1]


def arguments(script: str, folder: Path, **more: Any) -> dict[str, Any]:
    return {"script": script, "stream": False, "stops": [], "folder": str(folder), **more}


@pytest.mark.parametrize(("script", "via"), [("trainer", "servers"), ("lightning", "allreduce")])
def test_a_killed_worker_restarts_the_run_from_its_checkpoint(script: str, via: str, tmp_path: Path) -> None:
    def start(name: str, **more: Any) -> Any:
        args, settings = arguments(script, tmp_path / name, **more), {"on_failure": "restart", "save_every": 2}
        return paceline.launch(train, workers=2, via=via, runs=str(tmp_path), name=name, args=args, **settings)

    assert difference(start("killed", kill_at=7).weights(), start("whole").weights()) == 0
    assert (tmp_path / "was-killed").exists()


def test_a_lost_best_model_is_not_replaced_by_the_last_one(tmp_path: Path) -> None:
    def start(name: str, **more: Any) -> Any:
        args = arguments("trainer", tmp_path / name, **more)
        return paceline.launch(train, workers=2, runs=str(tmp_path), name=name, args=args, save_every=1000)

    with pytest.raises(Suspended):
        start("moved", stops=STOPS[-1:])
    folder = tmp_path / "moved"
    elsewhere = (folder / "out-0").rename(tmp_path / "elsewhere")
    with pytest.raises(SaveError, match=r"needs \S+checkpoint-4, which rank 0 does not have"):
        paceline.launch(train, resume=folder)
    assert "rank 0 lacks the best checkpoint" in (folder / "log" / "worker-0.log").read_text()
    assert paceline.Run(folder).weights()
    (elsewhere / "checkpoint-4").rename(folder / "out-0" / "checkpoint-4")
    assert difference(paceline.launch(train, resume=folder).weights(), start("whole").weights()) == 0


def test_a_served_run_restarts_once_the_worker_is_back(tmp_path: Path) -> None:
    def join(rank: int) -> Any:
        command = "paceline", "join", "tests.integrations.scripts:train_resumable", f"--rank={rank}"
        stack.callback((process := python(*command, PACELINE_INVITATION=served.invitation)).kill)
        return process

    whole = paceline.launch(train, workers=2, runs=str(tmp_path), seed=0, args=arguments("accelerate", tmp_path))
    args = arguments("accelerate", tmp_path, kill_at=7)
    with paceline.serve(workers=2, runs=str(tmp_path), args=args, save_every=2) as served, ExitStack() as stack:
        survivor = join(0)
        assert end(join(1))[0] == -signal.SIGKILL
        assert [end(each)[0] for each in (join(1), survivor)] == [0, 0]
        assert difference(served.wait().weights(), whole.weights()) == 0


def test_without_checkpoints_a_killed_worker_ends_the_run(tmp_path: Path) -> None:
    args = arguments("accelerate", tmp_path, kill_at=3)
    with pytest.raises(WorkerLost, match=r"worker 1 was lost .* needs all its workers.*set save_every"):
        paceline.launch(train, workers=2, on_failure="restart", runs=str(tmp_path), args=args)
