"""Kill a server during a run, and read which examples and weights the run ended with."""

import hashlib
import os
import signal
import time
from collections import Counter, defaultdict
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tests.support import killed
from tests.support.raw_events import stream

HANGS_S = 180.0
SETTINGS = {"workers": 2, "servers": 2, "name": "run", "lease_s": 60}


@dataclass(frozen=True)
class Trial:
    """One kill: `victim` number `which` gets SIGKILL `delay_s` after the run has logged `updates` updates."""

    victim: str
    when: str
    updates: int
    delay_s: float
    which: int

    def settings(self, place: Path) -> dict[str, Any]:
        """Return the settings of the trial's run, whose folder is in `place`."""
        saves = {"replicas": 1} if self.victim.endswith("1") else {"save_every": 7}
        return SETTINGS | saves | {"when": self.when, "on_failure": "restart", "runs": str(place)}

    def kill(self, place: Path) -> None:
        """Wait for the chosen update, and kill the victim. Raises AssertionError if the run never gets there."""
        events, until_s = place / "run" / "events", time.monotonic() + HANGS_S
        while sum(1 for _ in stream(events / "server-0.jsonl", "update")) < self.updates:
            assert time.monotonic() < until_s, "training did not begin"
            time.sleep(0.02)
        time.sleep(self.delay_s)
        pids = {event["name"]: event["pid"] for event in stream(events / "launcher.jsonl", "spawn")}
        name = self.victim.partition(",")[0]
        os.kill(pids.get(f"{name}-{self.which}", pids["server-0"]), signal.SIGKILL)
        (place / "killed").touch()


def examples(run: Path) -> dict[int, Counter[int]]:
    """How often each example is in an update, by epoch."""
    used, epoch = defaultdict[int, Counter[int]](Counter), 0
    for event in stream(run / "events" / "server-0.jsonl", "update", "epoch"):
        if event["kind"] == "epoch":
            epoch = event["epoch"] + 1
        else:
            used[epoch].update(i for start, stop in event["ranges"] for i in range(start, stop))
    return dict(used)


def expected() -> dict[int, Counter[int]]:
    return {epoch: Counter(range(killed.EXAMPLES)) for epoch in range(killed.EPOCHS)}


def weights(run: Path) -> str:
    """Return a hash of the run's final weights."""
    from safetensors.numpy import load_file

    values = load_file(run / "model.safetensors")
    return hashlib.sha256(b"".join(name.encode() + values[name].tobytes() for name in sorted(values))).hexdigest()
