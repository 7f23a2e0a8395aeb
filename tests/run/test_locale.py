"""Non-ASCII text works in the C locale, as found in containers and batch systems."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from paceline.errors import JobError
from paceline.job import Job
from paceline.store.run import Run, make_folder

SCRIPT = """
import sys
import torch
import paceline

def train(worker):
    model = torch.nn.Linear(1, 1)
    model, optimizer = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1))
    model(torch.ones(1, 1)).sum().backward()
    optimizer.step()
    assert worker.args["who"] == "José", ascii(worker.args)
    print("✓ 日本 \\ud800 \\udcff")
    if worker.args.get("fails"):
        raise ValueError("é ✓")

if __name__ == "__main__":
    run = paceline.launch(train, workers=1, name="run", args={"who": sys.argv[1]}, progress=False)
    assert run.job.args == {"who": "José"} and run.metrics["updates"] == 1 and len(run.weights()) == 2
"""


def python(place: Path, *argv: str, **more: str) -> subprocess.CompletedProcess[bytes]:
    """Run Python with the C locale in `place`."""
    plain = {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0", "PYTHONPATH": os.getcwd()}
    kept = {key: value for key, value in os.environ.items() if key != "LANG"}
    command = [sys.executable, *[os.fsencode(word) for word in argv]]
    return subprocess.run(command, cwd=place, env=kept | plain | more, capture_output=True)


def test_non_ascii_arguments_and_paths(tmp_path: Path) -> None:
    place = tmp_path / "plats för ü"
    place.mkdir()
    (place / "skript-é.py").write_text(SCRIPT, encoding="utf-8")
    settings = ["--workers", "1", "--args.who", "José", "--runs", "körningar", "--name", "ø"]
    done = python(place, "-m", "paceline", "train", "skript-é.py:train", *settings)
    assert done.returncode == 0, done.stderr.decode()
    assert "worker-0 ✓ 日本 \\ud800" in done.stderr.decode()
    run = Run(place / "körningar" / "ø")
    assert str(run.folder) in done.stdout.decode()
    assert run.job.args == {"who": "José"}
    assert run.metrics["run"] == str(run.folder)
    assert "日本" in (run.folder / "log" / "worker-0.log").read_text("utf-8")
    done = python(place, "-m", "paceline", "show", "körningar/ø", PYTHONIOENCODING="ascii")
    assert done.returncode == 0, done.stderr.decode()
    assert b"picture: k?rningar/?/run.png" in done.stdout


def test_non_ascii_errors_are_printed(tmp_path: Path) -> None:
    (tmp_path / "é.py").write_text(SCRIPT, encoding="utf-8")
    settings = ["--workers", "1", "--args.who", "José", "--args.fails", "1"]
    done = python(tmp_path, "-m", "paceline", "train", "é.py:train", *settings, PYTHONIOENCODING="ascii")
    assert done.returncode == 1
    assert b"error: worker 0: ValueError: ? ?" in done.stderr
    done = python(tmp_path, "-m", "paceline", "train", "ö.py")
    assert done.returncode == 2
    assert "no script 'ö.py'" in done.stderr.decode()


def test_invalid_utf8_raises(tmp_path: Path) -> None:
    with pytest.raises(JobError, match=r"'a\\udcff' is not valid UTF-8"):
        make_folder(Job(runs=str(tmp_path), args={"where": ["a\udcff"]}))
    assert not list(tmp_path.iterdir())


def test_launch_works_in_the_c_locale(tmp_path: Path) -> None:
    place = tmp_path / "ü"
    place.mkdir()
    (place / "script.py").write_text(SCRIPT, encoding="utf-8")
    done = python(place, "script.py", "José")
    assert done.returncode == 0, done.stderr.decode()
