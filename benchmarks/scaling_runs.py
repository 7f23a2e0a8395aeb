"""Run the job of `scaling_gpt` as whole commands, and measure their time and held-out loss."""

import contextlib
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

from safetensors.torch import load_file

import paceline
from benchmarks.scaling_jobs import Recipe, held_out_loss
from paceline.links.emulation import namespaces
from paceline.model import allocator
from tests.support.raw_events import stream

BITS_PER_S, LATENCY_S = 100e6, 0.02
LIMIT_S = 3600.0
JOBS = "benchmarks.scaling_jobs"


class Result(NamedTuple):
    recipe: Recipe
    seconds: float
    loss: float
    choice: str = ""


class Commands:
    """Python commands with one thread each, timed together. Their output goes to a log in `folder`."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.processes: list[subprocess.Popen[bytes]] = []
        self._began_s = time.monotonic()

    def start(self, *words: str, host: str = "", **variables: str) -> None:
        env = os.environ | {"OMP_NUM_THREADS": "1"} | variables
        env |= dict.fromkeys(allocator.SETTINGS[:2], str(allocator.LARGEST))  # the same allocator on all sides
        with namespaces.inside(host) if host else contextlib.nullcontext(), (self.folder / "log").open("ab") as log:
            self.processes.append(subprocess.Popen([sys.executable, "-m", *words], env=env, stdout=log, stderr=log))

    def wait(self, until: Callable[[], bool] = lambda: False) -> float:
        """Wait for the condition or for all commands to end, and return the seconds since the start."""
        while True:
            codes, now_s = [process.poll() for process in self.processes], time.monotonic()
            if any(codes) or now_s - self._began_s > LIMIT_S:
                raise RuntimeError(f"a command failed or timed out:\n{(self.folder / 'log').read_text()[-3000:]}")
            if None not in codes or until():
                return now_s - self._began_s
            time.sleep(0.1)


@contextlib.contextmanager
def new_commands() -> Iterator[Commands]:
    with tempfile.TemporaryDirectory() as folder:
        commands = Commands(Path(folder))
        try:
            yield commands
        finally:
            for process in commands.processes:
                process.kill()
                process.wait(10)


def two_hosts() -> contextlib.AbstractContextManager[list[str]]:
    return namespaces.star(2, BITS_PER_S, [LATENCY_S] * 2)


def plain(recipe: Recipe) -> Result:
    """One PyTorch process."""
    with new_commands() as commands:
        weights = commands.folder / "weights"
        commands.start(JOBS, json.dumps(recipe), str(weights))
        return Result(recipe, commands.wait(), held_out_loss(recipe, load_file(weights)))


def ddp(recipe: Recipe) -> Result:
    """DDP with PowerSGD on two hosts."""
    return _on_gloo(recipe, "powersgd")


def post_local_sgd(recipe: Recipe, period: int) -> Result:
    """PyTorch's post-local SGD on two hosts, which average their weights every `period` steps."""
    return _on_gloo(recipe, str(period))._replace(choice=f"an average every {period} steps")


def _on_gloo(recipe: Recipe, method: str) -> Result:
    with two_hosts() as hosts, new_commands() as commands:
        weights = commands.folder / "weights"
        gloo = {"DDP_STORE": f"file://{commands.folder}/store", "GLOO_SOCKET_IFNAME": "eth0"}
        gloo["SYNCHRONIZE"] = method
        for rank, host in enumerate(hosts):
            commands.start(JOBS, json.dumps(recipe), str(weights), host=host, RANK=str(rank), **gloo)
        return Result(recipe, commands.wait(), held_out_loss(recipe, load_file(weights)))


def serve(script: str, commands: Commands, host: str, settings: dict[str, object]) -> paceline.Run:
    """Start `paceline serve` on the first host, and wait for its invitation."""
    run = paceline.Run(commands.folder / "run")
    settings = settings | {"listen": f"{namespaces.address(0)}:7000", "runs": commands.folder, "name": "run"}
    commands.start("paceline", "serve", script, *(f"--{key}={value}" for key, value in settings.items()), host=host)
    commands.wait((run.folder / "invitation").exists)
    return run


def served(recipe: Recipe) -> Result:
    """`paceline serve --preset auto` on the first of two hosts, and `paceline join` on each."""
    with two_hosts() as hosts, new_commands() as commands:
        args = {f"args.{key}": value for key, value in recipe._asdict().items()}
        run = serve(f"{JOBS}:train", commands, hosts[0], {"preset": "auto", **args})
        invitation = run.folder / "invitation"
        for rank, host in enumerate(hosts):
            commands.start("paceline", "join", f"--rank={rank}", host=host, PACELINE_INVITATION=str(invitation))
        seconds = commands.wait()
        notices = [event["text"] for event in stream(run.folder / "events" / "server-0.jsonl", "notice")]
        choice = [text for text in notices if text.startswith("auto: ") and "exchanging" in text][-1].removeprefix(
            "auto: "
        )
        loss = held_out_loss(recipe, run.weights())
        return Result(recipe, seconds, loss, choice)
