"""Busy processes do not time out, and suspended workers rejoin."""

import os
import signal
import threading
import time
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

import paceline
from tests.scripts import liveness
from tests.support.models import wait_for
from tests.support.raw_events import read


def settings(tmp_path: Path, **more: Any) -> dict[str, Any]:
    return {"workers": 2, "servers": 1, "runs": str(tmp_path), "name": "run", "progress": False} | more


@pytest.mark.parametrize("servers", [2, "colocated"])
def test_a_busy_process_does_not_time_out(tmp_path: Path, servers: Any) -> None:
    run = paceline.launch(liveness.busy, **settings(tmp_path, servers=servers, lease_s=1))
    assert run.weights()["weight"].item() == -3.0


def events(folder: Path, name: str, *kinds: str) -> list[dict[str, Any]]:
    path = folder / "events" / f"{name}.jsonl"
    return [event for event in read(path) if event["kind"] in kinds] if path.exists() else []


def spawned(folder: Path) -> dict[str, int]:
    """The process ids of a run, by name."""
    return {event["name"]: event["pid"] for event in events(folder, "launcher", "spawn")}


def test_a_host_that_was_suspended_for_longer_than_the_lease_goes_on(tmp_path: Path) -> None:
    """All its processes stand still, and wake up one after another."""

    def suspend() -> None:
        wait_for(lambda: all((tmp_path / f"{rank} there").exists() for rank in (0, 1)))
        for number in (signal.SIGSTOP, signal.SIGCONT):
            for pid in spawned(tmp_path / "run").values():
                os.kill(pid, number)
            time.sleep(5)
        (tmp_path / "over").touch()

    threading.Thread(target=suspend, daemon=True).start()
    args = {"marks": str(tmp_path)}
    run = paceline.launch(liveness.in_the_middle, **settings(tmp_path, servers=2, lease_s=2, args=args))
    assert run.weights()["weight"].item() == -2.0


class Suspender(threading.Thread):
    """Suspends worker 1 in each of these places until it has timed out, and lets worker 0 go on when it is
    back."""

    def __init__(self, folder: Path, marks: Path, places: list[str]) -> None:
        super().__init__(daemon=True)
        self._folder, self._marks, self._places = folder, marks, places
        marks.mkdir()

    def run(self) -> None:
        for times, place in enumerate(self._places, 1):
            wait_for(lambda place=place: self._is_there(place))
            pid = spawned(self._folder)["worker-1"]
            os.kill(pid, signal.SIGSTOP)
            wait_for(lambda times=times: self._count("leave") == times)
            os.kill(pid, signal.SIGCONT)
            (self._marks / f"{place} awake").touch()
            wait_for(lambda times=times: self._count("join") == times + 1)
            (self._marks / f"{place} over").touch()

    def _is_there(self, place: str) -> bool:
        if place in ("drawn", "computing", "evaluating"):
            return (self._marks / f"{place} there").exists()
        held = self._marks / f"{place} held"
        now = events(self._folder, "worker-1", "now")
        return held.exists() and now[-1]["doing"] == place and now[-1]["t"] > held.stat().st_mtime

    def _count(self, kind: str) -> int:
        return sum(event["worker"] == 1 for event in events(self._folder, "server-0", kind))


@pytest.mark.parametrize(
    ("places", "more"),
    [
        (["computing", "waiting", "data", "evaluating"], {"when": "bsp", "on_failure": "continue"}),
        (["computing", "data", "evaluating"], {"when": "asp", "on_failure": "restart", "servers": 2, "link": "tcp"}),
        (
            ["drawn", "waiting", "computing"],
            {"when": "ssp:1", "on_failure": "continue", "overlap": "full", "accumulate": 2},
        ),
        (["drawn", "data"], {"via": "shared", "on_failure": "continue"}),
    ],
)
def test_a_worker_that_slept_for_longer_than_its_lease_trains_again(
    tmp_path: Path, places: list[str], more: dict[str, Any]
) -> None:
    examples = 7
    Suspender(tmp_path / "run", tmp_path / "marks", places).start()
    args = {"marks": str(tmp_path / "marks"), "places": places, "examples": examples, "table": "accumulate" in more}
    run = paceline.launch(liveness.sleepy, **settings(tmp_path, lease_s=2, args=args, **more))
    joins = [event["incarnation"] for event in events(run.folder, "server-0", "join") if event["worker"] == 1]
    assert joins == list(range(len(places) + 1))
    updates = events(run.folder, "server-0", "update")
    used = Counter(i for update in updates for start, stop in update["ranges"] for i in range(start, stop))
    assert used == Counter(dict.fromkeys(range(examples), len(places))), "every example is used once an epoch"
    assert [event["used"] for event in events(run.folder, "server-0", "epoch")] == [examples] * len(places)
    assert {event["code"] for event in events(run.folder, "launcher", "exit")} == {0}
