"""Time to start a run and to replace a killed worker."""

import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch
from torch.utils.data import DataLoader, TensorDataset

import paceline
from benchmarks.harness import interleave, row
from paceline.launching.processes.fork_client import ensure_fork_server
from paceline.store.events.event_log import Event
from tests.support.raw_events import read

DIGITS = Path(__file__).parents[1] / "examples" / "digits.toml"

PLAIN = """
import torch
from torch.nn import functional as F
from torch.utils.data import DataLoader
import digits
model = digits.build()
optimizer = torch.optim.Adam(model.parameters(), lr=0.001)
x, y = next(iter(DataLoader(digits.data()[0], batch_size=16, shuffle=True)))
F.cross_entropy(model(x), y, label_smoothing=0.1).backward()
optimizer.step()
"""


def plain_step() -> float:
    """Seconds that one plain process takes to the end of its first optimizer step."""
    began_s = time.time()
    script = PLAIN + "import os, time; print(time.time(), flush=True); os._exit(0)"
    done = subprocess.run([sys.executable, "-c", script], cwd=DIGITS.parent, check=True, stdout=subprocess.PIPE)
    return float(done.stdout) - began_s


def first_update() -> float:
    """Seconds from `paceline train examples/digits.toml` to the first update of its four workers."""
    with tempfile.TemporaryDirectory() as runs:
        began_s = time.time()
        command = [sys.executable, "-m", "paceline", "train", str(DIGITS), "--runs", runs, "--name", "run"]
        subprocess.run([*command, "--args.epochs", "1"], check=True, capture_output=True)
        return _times(Path(runs, "run"), "server-0", "update")[0] - began_s


def all_ready() -> float:
    """Seconds from a ready fork server to six running processes."""
    server = ensure_fork_server()
    if server is None:
        raise ImportError("no process is forked on this system")
    server.request("code", 0)  # answered once it is ready
    with tempfile.TemporaryDirectory() as runs:
        began_s = time.time()
        run = paceline.launch(train, workers=4, servers=2, runs=runs, progress=False)
        names = [*(f"worker-{rank}" for rank in range(4)), "server-0", "server-1"]
        return max(_times(run.folder, name, "start")[0] for name in names) - began_s


def replaced() -> float:
    """Seconds from the death of a worker to its replacement's first gradient."""
    with tempfile.TemporaryDirectory() as runs:
        args = {"marker": os.path.join(runs, "died")}
        run = paceline.launch(train, workers=2, when="asp", on_failure="restart", runs=runs, args=args, progress=False)
        events = read(run.folder / "events" / "server-0.jsonl")
        died_s = Path(args["marker"]).stat().st_mtime
        back = next(i for i, event in enumerate(events) if event["kind"] == "join" and event.get("incarnation"))
        return next(event["t"] for event in events[back:] if _is_of_worker_1(event)) - died_s


def train(worker: Any) -> None:
    """Take sixty short steps. With `marker`, worker 1 is killed once."""
    model = torch.nn.Linear(8, 1)
    data = TensorDataset(torch.ones(120 * worker.world, 8))
    loader = DataLoader(data, batch_size=1)
    model, optimizer, loader = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.01), loader)
    marker = worker.args.get("marker")
    for step, (x,) in enumerate(loader):
        if marker and worker.rank == 1 and step == 5 and not os.path.exists(marker):
            Path(marker).touch()
            os.kill(os.getpid(), signal.SIGKILL)
        if marker:
            time.sleep(0.05)
        model(x).sum().backward()
        optimizer.step()
        optimizer.zero_grad()


def _times(folder: Path, name: str, kind: str) -> list[float]:
    return [event["t"] for event in read(folder / "events" / f"{name}.jsonl") if event["kind"] == kind]


def _is_of_worker_1(event: Event) -> bool:
    return event["kind"] == "update" and any(part[0] == 1 for part in event["parts"])


def run(long: bool = False) -> Iterator[dict[str, Any]]:
    """A run's first update against one plain process's first step; six processes forked; a killed worker replaced."""
    cases = {"paceline": first_update, "plain": plain_step}
    seen = interleave(cases, 9 if long else 3)
    yield row(
        "first update of 4 workers and 2 servers / first step of one plain process",
        (seen["paceline"], seen["plain"]),
        1.5,
        cases=("paceline train", "plain"),
        how="the digits example, from the start of the command",
        higher_is_better=False,
    )
    for name, case, most_s in (
        ("time to start six processes", all_ready, 0.5),
        ("time to replace a killed worker", replaced, 2.0),
    ):
        took = [case() for _ in range(9 if long else 3)]
        yield row(
            f"{name} / {most_s:g} s",
            (took, [most_s] * len(took)),
            1.0,
            cases=("measured", "allowed"),
            how=" ".join((case.__doc__ or "").split()),
            higher_is_better=False,
        )
