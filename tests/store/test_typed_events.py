"""Typed events, the log follower, and the throughput that all displays share."""

import json
import tarfile
from pathlib import Path

import pytest

from paceline.monitor.report.loss_curves import curve
from paceline.monitor.trackers.points import PointReader
from paceline.monitor.watch.monitor import Monitor
from paceline.store.events import event_types as ev
from paceline.store.events.reader import LogFollower, replay
from paceline.store.events.summary import summarise
from paceline.store.events.totals import Throughput
from tests.compat.record import RELEASES
from tests.monitor.test_reports import log, step
from tests.support.raw_events import read


def test_unknown_kinds_and_fields_and_damaged_lines_do_not_stop_the_reader(tmp_path: Path) -> None:
    path = tmp_path / "events/server-0.jsonl"
    log(tmp_path, "server-0", (1, "novel", {"x": 1}), (2, "update", {"parts": "none"}))
    with path.open("ab") as file:
        file.write(b'[]\n{"kind":"update"}\n{"t":3,"kind":"notice","text":"\xff"}\n')
    log(tmp_path, "server-0", (4, "update", {"version": 7, "parts": [[1, 2, 8, 0, "novel"]], "novel": {}}))
    update = ev.Update(4, version=7, contributions=[ev.Contribution(1, 2, 8.0, 0)])
    assert LogFollower(path).events() == [ev.TypedEvent(1), ev.TypedEvent(2), ev.TypedEvent(3), update]
    assert list(replay(path, ev.Update)) == [update]


@pytest.mark.parametrize("archive", sorted(RELEASES.glob("*/runs.tar.xz")), ids=lambda path: path.parent.name)
def test_the_logs_of_each_release_decode_and_give_its_metrics(archive: Path, tmp_path: Path) -> None:
    with tarfile.open(archive) as files:
        files.extractall(tmp_path, filter="data")
    for path in tmp_path.glob("runs/*/events/*.jsonl"):
        events = zip(read(path), ev.decode(path, path.read_bytes().splitlines()), strict=True)
        unread = {plain["kind"] for plain, typed in events if type(typed) is ev.TypedEvent}
        assert unread <= {"spawn", "exit"}
    stored = json.loads((tmp_path / "runs/finished/metrics.json").read_bytes())
    summary = summarise(tmp_path / "runs/finished")
    for key in ("status", "seconds", "updates", "examples", "examples_per_s"):
        assert getattr(summary, key) == stored[key]
    shown = Monitor(tmp_path / "runs/finished").complete()
    assert (shown.status, shown.figures["updates"]) == ("finished", stored["updates"])
    assert all(chart.by_step.keys() == chart.series.keys() for chart in shown.charts)


def test_a_replay_leaves_out_the_downtime_before_a_resume(tmp_path: Path) -> None:
    log(tmp_path, "worker-0", step(1, 0), (60, "resume", {"pause_s": 59}), step(61, 1))
    assert [event.t for event in replay(tmp_path / "events/worker-0.jsonl", ev.Step)] == [1, 2]
    assert list(replay(tmp_path / "events/missing.jsonl", ev.Step)) == []


def test_the_follower_notices_a_rollback_after_the_log_has_grown_again(tmp_path: Path) -> None:
    log(tmp_path, "worker-0", step(1, 0), step(2, 1))
    follower = LogFollower(tmp_path / "events/worker-0.jsonl")
    assert [event.t for event in follower.events()] == [1, 2]
    assert not follower.restart_if_rolled_back()
    follower.path.write_bytes(b"")
    log(tmp_path, "worker-0", step(1, 0), step(3, 1), step(4, 2))
    assert follower.restart_if_rolled_back()
    assert [event.t for event in follower.events()] == [1, 3, 4]


def test_recent_throughput_follows_a_change_of_speed_and_falls_in_a_stall() -> None:
    throughput = Throughput(100)
    assert throughput.mean() == throughput.recent(200) == 0
    for second in range(1, 61):
        throughput.add(100 + second, 0, 10 if second <= 30 else 30)
    assert (throughput.mean(), throughput.recent(160), throughput.recent(164)) == (20, 30, 30)
    assert throughput.recent(260) < 4


def test_all_displays_count_the_examples_of_the_optimizer_with_the_most(tmp_path: Path) -> None:
    """A critic steps four times a second and a generator once, on 4 examples each."""
    for n in range(1, 81):
        t = 100 + n / 4
        log(tmp_path, "worker-0", step(t, n, 0.15, 0.0, part=1), (t, "log", {"values": {"loss": 1.0}}))
        log(tmp_path, "server-0", (t, "update", {"version": n, "part": 1, "parts": [[0, n, 4, 0]]}))
        if n % 4 == 0:
            log(tmp_path, "server-0", (t, "update", {"version": n // 4, "parts": [[0, n, 4, 0]]}))
    log(tmp_path, "launcher", (121, "end", {"status": "ok"}))
    assert curve(tmp_path).examples[-1] == 320
    assert summarise(tmp_path).examples_per_s == 16
    assert Monitor(tmp_path).complete().figures["examples_per_second"] == pytest.approx(16)
    points = PointReader(tmp_path / "events/server-0.jsonl").read()
    assert {point.values["run/examples_per_s"] for point in points[1:]} == {16}


def test_a_job_with_an_infinite_lease_keeps_its_settings(tmp_path: Path) -> None:
    log(tmp_path, "launcher", (0, "job", {"when": {"kind": "asp"}, "lease_s": None}))
    assert summarise(tmp_path).policy == "asp"
    assert Monitor(tmp_path).complete().settings.startswith("asp")
