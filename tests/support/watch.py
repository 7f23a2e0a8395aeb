"""Run `paceline watch`, read its page, and generate the logs of a long run."""

import contextlib
import os
import shutil
import subprocess
import sys
import tempfile
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

FLAGS = "headless disable-gpu disable-quic no-first-run disable-background-networking disable-component-update"


def browse(url: str, *flags: str, budget_ms: int = 200) -> str:
    """Return the page's DOM after `budget_ms` of virtual time, which stands still during requests."""
    if not (chromium := shutil.which("chromium")):
        raise RuntimeError("chromium is not on PATH: `make monitoring` installs it")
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
