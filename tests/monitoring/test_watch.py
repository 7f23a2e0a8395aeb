"""`paceline watch` on real runs, with the page in Chromium and /metrics in Prometheus's own parser."""

import html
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
from benchmarks.watch import browse, fetch, watching
from paceline.artifacts.events.event_log import EventLog
from paceline.artifacts.watch.monitor import Monitor
from paceline.federated import simulate
from tests.split_worker.test_tensor_and_timeline import train as train_gpt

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
                gate.touch()
                wait_until(lambda: "status finished" in scrape(url, "live"))
                return scrape(url, "live")
        finally:
            gate.touch()

    with ThreadPoolExecutor() as pool:
        attached = pool.submit(attach)
        metrics = paceline.launch(train, **settings).metrics
        found = attached.result(120)
    assert found["updates"] == 20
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


def test_a_private_federation_with_stragglers(tmp_path):
    settings = {"clients": 8, "rounds": 4, "runs": str(tmp_path), "progress": False, "args": {"report": True}}
    assert Monitor(simulate(train, **settings).folder).complete().verdict.startswith("No straggler")
    run = simulate(train, **settings, name="dp", stragglers=0.25, dropout=0.1, clip_norm=1.0, noise_multiplier=2.0)
    with watching(run.folder) as url:
        found, page = scrape(url, "dp"), browse(url)
    assert found.items() >= {"rounds": 4, "loss": 0.5, "epsilon": run.epsilon, "bottleneck straggler": 1}.items()
    for text in (f"<strong>{run.epsilon:.4g}</strong>", "dropped out", f"<h2>{html.escape(MARKUP, quote=False)}</h2>"):
        assert text in page
