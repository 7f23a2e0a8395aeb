"""Run a script in Flower's own environment, whose interpreter the variable FLOWER_PYTHON names."""

import json
import os
import shutil
import subprocess
import tempfile
from pathlib import Path
from typing import Any

from benchmarks.harness import Unavailable

ROOT = Path(__file__).parents[2]
TIMEOUT_S = 200

ISOLATED = ["unshare", "--map-root-user", "--net", "--pid", "--mount-proc", "--kill-child"]
"""Ray queries cloud metadata addresses, so it gets only a loopback interface. Its processes end with the script."""

OFFLINE = {
    "FLWR_TELEMETRY_ENABLED": "0",
    "FLWR_DISABLE_UPDATE_CHECK": "1",
    "RAY_USAGE_STATS_ENABLED": "0",
    "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",  # This makes Ray use the loopback address.
}


def run(script: Path, *argv: str) -> Any:
    """Return the last line of JSON that the script prints. Raises Unavailable."""
    if not (python := shutil.which(os.environ.get("FLOWER_PYTHON", ""))):
        raise Unavailable("set FLOWER_PYTHON to the interpreter of an environment with flwr[simulation] and torch")
    if not (shutil.which("unshare") and shutil.which("ip")):
        raise Unavailable("Flower runs in a network namespace: install util-linux and iproute2")
    command = [*ISOLATED, "sh", "-c", 'ip link set lo up && "$@"', "sh", python, "-P", str(script), *argv]
    with tempfile.TemporaryDirectory(prefix="fl-") as home:
        Path(home, "ray_bootstrap_config.yaml").write_text("{}")  # With this file, Ray skips the metadata queries.
        environment = os.environ | OFFLINE | {"HOME": home, "RAY_TMPDIR": home, "PYTHONPATH": str(ROOT)}
        done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
    lines = [line for line in done.stdout.splitlines() if line.startswith("{")]
    if done.returncode or not lines:
        raise Unavailable(f"{script.name} failed:\n{done.stderr[-2000:]}")
    return json.loads(lines[-1])
