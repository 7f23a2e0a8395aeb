"""A federation's server and sites as real processes, each in its own folder."""

import multiprocessing
import os
import shlex
from collections.abc import Callable
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file

from tests.scripts import deployed_site
from tests.support import raw_events
from tests.support.deployment import WAIT_S, wait_for

SITES = ("north", "east", "south")
SCRIPT = "tests.scripts.deployed_site:train"


class Hosts:
    """Runs each host's commands in its own folder."""

    def __init__(self, root: Path) -> None:
        self.root, self.run = root, root / "server/runs/study"
        self.processes: dict[str, BaseProcess] = {}
        for name in ("server", "laptop", "west", *SITES):
            (root / name).mkdir()

    def start(self, host: str, command: str) -> None:
        """Run `paceline federate` with these words."""
        self.call(host, deployed_site.main, shlex.split(command))

    def call(self, host: str, function: Callable[..., None], *args: Any) -> None:
        """Call a function with the host's folder and `args`."""
        context = multiprocessing.get_context("forkserver")
        context.set_forkserver_preload([deployed_site.__name__, "opacus", "dp_accounting"])
        process = context.Process(target=function, args=(self.root / host, *args))
        process.start()
        self.processes[host] = process

    def deliver_key(self, site: str) -> None:
        wait_for((self.run / f"keys/{site}.key").exists)
        (self.run / f"keys/{site}.key").rename(self.root / site / f"{site}.key")

    def join(self, site: str) -> None:
        self.start(site, f"join {SCRIPT} --key {site}.key --data . --seed 7")

    def launch(self, flags: str) -> None:
        self.start("server", f"serve --name study --sites {','.join(SITES)} {flags}")
        for site in reversed(SITES):
            self.deliver_key(site)
            self.join(site)

    def expect_exit(self, host: str, code: int = 0, after: int = 0) -> str:
        process = self.processes[host]
        if after:
            os.kill(process.pid, after)
        process.join(WAIT_S)
        output = (self.root / host / "output").read_text()
        assert process.exitcode == code, output
        return output

    def events(self, kind: str) -> list[dict]:
        return list(raw_events.stream(self.run / "events/server.jsonl", kind))

    def assert_same_weights(self, simulated: Path) -> None:
        for host in self.processes:
            self.expect_exit(host)
        expected = load_file(simulated / "model.safetensors")
        for folder in (self.run, *(self.root / site / f"{site}.site" for site in SITES)):
            torch.testing.assert_close(load_file(folder / "model.safetensors"), expected, rtol=0, atol=0)

    def close(self) -> None:
        for process in self.processes.values():
            process.kill()
            process.join(WAIT_S)
