"""`paceline watch` on real runs, with the page in Chromium and /metrics in Prometheus's own parser."""

import html
import math
import re
import shutil
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import Request

import pytest
import torch
from prometheus_client.parser import text_string_to_metric_families
from torch.utils.data import DataLoader

import paceline
from paceline.federated import simulate
from paceline.monitor.watch.monitor import Monitor
from paceline.store.events.event_log import EventLog
from tests.machines.pool import Pool
from tests.monitoring.browser import opened
from tests.split.worker.test_tensor_and_timeline import train as train_gpt
from tests.support.watch import browse, fetch, watching, write_long_run

MARKUP = '<img src="x"> \\ & ε'


def wait_until(condition):
    until_s = time.monotonic() + 120
    while not condition():
        assert time.monotonic() < until_s
        time.sleep(0.1)


def train(worker):
    model = torch.nn.Linear(4, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    model, optimizer, loader = worker.prepare(model, optimizer, DataLoader(torch.randn(80, 4), batch_size=2))
    for step, x in enumerate(loader):
        if step == 12 and "gate" in worker.args:
            wait_until(Path(worker.args["gate"]).exists)
        model(x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        worker.log(loss=0.25)
        if "report" in worker.args:
            worker.report(loss=0.5, **{MARKUP: 1})


def scrape(url, run):
    """Return the values by name and labels, all of which must name the run."""
    samples = [s for family in text_string_to_metric_families(fetch(f"{url}metrics")) for s in family.samples]
    assert {sample.labels.pop("run") for sample in samples} == {run}
    return {" ".join([s.name.removeprefix("paceline_"), *s.labels.values()]): s.value for s in samples}


def test_a_live_run_and_its_page(tmp_path):
    gate, folder = tmp_path / "gate", tmp_path / "live"
    settings = {"runs": tmp_path, "name": "live", "save_every": 8, "args": {"gate": str(gate)}, "progress": False}

    def attach():
        try:
            wait_until((folder / "events").exists)
            with watching(folder) as url:
                expected = {"updates": 12, "status running": 1, "worker_steps 1": 12, "loss": 0.25}
                wait_until(lambda: scrape(url, "live").items() >= expected.items())
                wait_until(lambda: Monitor(folder).complete().servers[0].bytes_in > 0)  # from a `load` event
                live = scrape(url, "live")
                assert (live["progress_ratio epoch"], live["learning_rate"], live["metric loss"]) == (0.6, 0.01, 0.25)
                assert live["remaining_seconds epoch"] > 0
                assert re.search("epoch 1</b>.*60% of this epoch.*left in this epoch", browse(url))
                gate.touch()
                wait_until(lambda: "status finished" in scrape(url, "live"))
                return scrape(url, "live")
        finally:
            gate.touch()

    with ThreadPoolExecutor() as pool:
        attached = pool.submit(attach)
        metrics = paceline.launch(train, **settings).metrics
        found = attached.result(120)
    assert (found["updates"], found["progress_ratio epoch"]) == (20, 1)
    assert "remaining_seconds epoch" not in found
    resident = found[f"memory_resident_bytes worker 1 {socket.gethostname()}"]
    assert 50e6 < resident < found[f"memory_total_bytes worker 1 {socket.gethostname()}"]
    assert found["worker_sent_bytes 1"] == metrics["workers"][1]["bytes_out"]
    assert sum(v for key, v in found.items() if key.startswith("worker_time_ratio 0")) == pytest.approx(1)

    log = EventLog(folder / "events/worker-0.jsonl")
    log.write_error(ValueError(MARKUP))
    log.close()
    folder = folder.rename(tmp_path / MARKUP)
    before = {path: path.stat().st_mtime_ns for path in folder.rglob("*")}
    with watching(folder) as url:
        assert url.startswith("http://127.0.0.1:")
        assert scrape(url, MARKUP)["failures"] == 1
        page = browse(url)
        rejected = {
            404: Request(f"{url}job.toml"),
            501: Request(url, method="POST"),
            403: Request(f"{url}state", headers={"Host": "other.invalid"}),
        }
        for code, request in rejected.items():
            with pytest.raises(HTTPError, match=str(code)):
                fetch(request)
    assert {path: path.stat().st_mtime_ns for path in folder.rglob("*")} == before
    escaped = html.escape(MARKUP, quote=False)
    for text in (f"<h1>{escaped}</h1>", f"ValueError: {escaped}", "<strong>20</strong>", "Checkpoint ", "<polyline"):
        assert text in page
    assert [text for text in ("<img", "NaN", "undefined", "://") if text in page] == []


@pytest.mark.parametrize(
    "settings",
    [
        {"servers": 2},
        {"via": "allreduce"},
        {"via": "gossip:ring"},
        {"via": "shared", "when": "asp"},
        {"every": 4, "parts": 2},
    ],
    ids=str,
)
def test_figures_match_the_summary(tmp_path, settings):
    run = paceline.launch(train, runs=tmp_path, progress=False, **settings)
    state = Monitor(run.folder).complete()
    assert state.status == "finished"
    assert state.figures["updates"] == run.metrics["updates"]
    assert state.figures["examples_per_second"] == pytest.approx(run.metrics["examples_per_s"], abs=0.1)
    assert [w.steps for w in state.workers] == [w["steps"] for w in run.metrics["workers"]]


def test_a_split_run_shows_its_bubble(tmp_path):
    run = paceline.launch(train_gpt, workers=1, parallel="pipeline=2,micro_batches=2", runs=tmp_path, progress=False)
    (worker,) = Monitor(run.folder).complete().workers
    assert (worker.steps, worker.bubble) == (20, run.metrics["pipelines"][0]["bubble"])
    with watching(run.folder) as url:
        found, page = scrape(url, run.folder.name), browse(url)
    assert [found[f"stage_idle_ratio 0 {stage}"] for stage in range(2)] == run.metrics["pipelines"][0]["idle"]
    assert f"bubble {worker.bubble:.0%} of" in page
    assert page.count("<rect") == len(run.metrics["pipelines"][0]["spans"])
    assert "<td>worker 0, rank 1</td>" in page


def test_machines_without_the_run_folder_report_their_memory_and_stages(tmp_path):
    with Pool(tmp_path, holds=[5]) as pool:
        serving = pool.serve()
        machines = [pool.join(disk) for disk in "ab"]
        pool.wait_at(5)
        monitor = Monitor(pool.folder)
        wait_until(lambda: (found := monitor.refresh().progress) and found.ratio > 0.4)
        run = monitor.refresh()
        pool.release(5)
        serving.wait()
        assert [machine.wait(120) for machine in machines] == [0, 0]
    assert (run.progress.number, run.progress.total, run.progress.ratio) == (1, 2, pytest.approx(5 / 12))
    assert run.settings == "2 machines"
    assert [each.process for each in run.memory][:2] == ["worker 0, rank 0", "worker 0, rank 1"]
    assert min(each.resident_bytes for each in run.memory) > 50e6
    first, second = run.pipelines[0].stages
    assert "blocks.3" in second.blocks
    assert "blocks.3" not in first.blocks
    assert 0 < run.pipelines[0].bubble == pytest.approx((first.idle + second.idle) / 2)


def chart_titles(page):
    return [html.unescape(title) for title in re.findall(r'<h2 title="[^"]*">(.*?)</h2>', page)]


def assert_drawn(page):
    assert [text for text in ("<img", "NaN", "Infinity", "∞", "undefined", "null") if text in page] == []
    assert 'role="alert" hidden' in page  # An error in the script would show it.
    heights = [float(pair.split(",")[1]) for line in re.findall('points="(.*?)"', page) for pair in line.split()]
    assert 7.9 <= min(heights) <= max(heights) <= 102.1


def test_unusual_values_and_names(tmp_path):
    (tmp_path / "events").mkdir()
    log = EventLog(tmp_path / "events/worker-0.jsonl")
    series = {
        "loss": [1, math.nan, math.inf],
        MARKUP: [5],
        "__proto__": [math.nan],
        "": [0, 0],
        "huge": [-1.7e308, 1.7e308],
        "tiny": [5e-324, 1e-323],
        "nearly\nconstant": [-1e9, -1e9 + 1e-6],
    }
    for name, values in series.items():
        for step, value in enumerate(values):
            log.write("log", step=step, values={name: value})
    log.close()
    with watching(tmp_path) as url:
        found, pages = scrape(url, tmp_path.name), [browse(url), browse(f"{url}#time")]
    expected = {f"metric {name}": math.nan if name == "loss" else values[-1] for name, values in series.items()}
    assert {key: found[key] for key in expected} == pytest.approx(expected, nan_ok=True, abs=0)
    for page in pages:
        assert_drawn(page.replace(html.escape(MARKUP), "").replace(MARKUP, ""))
        assert len(re.findall("<h2 title=", page)) == len(series)
        assert f">{html.escape(MARKUP, quote=False)}</h2>" in page
        assert page.count("not finite") == 2


def test_a_million_steps_and_hundreds_of_metrics_on_both_axes(tmp_path):
    write_long_run(tmp_path, 1_000_000)
    log = EventLog(tmp_path / "events/worker-0.jsonl", lambda: 1.7e9 + 10_000)
    log.write("log", step=1_000_000, values={f"layer{index}": index for index in range(500)})
    log.close()
    with watching(tmp_path) as url:
        assert scrape(url, tmp_path.name)["metric layer499"] == 499
        wait_until(lambda: '"scanning":false' in fetch(f"{url}state"))
        by_step, by_time = browse(url), browse(f"{url}#time")
    shutil.rmtree(tmp_path / "events")  # 600 MB
    assert chart_titles(by_step)[:10] == ["Loss", *(f"layer{index}" for index in range(8)), "Throughput, examples/s"]
    assert ("Show all 501" in by_step, ">800K</text>" in by_step, " min</text>" in by_step) == (True, True, False)
    assert (">800K</text>" in by_time, ">150 min</text>" in by_time) == (False, True)
    assert_drawn(by_step)


def test_a_private_federation_with_stragglers(tmp_path):
    settings = {"clients": 8, "rounds": 4, "runs": str(tmp_path), "progress": False, "args": {"report": True}}
    assert Monitor(simulate(train, **settings).folder).complete().verdict.startswith("No straggler")
    run = simulate(train, **settings, name="dp", stragglers=0.25, dropout=0.1, clip_norm=1.0, noise_multiplier=2.0)
    with watching(run.folder) as url:
        found, page = scrape(url, "dp"), browse(url)
    assert found.items() >= {"rounds": 4, "loss": 0.5, "epsilon": run.epsilon, "bottleneck straggler": 1}.items()
    assert (found["progress_ratio run"], "<b>round 4 of 4</b>" in page) == (1, True)
    for text in (f"<strong>{run.epsilon:.4g}</strong>", "dropped out", f">{html.escape(MARKUP, quote=False)}</h2>"):
        assert text in page


def test_the_controls_keep_their_state_while_the_run_goes_on(tmp_path):
    (tmp_path / "events").mkdir()
    log = EventLog(tmp_path / "events/worker-0.jsonl")

    def log_step(step):
        log.write("log", step=step, values={f"layer{index}": step * 1.5 for index in range(300)})
        log.flush()

    log_step(4)
    with watching(tmp_path) as url, opened(url, tmp_path / "profile") as send:

        def run(source):
            return send("Runtime.evaluate", expression=source, returnByValue=True)["result"].get("value")

        def texts(selector):
            return run(f"[...document.querySelectorAll('{selector}')].map((node) => node.textContent)")

        wait_until(lambda: len(texts(".chart") or ()) == 9)
        run("document.querySelector('button').click()")
        assert len(texts(".chart")) == 300
        run("document.querySelector('input').focus()")
        send("Input.insertText", text="LAYER299")
        log_step(8)
        log.close()
        wait_until(lambda: texts(".chart .last") == ["12"])
        assert (texts(".chart h2"), run("document.activeElement.id")) == (["layer299"], "filter")
        box = run("document.querySelector('.chart svg').getBoundingClientRect().toJSON()")
        send("Input.dispatchMouseEvent", type="mouseMoved", x=box["right"] - 20, y=box["top"] + 40)
        wait_until(lambda: texts(".readout") == ["step 8", "12"])
        assert texts("[aria-current=true]") == ["Steps"]
        run("document.querySelector('#axes a:last-child').click()")
        wait_until(lambda: texts("[aria-current=true]") == ["Time"])
        assert "0 s" in texts(".chart text")
        send("Emulation.setDeviceMetricsOverride", width=360, height=700, deviceScaleFactor=1, mobile=False)
        assert run("document.documentElement.scrollWidth") <= 360
