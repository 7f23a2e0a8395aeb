"""Ctrl-C interrupts each worker's script as it would in one process, and the weights are saved."""

import os
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

import paceline
from paceline import cli
from paceline.monitor.live.terminal_output import Line
from paceline.store.run import Run
from tests.scripts import interrupted_wait
from tests.support.models import HANGS_S, wait_for
from tests.support.raw_events import read
from tests.support.warm_python import WarmPython

LAUNCHER = """
import sys
from paceline.cli import main
from paceline.protocol.lifecycle import supervision
if __name__ == "__main__":
    supervision.IDLE_S = 4.0
    main(sys.argv[1:])
"""


def doing(folder: Path, worker: int) -> str:
    """Return a worker's last reported activity."""
    path = folder / "events" / f"worker-{worker}.jsonl"
    return next((e["doing"] for e in reversed(read(path)) if e["kind"] == "now"), "") if path.exists() else ""


def press_ctrl_c(launcher: WarmPython) -> None:
    """Signal the whole process group, as a terminal does."""
    os.killpg(launcher.pid, signal.SIGINT)


def assert_all_exit(tmp_path: Path) -> None:
    logs = (tmp_path / "run").rglob("launcher.jsonl")
    spawned = [event["pid"] for log in logs for event in read(log) if event["kind"] == "spawn"]
    assert spawned
    wait_for(lambda: not any(Path(f"/proc/{pid}").exists() for pid in spawned))


def run_until(ready: Callable[[], bool], number: signal.Signals, tmp_path: Path, *words: str) -> int:
    """Run a command in this process, whose fork server is warm, and signal it once `ready`. Return the exit code."""
    done = threading.Event()

    def interrupt() -> None:
        wait_for(lambda: done.is_set() or ready())
        if not done.is_set():
            os.kill(os.getpid(), number)

    threading.Thread(target=interrupt, daemon=True).start()
    try:
        code = cli.run([*words, "--runs", str(tmp_path), "--name", "run", "--args.marks", str(tmp_path)])
    finally:
        done.set()
    assert_all_exit(tmp_path)
    return code


@contextmanager
def training(tmp_path: Path, *settings: str, target: str = "tests.scripts.liveness:endless") -> Iterator[Any]:
    """Run `paceline train` in a subprocess."""
    (tmp_path / "launcher.py").write_text(LAUNCHER)
    command = [tmp_path / "launcher.py", "train", target, "--runs", tmp_path, "--name", "run"]
    command += ["--args.marks", tmp_path, "--workers", "2", *settings]
    with WarmPython(command, env=os.environ | {"PYTHONPATH": os.getcwd()}) as launcher:
        yield launcher
        assert_all_exit(tmp_path)


@pytest.mark.parametrize(
    ("when", "place", "then", "number", "code"),
    [
        ("bsp", "waiting", "return", signal.SIGINT, 130),
        ("bsp", "waiting", "go on", signal.SIGINT, 130),
        ("bsp", "waiting", "raise", signal.SIGTERM, 143),
        ("asp", "data", "go on", signal.SIGTERM, 143),
        ("asp", "data", "exit", signal.SIGINT, 130),
    ],
)
def test_an_interrupted_run_saves_its_weights(
    tmp_path: Path,
    when: str,
    place: str,
    then: str,
    number: signal.Signals,
    code: int,
    capsys: pytest.CaptureFixture[str],
) -> None:
    folder = tmp_path / "run"
    words = ["train", "tests.scripts.liveness:endless", "--workers", "2", "--when", when, "--args.then", then]
    assert (
        run_until(lambda: (tmp_path / "held").exists() and doing(folder, 1) == place, number, tmp_path, *words) == code
    )
    assert str(folder / "model.safetensors") in capsys.readouterr().err
    updates = [event for event in read(folder / "events" / "server-0.jsonl") if event["kind"] == "update"]
    assert Run(folder).weights()["weight"].item() == -len(updates) <= -2, "whole steps, and all of them"
    for worker in (0, 1):
        assert (tmp_path / f"{worker} heard").exists()
        assert ("own handler" in (folder / "log" / f"worker-{worker}.log").read_text()) == (then != "raise")


def test_a_worker_that_hangs_after_ctrl_c_is_killed(tmp_path: Path) -> None:
    with training(tmp_path, "--args.then", "hang") as launcher:
        wait_for(lambda: (tmp_path / "held").exists())
        press_ctrl_c(launcher)
        output = "".join(launcher.communicate(timeout=HANGS_S))
    assert launcher.returncode == 130, output
    assert Run(tmp_path / "run").weights()["weight"].item() <= -2.0


def test_ctrl_c_while_the_script_is_loaded(tmp_path: Path) -> None:
    script = tmp_path / "script.py"
    script.write_text(
        "import pathlib, time\n"
        f"pathlib.Path({str(tmp_path / 'loading')!r}).touch()\n"
        "if __name__ != '__main__': time.sleep(1000)\n"
        "def train(worker): pass\n"
    )
    with training(tmp_path, target=f"{script}:train") as launcher:
        wait_for(lambda: (tmp_path / "loading").exists())
        press_ctrl_c(launcher)
        output = "".join(launcher.communicate(timeout=HANGS_S))
    assert launcher.returncode == 130, output
    assert "Traceback" not in output


def test_ctrl_c_ends_a_comparison_and_shows_what_was_compared(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    policies = [word for when in ("bsp", "asp", "ssp:1") for word in ("--when", when)]
    target = "tests.scripts.liveness:endless_under_asp"
    words = ["compare", target, *policies, "--workers", "2", "--args.then", "return"]
    assert run_until((tmp_path / "held").exists, signal.SIGINT, tmp_path, *words) == 130
    assert "asp was interrupted" in capsys.readouterr().err
    assert (tmp_path / "run" / "compare.json").exists()
    assert not (tmp_path / "run" / "ssp-1").exists()


WAITS = [
    ("step", {"workers": 2, "via": "servers"}),
    ("step", {"workers": 2, "via": "servers", "every": 2}),
    ("epoch", {"workers": 1, "via": "allreduce"}),
    ("epoch", {"workers": 2, "via": "allreduce"}),
    ("gather", {"workers": 2, "via": "allreduce"}),
    ("epoch", {"workers": 2, "via": "gossip"}),
    ("epoch", {"workers": 1, "fsdp": 2}),
]


@pytest.mark.parametrize("then", ["raise", "go on"])
@pytest.mark.parametrize(("at", "settings"), WAITS, ids=str)
def test_ctrl_c_while_all_workers_wait_loses_no_update(tmp_path, at, settings, then):
    args = {"marks": str(tmp_path), "launcher": os.getpid(), "at": at, "then": then}
    with pytest.raises(KeyboardInterrupt, match="the weights so far"):
        paceline.launch(interrupted_wait.train, runs=str(tmp_path), name="run", progress=False, args=args, **settings)
    kinds = [event["kind"] for event in read(tmp_path / "run" / "events" / "server-0.jsonl")]
    assert "error" not in kinds
    steps = -Run(tmp_path / "run").weights()["weight"].mean().item()
    assert steps >= (2 if at == "step" else 4)
    if "every" not in settings and settings.get("via") != "gossip":  # Otherwise an update is not one step.
        assert steps == kinds.count("update")
    assert len(list(tmp_path.glob("*.continued"))) == (settings["workers"] if then == "go on" else 0)


@pytest.mark.parametrize(("number", "code"), [(signal.SIGINT, 130), (signal.SIGTERM, 143)], ids=["Ctrl-C", "SIGTERM"])
def test_a_signal_amid_a_line_of_output_loses_nothing(tmp_path, monkeypatch, capsys, number, code):
    decode, signals = Line.__str__, [number]

    def decode_after_signal(line):
        if signals and line.text == b"first line":
            signal.raise_signal(signals.pop())
        return decode(line)

    monkeypatch.setattr(Line, "__str__", decode_after_signal)
    words = ["train", "tests.scripts.liveness:endless_with_output", "--workers", "1", "--runs", str(tmp_path)]
    assert cli.run([*words, "--name", "run"]) == code
    assert "worker-0 first line\nworker-0 second line\n" in capsys.readouterr().err
    assert Run(tmp_path / "run").weights()["weight"].item() <= -2.0
