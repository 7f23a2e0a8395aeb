"""Run a tracker's client in a process of its own, so that it can neither block nor crash training."""

import contextlib
import importlib.util
import os
import sys
from collections.abc import Iterator
from pathlib import Path

from paceline.errors import Interrupted, Suspended
from paceline.supervisor.child import PIPE, Subprocess
from paceline.utils.log import notice

FINISH_S = 60.0
"""How long a run that has ended waits for its tracker."""

INTERRUPTED_FINISH_S = 10.0

QUIET = {"MLFLOW_DISABLE_TELEMETRY": "true", "WANDB_ERROR_REPORTING": "false"}


@contextlib.contextmanager
def tracking(name: str, settings_file: Path) -> Iterator[None]:
    """Forward the events of the run folder that holds `settings_file` while the block runs. Problems only warn."""
    child = None if name == "none" else _start(name, settings_file)
    status = "failed"
    try:
        yield
        status = "ok"
    except KeyboardInterrupt, Interrupted, Suspended:
        status = "interrupted"
        raise
    finally:
        if child is not None and (problem := _finish(child, status)):
            notice(f"{name} {problem}, so it may lack some metrics; see {log_file(settings_file.parent, name)}")


def log_file(folder: Path, name: str) -> Path:
    return folder / "trackers" / f"{name}.log"


def _start(name: str, settings_file: Path) -> Subprocess | None:
    if name not in sys.modules and importlib.util.find_spec(name) is None:
        notice(f"{name} is not installed, so training runs without it; pip install '.[{name}]' in paceline's clone")
        return None
    search_path = os.pathsep.join([*map(str, sys.path), str(Path(__file__).parents[3])])
    log = log_file(settings_file.parent, name)
    try:
        log.parent.mkdir(exist_ok=True)
        with log.open("ab") as output:
            # In its own session, Ctrl-C cannot end it before the last metrics are sent.
            return Subprocess(
                [sys.executable, "-u", "-P", "-m", f"{__package__}.forwarder", name, settings_file],
                QUIET | dict(os.environ) | {"PYTHONPATH": search_path},
                stdin=PIPE,
                stdout=output.fileno(),
                signals_group=True,
            )
    except OSError as error:
        notice(f"{name} could not be started, so training runs without it: {error}")
        return None


def _finish(child: Subprocess, status: str) -> str:
    """Tell the forwarder how the run ended, and wait for it. Return its problem, if any."""
    wait_s = INTERRUPTED_FINISH_S if status == "interrupted" else FINISH_S
    try:
        child.close_input(f"{status}\n".encode())
        code = child.wait(wait_s)
    finally:
        if child.poll() is None:
            child.kill()
    if code is None:
        return f"did not finish within {wait_s:g} s"
    return f"ended with exit code {code}" if code else ""
