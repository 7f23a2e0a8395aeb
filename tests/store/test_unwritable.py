"""Runs whose folder becomes unwritable, emulated by a file size limit."""

import re
import resource
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from paceline.errors import JobError
from paceline.job import Job
from paceline.monitor.report import plots
from paceline.store.events.best_effort_file import best_effort
from paceline.store.events.event_log import EventLog
from paceline.store.run import Run
from tests.support.raw_events import read

MOST_BYTES = 30_000
SCRIPT = """
import paceline, torch

def train(worker):
    model = torch.nn.ModuleDict({"dense": torch.nn.Linear(worker.args["size"], 1)})
    if worker.args["rows"]:
        model["table"] = paceline.nn.Embedding(None, 10)
    data = torch.utils.data.DataLoader(torch.ones(400, worker.args["size"]))
    model, optimizer, data = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.0), data)
    for x in data:
        model["dense"](x).sum().backward()
        if worker.args["rows"]:
            model["table"](torch.arange(worker.args["rows"])).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
    print("x" * 100_000)
    print("done")
"""


def train(place: Path, size: int, rows: int = 0, servers: str = "1") -> subprocess.CompletedProcess[str]:
    (place / "script.py").write_text(SCRIPT)
    settings = ["--workers", "2", "--when", "asp", "--link", "unix", "--name", "run", "--servers", servers]
    settings += ["--args.size", str(size), "--args.rows", str(rows)]
    return subprocess.run(
        [sys.executable, "-m", "paceline", "train", "script.py:train", *settings],
        cwd=place,
        env={"PYTHONPATH": str(Path.cwd()), "HOME": str(place), "TMPDIR": str(place), "PYTHONDONTWRITEBYTECODE": "1"},
        preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_FSIZE, (MOST_BYTES, MOST_BYTES)),
        capture_output=True,
        text=True,
    )


def test_training_continues_without_logs(tmp_path: Path) -> None:
    ended = train(tmp_path, 10)
    assert ended.returncode == 0, ended.stderr
    assert ended.stderr.count("cannot be written: File too large") == 1
    assert ended.stderr.count("done\n") == 2
    assert "Traceback" not in ended.stderr
    run = Run(tmp_path / "runs" / "run")
    assert run.weights().keys() == {"dense.weight", "dense.bias"}
    assert run.metrics["status"] == "ok"
    assert 0 < len(read(run.folder / "events" / "server-0.jsonl")) < 400


@pytest.mark.parametrize(
    ("file", "settings"),
    [
        ("model.safetensors", {"size": MOST_BYTES}),
        ("table.[01].safetensors", {"size": 1, "rows": MOST_BYTES // 10, "servers": "colocated"}),
    ],
)
def test_unwritable_final_weights_raise(tmp_path: Path, file: str, settings: dict[str, Any]) -> None:
    """The error names the first file that failed."""
    ended = train(tmp_path, **settings)
    assert ended.returncode == 8, ended.stderr
    last = " ".join(ended.stderr.partition("error: ")[2].split())
    assert re.search(f"{file}: File too large fix: free disk space, or set `runs`", last)
    assert "Traceback" not in ended.stderr
    assert not list(tmp_path.rglob(f"{file}*")), "no torn file"
    assert not list(tmp_path.glob("paceline-*"))


def test_unwritable_optional_files_warn_once(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "events" / "worker-0.jsonl").mkdir(parents=True)
    log = EventLog(tmp_path / "events" / "worker-0.jsonl")
    log.write("step")
    log.flush()
    log.close()
    log.write("late")
    assert log.lost
    (tmp_path / "run.png.part").mkdir()
    for _ in range(2):
        with best_effort(tmp_path):
            plots.draw_run(tmp_path, tmp_path / "run.png")
    assert capsys.readouterr().err.count(f"{tmp_path} cannot be written: Is a directory") == 1
    assert not (tmp_path / "run.png").exists()


def test_a_partly_created_folder_is_removed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    from paceline.store import run

    def full(job: Job) -> str:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(run, "to_toml", full)
    with pytest.raises(JobError, match="No space left on device; set `runs`"):
        run.make_folder(Job(runs=str(tmp_path), name="x"))
    assert not list(tmp_path.iterdir())
