"""`watch`, its metrics and the launcher's display lead with the logged status, and show nothing that contradicts it."""

import io
import time

import pytest
from rich.console import Console

from paceline import cli
from paceline.monitor.live.machines_progress import MachinesProgress
from paceline.monitor.report.machines import speed_line
from paceline.monitor.watch import terminal
from paceline.monitor.watch.monitor import Monitor
from paceline.monitor.watch.web import prometheus_metrics
from paceline.store.events import event_types as ev
from tests.monitor.test_watch import WAITS, record, write


class Logs:
    """A run of two machines that has just made 21 of its 100 steps."""

    def __init__(self, folder, times=None):
        self.folder, self.now_s = folder, time.time()
        self.add("launcher", "job", machines=2, when={"kind": "bsp"}, lease_s=1e6)
        self.add("server-0", "status", state="training")
        record(folder, lambda rank, i: {"position": ["step", i + 1, 100]} | (times or {}), start_s=self.now_s)
        (folder / "events" / "worker-1.jsonl").unlink()
        self.now_s += 21
        self.add("worker-0", "now", doing="computing")

    def add(self, process, kind, **fields):
        self.now_s += 0.01
        write(self.folder, process, kind, self.now_s, **fields)

    def add_pipeline(self, first_s, second_s):
        spans = [[0, 0, 0, "forward", 0, first_s], [1, 1, 0, "forward", 1 - second_s, 1]]
        self.add("worker-0", "pipeline", step=16, spans=spans, stages=[[1, "old-host", 1, "a", "a"]])

    def watched(self):
        Console(file=(out := io.StringIO()), width=200).print(terminal.render(Monitor(self.folder).complete()))
        return out.getvalue()

    def served(self):
        """Return the launcher's status line, and what it has printed above that."""
        with MachinesProgress(self.folder, Console(file=(out := io.StringIO()))) as progress:
            progress.update()
            return progress._line(), out.getvalue()


def test_a_run_with_a_dead_machine_is_paused_everywhere(tmp_path):
    logs, claims = Logs(tmp_path), (" left", "Failures 0", "No bottleneck")
    assert all(claim in logs.watched() for claim in claims)
    assert " left" in logs.served()[0]
    logs.add("server-0", "status", state="paused", detail="waiting for machine 1")
    assert logs.watched().startswith("paused: waiting for machine 1\n")
    assert not any(claim in logs.watched() for claim in claims)
    run = Monitor(tmp_path).complete()
    assert (run.workers[0].status, run.figures["examples_per_second"], run.is_over) == ("paused", 0, False)
    assert 'state="paused"} 1.0' in prometheus_metrics(run)
    line, said = logs.served()
    assert line == "paused: waiting for machine 1; step 21 of 100, 21%"
    assert said == "paceline: paused: waiting for machine 1\n"


def test_a_restart_that_ends_a_pause_is_announced_once(tmp_path):
    logs = Logs(tmp_path)
    logs.add("server-0", "status", state="paused", detail="waiting for machine 1")
    with MachinesProgress(tmp_path, Console(file=(out := io.StringIO()))) as progress:
        progress.update()
        logs.add("launcher", "status", state="restarting", detail="from checkpoint 1")
        progress.restart("machine 1 was lost; restarting from checkpoint 1")
        progress._poll()
        assert progress._line().startswith("restarting: from checkpoint 1")
    assert out.getvalue().count("from checkpoint 1") == 1


@pytest.mark.parametrize(
    ("events", "expected"),
    [
        ("", "training"),
        ("launcher:saving", "saving: launcher"),
        ("launcher:saving server-0:paused", "saving: launcher; server-0"),
        ("launcher:restarting", "restarting: launcher"),
        ("launcher:restarting server-0:resume", "restarting: launcher"),
        ("launcher:restarting server-0:resume server-0:starting", "restarting: launcher; server-0"),
        ("launcher:restarting server-0:resume server-0:training", "training: server-0"),
        ("launcher:stopping server-0:resume launcher:job", "starting"),
    ],
)
def test_the_launcher_explains_an_end_and_the_server_all_else(tmp_path, events, expected):
    logs = Logs(tmp_path)
    for process, word in (each.split(":") for each in events.split()):
        logs.add(process, word if word in ("resume", "job") else "status", state=word, detail=process, lease_s=1e6)
    assert logs.watched().startswith(f"{expected}\n")
    assert logs.served()[0].startswith(f"{expected}; ")
    logs.add("launcher", "end", status="suspended")
    assert logs.watched().startswith("done: suspended\n")


@pytest.mark.parametrize(
    ("busy_s", "advice"), [((0.58, 0.58), "micro_batches"), ((0.9, 0.26), "cuts"), ((0.8, 0.8), "")]
)
def test_a_large_bubble_is_a_bottleneck(tmp_path, busy_s, advice):
    Logs(tmp_path).add_pipeline(*busy_s)
    found = Monitor(tmp_path).complete().findings
    assert [each.kind for each in found] == ["bubble"] * bool(advice)
    assert all("42%" in each.evidence and advice in each.advice for each in found)


def test_machines_get_no_advice_that_needs_several_workers(tmp_path):
    Logs(tmp_path, WAITS)
    (finding,) = Monitor(tmp_path).complete().findings
    assert "batch_size" in finding.advice


def test_nothing_describes_the_machines_from_before_a_resume(tmp_path):
    logs = Logs(tmp_path)
    logs.add_pipeline(0.5, 0.5)
    logs.add("worker-0", "arrangement", way="old-way")
    for pid, process in enumerate(("worker-0", "server-0")):
        logs.add(process, "memory", host="old-host", pid=pid, rank=1)
    assert logs.watched().count("old-") == 5
    for process in "worker-0", "server-0":
        logs.add(process, "resume")
    assert "old-" not in logs.watched()


def test_the_server_shows_the_choice_and_watch_the_candidates(tmp_path, capsys):
    logs = Logs(tmp_path)
    logs.add("worker-0", "arrangement", text="a is chosen", is_joined=True, candidates=["* 1 s a", "  2 s b"])
    assert logs.served()[1] + capsys.readouterr().err == "paceline: a is chosen\n"
    assert "* 1 s a\n  2 s b\n" in logs.watched()


def test_a_pipe_gets_each_status_once_and_lines_by_machine(tmp_path):
    Logs(tmp_path, {"compute_s": 1000.0})
    with MachinesProgress(tmp_path, Console(file=(out := io.StringIO()))) as progress:
        for name in "worker-0", "worker-0-rank-1", "":
            progress._polled_s = progress._printed_s = float("-inf")
            progress.update()
            progress.print_line(name, "text")
    status, *lines = out.getvalue().splitlines()
    assert 0 < float(status.removesuffix(" examples/s").split()[-1]) < 0.5
    assert lines == ["machine-0 text", "machine-1 text", "text"]


@pytest.mark.parametrize(
    ("figures", "expected"),
    [
        ({"alone_s": 3.0}, "2.00 s, about 1.5 times as fast as the fastest single machine (3.00 s, estimated"),
        ({"alone_s": 1.0}, "about 2.0 times slower than"),
        ({"alone_s": 2.02}, "about as fast as"),
        ({"alone_s": 3.0, "measured_s": 1.0}, "2.00 s. It was not compared"),
        ({"alone_s": None}, "fit on none of these machines"),
        ({"computing": 1}, "2.00 s at the end. One machine then trained alone"),
        ({}, "not compared"),
    ],
)
def test_the_speed_claims_only_what_is_known(figures, expected):
    events = [ev.Step(0, compute_s=9), ev.Arrangement(0), *steps_of([9, 9, 2])]
    events.append(ev.Arrangement(0, step=5, **{"measured_s": 2.1} | figures))
    assert expected in speed_line(events) == speed_line([*events, ev.Arrangement(0, choosing_s=1)])
    assert "not compared" in speed_line([*events, ev.Resume(0), *steps_of([2] * 3)])


def steps_of(times_s):
    return [ev.Step(0, compute_s=each) for each in times_s]


@pytest.mark.parametrize(
    "times_s",
    [
        [2] * 7 + [3.8] * 5,
        [2] * 9 + [3.8] * 3,
        [2] * 100 + [3.8] * 6 + [1],
        [19, 11, 7, 5, 4.4, 3.8, 3.8, 3.8],
        [3.8] * 100 + [30, 30, 3.8],
        [3, 3.8, 4.6] * 30,
    ],
)
def test_the_printed_step_is_that_of_the_latest_steady_steps(times_s):
    assert speed_line(steps_of(times_s)).startswith("A step took 3.80 s")


def test_a_step_covers_all_optimizers_and_needs_a_warm_one():
    assert "3.00 s" in speed_line([ev.Step(0, compute_s=1), ev.Step(0, compute_s=2, optimizer_index=1)] * 6)
    assert not speed_line(steps_of([20, 10]))


def test_the_summary_of_machines_has_their_traffic_and_weights_and_no_servers(tmp_path, capsys):
    logs = Logs(tmp_path)
    logs.add("server-0", "machine_traffic", nbytes=4_200_000)
    logs.add("launcher", "end", status="ok", stolen=0.1)
    (tmp_path / "model.safetensors").touch()
    assert "Between machines 4.2 MB" in logs.watched()
    assert cli.run(["show", str(tmp_path)]) == 0
    said = capsys.readouterr().out
    assert all(text in said for text in ("2 machines: 21 updates", "machines: 4.2 MB", f"{tmp_path}/model.safetensors"))
    assert not any(text in said for text in ("bsp", "Servers", "CPU steal"))


def test_watch_and_show_speak_only_of_machines(tmp_path, capsys):
    logs = Logs(tmp_path)
    logs.add_pipeline(0.2, 0.2)
    for pid, (process, rank) in enumerate([("worker-0", 0), ("worker-0", 1), ("server-0", 0)]):
        logs.add(process, "memory", rank=rank, host="h", pid=pid)
    logs.add("server-0", "join", worker=0)
    assert cli.run(["show", str(tmp_path)]) == 0
    said = (logs.watched() + capsys.readouterr().out).replace(str(tmp_path), "").lower()
    assert all(text in said for text in ("machine 1", "coordinator", "pipeline, step 16"))
    assert [word for word in ("worker", "rank", "server", "bsp", "staleness") if word in said] == []
