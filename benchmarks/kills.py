"""Fault tolerance: SIGKILL a process at a random moment under each policy, and check recovery."""

from __future__ import annotations

import contextlib
import functools
import hashlib
import os
import random
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benchmarks import killed
from benchmarks.harness import row
from tests.support.raw_events import stream

TRIALS, LONG = 15, 50
HANGS_S = 180.0
SCRIPT = f"{killed.__file__}:train"

VICTIMS = ("worker", "server", "server, replicas = 1", "everything")
POLICIES = ("bsp", "bsp", "allreduce", "ssp:2", "asp", "quorum:1")
"""The entry "allreduce" runs under bsp."""

MOST_UPDATES = killed.EPOCHS * killed.EXAMPLES // killed.BATCH // 4
"""The latest update at which a process is killed. Every policy reaches it before the workload waits."""

SETTINGS = {"workers": 2, "servers": 2, "name": "run", "lease_s": 60}


@dataclass(frozen=True)
class Trial:
    """One kill: `victim` number `which` gets SIGKILL `delay_s` after the run has logged `updates` updates."""

    victim: str
    when: str
    updates: int
    delay_s: float
    which: int

    @classmethod
    def of(cls, seed: int) -> Trial:
        """Draw a trial from its seed. The victims take turns."""
        chance = random.Random(seed)
        victim = VICTIMS[seed % len(VICTIMS)]
        when, updates = chance.choice(POLICIES), chance.randint(1, MOST_UPDATES)
        return cls(victim, when, updates, chance.uniform(0, 0.1), chance.randint(0, 1))

    @property
    def is_exact(self) -> bool:
        """Whether the weights must be bitwise those of a run without faults."""
        return self.when in ("bsp", "allreduce") and self.victim != "worker"

    def settings(self, place: Path) -> dict[str, Any]:
        """Return the settings of the trial's run, whose folder is in `place`."""
        saves = {"replicas": 1} if self.victim.endswith("1") else {"save_every": 7}
        return SETTINGS | saves | way(self.when) | {"on_failure": "restart", "runs": str(place)}

    def _is_time(self, run: Path) -> bool:
        """Return whether enough updates are logged, and a run that will be resumed has a checkpoint."""
        updates = sum(1 for _ in stream(run / "events" / "server-0.jsonl", "update"))
        return updates >= self.updates and (self.victim != "everything" or any(run.glob("cuts/*/manifest.json")))

    def kill(self, place: Path, launcher: int, is_alive: Callable[[], bool]) -> None:
        """Wait for the chosen update, and kill the victim. Raises AssertionError if the run never gets there."""
        events, until_s = place / "run" / "events", time.monotonic() + HANGS_S
        while not self._is_time(place / "run"):
            assert is_alive(), "it ended before anything was killed"
            assert time.monotonic() < until_s, "training did not begin"
            time.sleep(0.02)
        time.sleep(self.delay_s)
        pids = {event["name"]: event["pid"] for event in stream(events / "launcher.jsonl", "spawn")}
        name = self.victim.partition(",")[0]
        is_all = name == "everything"  # nothing outlives the launcher
        os.kill(launcher if is_all else pids.get(f"{name}-{self.which}", pids["server-0"]), signal.SIGKILL)
        (place / "killed").touch()


def run(long: bool = False) -> Iterator[dict[str, Any]]:
    """Kill a process at random: no run hangs, each example counts once, and under bsp the weights are bitwise identical
    after a server failure or a resume."""
    results: defaultdict[str, list[float]] = defaultdict(list)
    began_s = time.monotonic()
    with tempfile.TemporaryDirectory(prefix="paceline-kills-") as place:
        for seed in range(LONG if long else TRIALS):
            trial, passed = Trial.of(seed), 1.0
            try:
                check(trial, Path(place) / str(seed))
            except AssertionError as error:
                passed = 0.0
                print(f"seed {seed}, {trial}: {error}", file=sys.stderr, flush=True)
            results[trial.victim].append(passed)
    for victim, passes in results.items():
        how = f"{len(passes)} runs of 2 workers and 2 servers; {time.monotonic() - began_s:.0f} s for all trials"
        yield row(
            f"share of runs that recover, after SIGKILL to: {victim}",
            ([sum(passes)], [float(len(passes))]),
            1.0,
            "runs",
            cases=("recovered", "all"),
            how=how,
            higher_is_better=True,
        )


def way(when: str) -> dict[str, str]:
    """Return the job settings for an entry of `POLICIES`."""
    return {"via": when} if when == "allreduce" else {"when": when}


def check(trial: Trial, place: Path) -> None:
    """Run a trial in its own folder. Raises AssertionError with what went wrong."""
    place.mkdir()
    settings = [f"{key}={value}" for key, value in trial.settings(place).items()]
    with started(place, SCRIPT, *settings, f"args.killed={place / 'killed'}") as launcher:
        trial.kill(place, launcher.pid, lambda: launcher.poll() is None)
        code = ended(launcher)
    if trial.victim == "everything":
        with started(place, "--resume", str(place / "run")) as launcher:
            code = ended(launcher)
    assert code == 0, f"it ended with code {code}: {(place / 'output').read_text()[-2000:]}"
    used = examples(place / "run")
    assert used == expected(), f"of an epoch's examples, not all count once: {used}"
    if trial.is_exact:
        assert weights(place / "run") == undisturbed(trial.when), (
            "other weights than those of a run that nobody disturbs"
        )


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


@functools.cache
def undisturbed(when: str) -> str:
    """Return the hash of the weights after a run without faults."""
    with tempfile.TemporaryDirectory(prefix="paceline-kills-") as folder:
        place = Path(folder)
        (place / "killed").touch()
        settings = SETTINGS | way(when) | {"runs": folder, "args.killed": f"{folder}/killed"}
        with started(place, SCRIPT, *(f"{key}={value}" for key, value in settings.items())) as launcher:
            assert ended(launcher) == 0, (place / "output").read_text()[-2000:]
        return weights(place / "run")


def weights(run: Path) -> str:
    """Return a hash of the run's final weights."""
    from safetensors.numpy import load_file

    values = load_file(run / "model.safetensors")
    return hashlib.sha256(b"".join(name.encode() + values[name].tobytes() for name in sorted(values))).hexdigest()


# Processes ------------------------------------------------------------------------------------------------------------


@contextlib.contextmanager
def started(place: Path, *arguments: str) -> Iterator[subprocess.Popen[bytes]]:
    """Start `paceline train`, with its output in a file. An argument of the form a=b is a setting."""
    words = [word if "=" not in word else f"--set={word}" for word in arguments]
    with (place / "output").open("ab") as output:
        launcher = subprocess.Popen(
            [sys.executable, "-m", "paceline", "train", *words], stdout=output, stderr=output, start_new_session=True
        )
    try:
        yield launcher
    finally:
        launcher.kill()  # and with it, all that it has started
        launcher.wait()


def ended(launcher: subprocess.Popen[bytes]) -> int:
    """The exit code, once it has ended."""
    try:
        return launcher.wait(HANGS_S)
    except subprocess.TimeoutExpired:
        raise AssertionError(f"it hangs: after {HANGS_S:g} s it has not ended") from None
