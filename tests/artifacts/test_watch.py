"""`paceline watch` on logs with known times. tests/monitoring has real runs, the page and Prometheus."""

import io
import itertools
import json
import time

import pytest
from rich.console import Console

from benchmarks.watch import write_long_run
from paceline import cli
from paceline.artifacts.events.event_types import Notice
from paceline.artifacts.events.resumed_runs import rewind
from paceline.artifacts.watch import terminal
from paceline.artifacts.watch.monitor import Monitor
from paceline.artifacts.watch.sampled_log import SampledLog


def write(folder, process, kind, t, **fields):
    (folder / "events").mkdir(exist_ok=True)
    with (folder / "events" / f"{process}.jsonl").open("a") as file:
        print(json.dumps({"t": t, "kind": kind, **fields}, separators=(",", ":")), file=file)


def record(folder, times=lambda rank, i: {}, busy=0.01, steps=range(21), start_s=1000):
    """Log one update a second by two workers. `times` overrides the fields of a step."""
    for i in steps:
        t = start_s + i + 1
        for rank in range(2):
            fields = {"step": i, "version": i, "epoch": 0, "weight": 8, "staleness": 0, "discarded": False}
            fields |= {"compute_s": 0.9, "send_s": 0, "wait_s": 0.1, "idle_s": 0, "bytes_in": 500 * i, "bytes_out": 0}
            write(folder, f"worker-{rank}", "step", t, **fields | times(rank, i))
        write(folder, "server-0", "update", t, version=i + 1, parts=[[0, i, 8, 0], [1, i, 8, 0]])
        write(folder, "server-0", "load", t, seconds=1, busy=busy)


WAITS, LOADS = {"compute_s": 0.2, "wait_s": 0.8}, {"compute_s": 0.2, "idle_s": 0.7}
CASES = {
    "healthy": (lambda rank, i: {}, 0.01, None, ""),
    "busy server that nobody waits for": (lambda rank, i: {}, 0.9, None, ""),
    "slow worker that nobody waits for": (lambda rank, i: {"compute_s": 1 + 2 * rank}, 0.01, None, ""),
    "warm-up": (lambda rank, i: {} if i else {"wait_s": 50}, 0.01, None, ""),
    "end of an epoch": (lambda rank, i: {"epoch": i // 15, "idle_s": 20 * (i == 15)}, 0.01, None, ""),
    "discarded stale gradients": (lambda rank, i: {"staleness": 12 * rank, "discarded": rank}, 0.01, None, ""),
    "straggler": (lambda rank, i: {} if rank else WAITS, 0.01, "straggler", "wait for it 70%"),
    "changing straggler": (lambda rank, i: {} if rank == i % 2 else WAITS, 0.01, "straggler", "350.0 ms"),
    "network": (lambda rank, i: WAITS, 0.01, "network", "800.0 ms a step for 500 B"),
    "server": (lambda rank, i: WAITS, 0.75, "server", "busy 75%"),
    "late assignments": (lambda rank, i: LOADS | {"dispatch_s": 0.7 * i}, 0.75, "server", "at least 80%"),
    "data": (lambda rank, i: LOADS, 0.01, "data", "700.0 ms"),
    "one slow loader": (lambda rank, i: LOADS if rank else WAITS, 0.01, "data", "Worker 1"),
    "staleness": (lambda rank, i: {"staleness": 12 * rank}, 0.01, "staleness", "worker 1 are 12 updates"),
}


@pytest.mark.parametrize(("times", "busy", "kind", "evidence"), CASES.values(), ids=CASES)
def test_diagnosis(tmp_path, times, busy, kind, evidence):
    record(tmp_path, times, busy)
    run = Monitor(tmp_path).complete()
    assert [finding.kind for finding in run.findings] == ([kind] if kind else [])
    assert evidence in run.findings[0].evidence if kind else run.verdict.startswith("No bottleneck")


def test_a_straggler_is_forgotten_once_it_recovers_or_leaves(tmp_path):
    record(tmp_path, CASES["straggler"][0], steps=range(100))
    monitor = Monitor(tmp_path)
    assert monitor.refresh().findings[0].title == "Worker 1 is a straggler"
    write(tmp_path, "server-0", "leave", 1100, worker=1, reason="timed out")
    assert monitor.refresh().workers[1].status == "lost"
    write(tmp_path, "server-0", "join", 1101, worker=1)
    record(tmp_path, steps=range(101, 170))
    run = monitor.refresh()
    assert run.findings == []
    assert [mark.text for mark in run.timeline] == ["Worker 1 left: timed out", "Worker 1 joined"]


def test_a_watcher_follows_a_kill_and_a_resume(tmp_path):
    write(tmp_path, "launcher", "job", 1000)
    record(tmp_path, steps=range(10))
    write(tmp_path, "server-0", "cut", 1010, cut=0)
    record(tmp_path, steps=range(10, 12))
    write(tmp_path, "server-0", "cut", 1012, cut=1)
    monitor = Monitor(tmp_path)
    assert monitor.refresh().status == "silent"
    rewind(tmp_path, 0, 0)
    resumed_s = json.loads((tmp_path / "events/launcher.jsonl").read_text().splitlines()[-1])["t"]
    record(tmp_path, steps=range(10, 30), start_s=resumed_s - 10)
    write(tmp_path, "launcher", "end", resumed_s + 20, status="ok")
    figures = monitor.refresh().figures
    keys = ("updates", "checkpoints", "training_seconds", "examples_per_second")
    assert [figures[key] for key in keys] == pytest.approx([30, 1, 30, 16])


def test_partial_long_and_damaged_lines(tmp_path):
    for i in range(40):
        write(tmp_path, "whole", "notice", i, text="x" * (600_000 if i in (7, 39) else 137 * i))
    data, path = b"not json\n" + (tmp_path / "events/whole.jsonl").read_bytes(), tmp_path / "growing"
    log = SampledLog(path)
    for end in (0, 3, 30, *range(5000, len(data), 49_999), len(data)):
        path.write_bytes(data[:end])
        log.refresh(1000, 10**9)
        expected = list(range(data[:end].count(b"\n") - 1))
        assert [e.t for e in log.history(Notice)] == [e.t for e in log.rare(Notice)] == expected


def test_a_long_run_is_sampled_without_losing_rare_events(tmp_path):
    write_long_run(tmp_path, 50_000, log_every=5000)
    monitor = Monitor(tmp_path)
    first = monitor.refresh(scan_bytes=100_000)
    assert first.scanning
    assert first.figures["updates"] == 50_000
    assert first.figures["examples_per_second"] == pytest.approx(3200)
    run = monitor.complete()
    assert not run.scanning
    assert [mark.at for mark in run.timeline] == pytest.approx(range(50, 501, 50))
    assert [y for _, y in run.charts[0].series["loss"]] == pytest.approx([1 - i / 10 for i in range(10)])


def test_the_terminal_follows_a_run_to_its_end(tmp_path, monkeypatch):
    write(tmp_path, "launcher", "job", time.time())
    monitor, out = Monitor(tmp_path), io.StringIO()
    states = [monitor.refresh()]
    record(tmp_path, start_s=time.time())
    states.append(monitor.refresh())
    write(tmp_path, "launcher", "end", time.time(), status="ok")
    monkeypatch.setattr(monitor, "latest", itertools.chain(states, [monitor.refresh()]).__next__)
    monkeypatch.setattr(terminal, "REFRESH_S", 0)
    monkeypatch.setenv("TERM", "xterm")
    terminal.follow(monitor, Console(file=out, force_terminal=True, width=200, height=50))
    assert out.getvalue().index(": starting") < out.getvalue().index(": running") < out.getvalue().index("Updates 21")


def test_the_command(tmp_path, capsys):
    assert cli.run(["watch", str(tmp_path)]) == 2
    assert "is not a run folder" in capsys.readouterr().err
    record(tmp_path)
    write(tmp_path, "worker-0", "log", 1021, values={"loss": None})
    write(tmp_path, "worker-0", "error", 1021, message="[/bold]\x1b[2J!")
    assert cli.run(["watch", str(tmp_path)]) == 0
    shown = capsys.readouterr().out
    assert "worker-0: [/bold]!" in shown
    assert "Loss nan" in shown
    assert cli.run(["watch", str(tmp_path), "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["workers"][0]["status"] == "failed"
    assert cli.run(["watch", str(tmp_path), "--web", "--port", "99999"]) == 2
    assert "cannot listen on 127.0.0.1:99999" in capsys.readouterr().err
