"""Measure `paceline watch`: planted bottlenecks, opening a long run in Chromium, and the cost to a live run."""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import torch
from torch.utils.data import DataLoader

import paceline
from benchmarks.harness import Unavailable, row
from paceline.artifacts.watch.monitor import REFRESH_S, Monitor

PLANTED: dict[str, dict[str, Any]] = {
    "healthy": {},
    "straggler": {"slow": {1: 4.0}},
    "network": {"link": "tcp", "link_bits_per_s": 2e7, "args": {"width": 256}},
    "server": {"when": "asp", "args": {"update_s": 0.1}},  # Under bsp, workers would run this optimizer.
    "data": {"args": {"load_s": 0.1}},
    "staleness": {"when": "asp", "slow": {1: 14.0}, "args": {"batches": 150, "compute_s": 0.03}},
}
FLAGS = "headless disable-gpu disable-quic no-first-run disable-background-networking disable-component-update"


class SlowSGD(torch.optim.SGD):
    """An optimizer whose step occupies the server that runs it."""

    def step(self, closure: Any = None) -> Any:
        time.sleep(self.param_groups[0]["update_s"])
        return super().step(closure)


def train(worker: Any) -> None:
    args = {"batches": 40, "compute_s": 0.05, "load_s": 0, "update_s": 0, "width": 64, "rows": 1, **worker.args}
    model = torch.nn.Linear(args["width"], args["width"], bias=False)
    groups = [{"params": model.parameters(), "update_s": args["update_s"]}]
    optimizer = (SlowSGD if args["update_s"] else torch.optim.SGD)(groups, lr=0.01)

    def load(_: Any) -> torch.Tensor:
        time.sleep(args["load_s"])
        return torch.randn(args["rows"], args["width"])

    model, optimizer, loader = worker.prepare(model, optimizer, DataLoader(range(args["batches"]), collate_fn=load))
    for x in loader:
        time.sleep(args["compute_s"])
        loss = model(x).square().mean()
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        worker.log(loss=loss)


def browse(url: str, *flags: str, budget_ms: int = 200) -> str:
    """Return the page's DOM after `budget_ms` of virtual time, which stands still during requests."""
    if not (chromium := shutil.which("chromium")):
        raise Unavailable("chromium is not on PATH: `make monitoring` installs it")
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as profile:
        own = [*FLAGS.split(), "disable-sync", "dump-dom", f"user-data-dir={profile}"]
        own += [f"virtual-time-budget={budget_ms}", *(["no-sandbox"] if os.geteuid() == 0 else [])]
        command = [chromium, *(f"--{flag}" for flag in own), *flags, url]
        return subprocess.run(command, capture_output=True, encoding="utf-8", check=True, timeout=120).stdout


def fetch(url: str | urllib.request.Request) -> str:
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=60) as response:
        return response.read().decode()


@contextlib.contextmanager
def watching(folder: Path) -> Iterator[str]:
    """Run `paceline watch --web`, and yield its address."""
    command = [sys.executable, "-m", "paceline", "watch", str(folder), "--web", "--port", "0"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process, ThreadPoolExecutor() as pool:
        try:
            yield pool.submit(process.stdout.readline).result(120).split()[2]
        finally:
            process.terminate()


def write_long_run(folder: Path, updates: int, log_every: int = 1) -> None:
    """Generate the logs of two workers that make 100 updates of 32 examples a second, with ten checkpoints."""
    (events := folder / "events").mkdir(parents=True)
    with (events / "server-0.jsonl").open("w") as server, (events / "worker-0.jsonl").open("w") as worker:
        for i in range(updates):
            head = f'{{"t":{1.7e9 + i / 100:.6f},"kind":'
            server.write(f'{head}"update","version":{i + 1},"parts":[[0,{i},16.0,0],[1,{i},16.0,0]],"lr_scale":1.0}}\n')
            worker.write(
                f'{head}"step","step":{i},"epoch":0,"weight":16.0,"version":{i},"staleness":0,"discarded":false,'
                f'"bytes_in":{i * 999},"bytes_out":{i * 999},'
                '"compute_s":0.009,"send_s":0.0,"wait_s":0.001,"idle_s":0.0}\n'
            )
            if i % log_every == 0:
                worker.write(f'{head}"log","step":{i},"epoch":0,"values":{{"loss":{1 - i / updates:.6f}}}}}\n')
            if (i + 1) % (updates // 10) == 0:
                server.write(f'{head}"cut","cut":{10 * i // updates}}}\n')
    shutil.copy(events / "worker-0.jsonl", events / "worker-1.jsonl")
    (events / "launcher.jsonl").write_text(f'{head}"end","status":"ok"}}\n')


def planted(runs: Path) -> dict[str, Any]:
    named = {}
    for name, settings in PLANTED.items():
        folder = paceline.launch(train, workers=2, runs=runs, name=name, progress=False, **settings).folder
        state = Monitor(folder).complete()
        nothing = "healthy" if state.verdict.startswith("No bottleneck") else "undecided"
        named[name] = " and ".join(finding.kind for finding in state.findings) or nothing
    right = sum(name == found for name, found in named.items())
    return {
        "name": "correct diagnoses of five planted bottlenecks and a healthy run",
        "ratio": right,
        "target": len(named),
        "passed": right == len(named),
        "how": "Two workers that sleep to compute; " + ", ".join(f"{a} was named {b}" for a, b in named.items()),
    }


def opening(runs: Path, updates: int) -> dict[str, Any]:
    write_long_run(runs / "long", updates)
    times_s = []
    for _ in range(3):
        with watching(runs / "long") as url:
            began_s = time.perf_counter()
            page = browse(url)
            times_s.append(round(time.perf_counter() - began_s, 2))
        if f"<strong>{updates:,}</strong>" not in page:
            raise RuntimeError("the page did not show the run")
    low_s, median_s, high_s = sorted(times_s)
    return {
        "name": f"seconds to open the page on {updates:,} updates",
        "ratio": median_s,
        "target": 2,
        "passed": median_s <= 2,
        "higher_is_better": False,
        "spread": [low_s, high_s],
        "repetitions": 3,
        "how": "Generated logs of two workers, in the page cache, and a new watcher each time. The time includes "
        "Chromium's start and exit. The timeline fills in after the first drawing",
    }


def throughput(runs: Path, batches: int, is_watched: bool) -> float:
    """The watcher starts before the run, on a link to its events, so that its imports do not compete with it."""
    base, done = Path(tempfile.mkdtemp(dir=runs)), threading.Event()
    (events := base / "events").mkdir()

    def poll(url: str) -> None:
        while is_watched and not done.wait(REFRESH_S):
            fetch(f"{url}state")

    with watching(base) as url, ThreadPoolExecutor() as pool:
        events.rmdir()
        events.symlink_to(base / "run" / "events")
        polling = pool.submit(poll, url)
        try:
            args = {"batches": batches, "compute_s": 0, "width": 256, "rows": 512}
            result = paceline.launch(train, workers=2, runs=base, name="run", args=args, progress=False)
        finally:
            done.set()
        polling.result(120)
    return result.metrics["examples_per_s"]


def overhead(runs: Path, batches: int, repetitions: int) -> dict[str, Any]:
    rates: dict[bool, list[float]] = {True: [], False: []}
    for i in range(repetitions):
        for is_watched in (i % 2 == 0, i % 2 == 1):
            rates[is_watched].append(throughput(runs, batches, is_watched))
    how = "Two CPU-bound workers. A client requests the page's data every 2 s; a browser's drawing is not included"
    name, cases = "throughput, watched / unwatched", ("watched", "unwatched")
    return row(name, (rates[True], rates[False]), 0.97, "batches/s", cases=cases, how=how, higher_is_better=True)


def run(long: bool = False) -> Iterator[dict[str, Any]]:
    """`paceline watch`: five planted bottlenecks, the page on a million updates, and the cost of watching."""
    with tempfile.TemporaryDirectory() as runs:
        yield planted(Path(runs))
        yield overhead(Path(runs), 2000, 15 if long else 5)
        yield opening(Path(runs), 1_000_000)
