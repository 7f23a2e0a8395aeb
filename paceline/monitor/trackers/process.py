"""Run a tracker's client in a process of its own, so that it can neither block nor crash training."""

import contextlib
import importlib.util
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

from paceline.errors import Interrupted, Suspended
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


def _start(name: str, settings_file: Path) -> subprocess.Popen[bytes] | None:
    if name not in sys.modules and importlib.util.find_spec(name) is None:
        notice(f"{name} is not installed, so training runs without it; pip install '.[{name}]' in paceline's clone")
        return None
    search_path = os.pathsep.join([*map(str, sys.path), str(Path(__file__).parents[3])])
    log = log_file(settings_file.parent, name)
    try:
        log.parent.mkdir(exist_ok=True)
        with log.open("ab") as output:
            return subprocess.Popen(
                [sys.executable, "-u", "-P", "-m", f"{__package__}.forwarder", name, settings_file],
                stdin=subprocess.PIPE,
                stdout=output,
                env=QUIET | dict(os.environ) | {"PYTHONPATH": search_path},
                start_new_session=True,  # Ctrl-C must not end it before the last metrics are sent.
            )
    except OSError as error:
        notice(f"{name} could not be started, so training runs without it: {error}")
        return None


def _finish(child: subprocess.Popen[bytes], status: str) -> str:
    """Tell the forwarder how the run ended, and wait for it. Return its problem, if any."""
    wait_s = INTERRUPTED_FINISH_S if status == "interrupted" else FINISH_S
    try:
        child.communicate(f"{status}\n".encode(), wait_s)
    except subprocess.TimeoutExpired:
        return f"did not finish within {wait_s:g} s"
    finally:
        if child.poll() is None:
            with contextlib.suppress(ProcessLookupError, subprocess.TimeoutExpired):
                os.killpg(child.pid, signal.SIGKILL)
                child.wait(INTERRUPTED_FINISH_S)
    return f"ended with exit code {child.returncode}" if child.returncode else ""
