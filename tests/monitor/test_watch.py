"""`paceline watch` on logs with known times. tests/monitoring has real runs, the page and Prometheus."""

import io
import itertools
import json
import math
import subprocess
import sys
import time

import pytest
from rich.console import Console

from paceline import cli
from paceline.monitor.live.progress import Progress
from paceline.monitor.watch import terminal
from paceline.monitor.watch.monitor import Monitor
from paceline.monitor.watch.sampled_log import SampledLog
from paceline.store.events.event_log import EventLog
from paceline.store.events.event_types import Notice
from paceline.store.events.resumed_runs import rewind
from tests.support.watch import write_long_run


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


@pytest.mark.parametrize(
    ("job", "advised"), [({}, ["every", "codec"]), ({"via": "allreduce"}, ["every", "codec"]), ({"autotune": True}, [])]
)
def test_advice_names_no_setting_that_the_job_excludes(tmp_path, job, advised):
    write(tmp_path, "launcher", "job", 1000, **job)
    record(tmp_path, lambda rank, i: WAITS)
    (finding,) = Monitor(tmp_path).complete().findings
    assert [key for key in ("every", "codec") if key in finding.advice] == advised


def test_the_loss_leaves_out_a_worker_that_left_and_a_resume_shows_who_is_absent(tmp_path):
    def shown():
        with Progress(tmp_path, Console(file=io.StringIO())) as live:
            live.update()
            return Monitor(tmp_path).complete(), live._line()

    record(tmp_path)
    for rank, loss in enumerate([0.25, 1.5]):
        write(tmp_path, f"worker-{rank}", "log", 1021, step=20, values={"loss": loss})
    write(tmp_path, "server-0", "leave", 1022, worker=1, reason="it was stopped on its machine")
    run, line = shown()
    assert run.figures["failures"] == 0
    assert run.metrics["loss"] == 0.25
    assert "loss 0.2500" in line
    for rank in range(2):
        write(tmp_path, f"worker-{rank}", "resume", 1030, pause_s=8)
    write(tmp_path, "worker-0", "start", time.time())
    run, line = shown()
    assert [worker.status for worker in run.workers] == ["starting", "absent"]
    assert line.endswith("workers: #0 starting, #1 absent")


def test_a_resumed_run_does_not_announce_its_past(tmp_path):
    record(tmp_path)
    write(tmp_path, "server-0", "join", 1021, worker=0, incarnation=1)
    write(tmp_path, "server-0", "resume", 1030, pause_s=8)
    write(tmp_path, "server-0", "join", 1031, worker=1, incarnation=1)
    with Progress(tmp_path, Console(file=(output := io.StringIO()))):
        pass
    assert output.getvalue() == "worker 1 has joined again\n"


@pytest.mark.parametrize(("error", "failures"), [("Suspended", 0), ("SaveError", 1)])
def test_a_suspended_run_has_not_failed(tmp_path, error, failures):
    record(tmp_path)
    write(tmp_path, "server-0", "error", 1021, type=error, message="the run ended")
    assert Monitor(tmp_path).complete().figures["failures"] == failures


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
    assert out.getvalue().index("starting") < out.getvalue().index("training") < out.getvalue().index("Updates 21")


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


def test_each_metric_has_a_chart_on_both_axes(tmp_path):
    record(tmp_path, lambda rank, i: {"lr": 0.5 / (i + 1), "min_lr": 0.01}, steps=range(4))
    for rank, step in itertools.product(range(2), (1, 2, 3)):
        write(tmp_path, f"worker-{rank}", "log", 1000 + step, step=step, values={"loss": step + rank, "nan": None})
    write(tmp_path, "worker-0", "log", 1004, step=4, values={"eval_loss": 7, "Loss": 1e308})
    write(tmp_path, "server-0", "cut", 1003.5, cut=0)
    run = Monitor(tmp_path).complete()
    loss, other, rate, evaluation, nan = run.charts[:5]
    assert (loss.by_step, loss.series) == ({"loss": [(1, 1.5), (2, 2.5), (3, 3.5)]},) * 2
    assert (other.metric, evaluation.by_step) == ("Loss", {"eval_loss": [(4, 7)]})
    assert [y for _, y in rate.by_step["highest group"]] == [0.5, 0.25, 0.5 / 3, 0.125]
    assert rate.by_step["lowest group"][-1] == (4, 0.01)
    assert (nan.series, nan.has_gaps) == ({}, True)
    assert run.metrics == pytest.approx({"loss": 3.5, "Loss": 1e308, "eval_loss": 7, "nan": math.nan}, nan_ok=True)
    assert (run.figures["learning_rate"], run.timeline[0].step) == (0.125, 3)
    Console(file=io.StringIO()).print(terminal.render(run))


def test_a_slow_workers_values_are_placed_at_the_runs_step(tmp_path):
    for i in range(20):
        write(tmp_path, "worker-0", "step", 1001 + i, step=i, compute_s=1)
    for i in range(4):
        write(tmp_path, "worker-1", "step", 1005 + 5 * i, step=i, compute_s=5)
    write(tmp_path, "worker-1", "log", 1020, step=4, values={"loss": 1})
    assert Monitor(tmp_path).complete().charts[0].by_step == {"loss": [(20, 1)]}


def test_rare_metrics_and_one_nan_survive_the_thinning_of_a_long_run(tmp_path):
    (tmp_path / "events").mkdir()
    clock = itertools.count(1000)
    log = EventLog(tmp_path / "events/worker-0.jsonl", clock.__next__)
    for step in range(1, 30_001):
        log.write("log", step=step, values={"loss": math.nan if step == 12_345 else 1 / step, "rank": step})
        if step % 1000 == 0:
            log.write("log", step=step, values={"layer1": 1})
            log.write("log", step=step, values={"layer2": step})
            log.write("memory", rank=step // 1000 % 2, resident_bytes=step)
    log.close()
    run = Monitor(tmp_path).complete()
    charts = {chart.metric: chart for chart in run.charts}
    assert charts["layer2"].by_step["layer2"] == [(step, step) for step in range(1000, 30_001, 1000)]
    assert run.metrics == {"loss": 1 / 30_000, "rank": 30_000, "layer1": 1, "layer2": 30_000}
    assert charts["loss"].has_gaps
    assert [each.resident_bytes for each in run.memory] == [30_000, 29_000]
    assert "estimated" in run.notes[0]


def test_a_new_name_at_each_step_is_bounded_and_hides_no_loss(tmp_path):
    for step in range(2500):
        write(tmp_path, "worker-0", "log", 1000 + step, step=step, values={f"x{step}": 1, "loss": step})
    run = Monitor(tmp_path).complete()
    assert (len(run.metrics), run.metrics["loss"]) == (1000, 2499)
    assert "Only the first 1,000 metrics are shown." in run.notes


def test_the_stages_and_the_memory_of_machines_that_change_their_way(tmp_path):
    record(tmp_path, steps=range(2))
    for rank in range(3):
        write(tmp_path, "worker-0", "memory", 1002, rank=rank, host=f"h{rank}", pid=7, devices=[["cuda:0", rank, 9]])
    write(tmp_path, "server-0", "memory", 1002, host="h0", pid=7)  # It is a thread of the worker.
    spans = [[2, 0, 0, "forward", 0, 1], [0, 1, 0, "forward", 1, 2], [0, 1, 0, "backward", 2, 4]]
    stages = [[0, "h0", 1, "b.2", "b.2"], [2, "h2", 2, "b.0", "b.1"]]
    write(tmp_path, "worker-0", "pipeline", 1002, step=1, spans=spans, stages=stages)
    monitor = Monitor(tmp_path)
    run = monitor.refresh()
    shown = [(each.rank, each.host, each.blocks, each.idle) for each in run.pipelines[0].stages]
    assert shown == [(2, "h2", "b.0 to b.1", 0.75), (0, "h0", "b.2", 0.25)]
    assert run.pipelines[0].bubble == run.workers[0].bubble == 0.5  # Rank 1 has no stage.
    assert [(each.host, each.devices[0].used_bytes) for each in run.memory] == [("h0", 0), ("h1", 1), ("h2", 2)]
    record(tmp_path, steps=range(2, 30))
    write(tmp_path, "worker-0", "pipeline", 1030, step=16, spans=[])
    run = monitor.refresh()
    assert (run.pipelines, [each.process for each in run.memory]) == ([], ["worker 0, rank 0"])


def test_watching_does_not_load_pytorch():
    source = "import sys, paceline.cli.watch; sys.exit('torch' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", source], timeout=200).returncode == 0
