"""The weights are saved whether a train function returns, exits or raises."""

import json
import threading
import time
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader, TensorDataset

import paceline
from paceline.errors import TrainError
from paceline.protocol.lifecycle import supervision
from paceline.run.launcher.threads import launch_threads
from paceline.run.session.worker_session import Session
from paceline.store.run import Run
from tests.scripts import liveness
from tests.support.models import HANGS_S, wait_for
from tests.support.raw_events import read


def settings(tmp_path: Path, ways: list[Any], **more: Any) -> dict[str, Any]:
    args = {"ways": ways, "marks": str(tmp_path)}
    return {"workers": len(ways), "runs": str(tmp_path), "name": "run", "progress": False, "args": args} | more


def notices(folder: Path) -> list[str]:
    return [event["text"] for event in read(folder / "events" / "server-0.jsonl") if event["kind"] == "notice"]


def test_a_dry_run_is_a_success_that_says_so(tmp_path: Path) -> None:
    run = paceline.launch(liveness.ends, **settings(tmp_path, ["dry", "dry"], servers=2))
    assert run.metrics["updates"] == 0
    assert "nothing was trained together; give model" in notices(run.folder)[-1]


@pytest.mark.parametrize("ways", [["returns", 0], ["exits", "dry"], ["dry", "exits"]])
def test_a_worker_may_return_exit_or_skip_prepare(tmp_path: Path, ways: list[Any]) -> None:
    run = paceline.launch(liveness.ends, **settings(tmp_path, ways))
    assert run.weights()["weight"].item() == -3.0
    assert len(notices(run.folder)) == ("dry" in ways)


@pytest.mark.parametrize("servers", [1, "colocated"])
def test_others_train_on_when_one_returns_early(tmp_path: Path, servers: Any) -> None:
    """The second waits until the first has left; where it carried a server, that is still there."""

    def wait() -> None:
        events = tmp_path / "run" / "events" / "server-0.jsonl"
        while not events.exists() or not any(event["kind"] == "leave" for event in read(events)):
            time.sleep(0.05)
        (tmp_path / "first gone").touch()

    threading.Thread(target=wait, daemon=True).start()
    run = paceline.launch(liveness.ends, **settings(tmp_path, ["first", "last"], servers=servers, lease_s=1))
    assert run.weights()["weight"].item() == -3.0


def test_a_worker_that_finishes_early_is_reported(tmp_path: Path) -> None:
    def train(worker: Any) -> None:
        model, optimizer = liveness.line()
        data = TensorDataset(torch.ones(8, 1))
        model, optimizer, loader = worker.prepare(model, optimizer, DataLoader(data, batch_size=2))
        for epoch in range(1 + worker.rank):
            for (x,) in loader:
                if epoch == 1:
                    wait_for(lambda: any(e["kind"] == "leave" for e in read(tmp_path / "run/events/server-0.jsonl")))
                model(x).mean().backward()
                optimizer.step()

    run = launch_threads(train, workers=2, runs=str(tmp_path), name="run")
    assert [text for text in notices(run.folder) if "worker 0 has ended its script, and the others" in text]


def test_an_error_before_the_first_exchange_leaves_no_weights_and_promises_none(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(supervision, "GRACE_S", 0.5)  # One worker never exits by itself.
    with pytest.raises(TrainError, match="a bug") as caught:
        paceline.launch(liveness.ends, **settings(tmp_path, ["raises", "last"], every=1000))
    assert "the weights so far" not in str(caught.value)
    assert not (tmp_path / "run" / "model.safetensors").exists()
    assert not notices(tmp_path / "run")


@pytest.mark.parametrize(
    ("ways", "said"),
    [(["last", 3], "SystemExit: 3"), (["no data", "last"], "SystemExit: no data"), (["raises"], "ValueError: a bug")],
)
def test_an_error_after_the_loop_ends_the_run_and_keeps_the_weights(tmp_path: Path, ways: list[Any], said: str) -> None:
    with pytest.raises(TrainError, match=said) as caught:
        paceline.launch(liveness.ends, **settings(tmp_path, ways, on_failure="continue"))
    failed = next(rank for rank, way in enumerate(ways) if way != "last")
    assert str(tmp_path / "run" / "log" / f"worker-{failed}.log") in str(caught.value)
    assert said in (tmp_path / "run" / "log" / f"worker-{failed}.log").read_text()
    assert str(tmp_path / "run" / "model.safetensors") in str(caught.value)
    assert Run(tmp_path / "run").weights()["weight"].item() == -3.0
    assert (
        json.loads((tmp_path / "run" / "events" / "launcher.jsonl").read_text().splitlines()[-1])["status"] == "failed"
    )


def test_an_error_before_connecting_ends_a_threaded_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    begin = Session.begin

    def fail(session: Session, *arguments: Any) -> None:
        if session.worker.rank == 1:
            raise MemoryError("no room")
        begin(session, *arguments)

    monkeypatch.setattr(Session, "begin", fail)
    with pytest.raises(TrainError, match="worker 1: MemoryError: no room"):
        launch_threads(print, workers=2, runs=str(tmp_path), start_s=HANGS_S)
