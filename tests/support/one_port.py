"""Two hosts with latency, between which only the run's port is open."""

import contextlib
import shutil
import subprocess
from pathlib import Path

import pytest

from paceline.links.emulation import namespaces
from tests.support.terminals import Terminal

PORT = 7000


class TwoHosts(contextlib.ExitStack):
    """The first host has the project in `here`. The second fetches it into `there`."""

    def __init__(self, folder: Path, bits_per_s: float = 1e9) -> None:
        super().__init__()
        if reason := namespaces.why_unavailable() or (not shutil.which("nft") and "run tests/cluster/install.sh"):
            pytest.skip(reason)
        self.here, self.there = folder / "here", folder / "there"
        self.here.mkdir(exist_ok=True)
        self.there.mkdir()
        self.names = self.enter_context(namespaces.star(2, bits_per_s, [0.005, 0.005]))
        for host, opened in enumerate([f"tcp dport {PORT} accept;", ""]):
            rules = f"policy drop; iif lo accept; ct state established,related accept; {opened}"
            self.execute(
                host, "nft", f"table inet wall {{ chain input {{ type filter hook input priority 0; {rules} }}; }}"
            )

    def execute(self, host: int, *command: str) -> str:
        with namespaces.inside(self.names[host]):
            return subprocess.run(command, check=True, capture_output=True, text=True, timeout=60).stdout

    def start(self, words: str) -> tuple[Terminal, Terminal]:
        """Start `paceline run --ddp WORDS` on the first host, and join it from the second."""
        invitation = self.here / "runs/r/invitation"
        command = f"paceline run --ddp --listen 0.0.0.0:{PORT} --offer-project --name r {words}"
        with namespaces.inside(self.names[0]):
            run = self.enter_context(Terminal(self.here, command))
        run.wait_for(invitation.exists)
        with namespaces.inside(self.names[1]):
            joined = Terminal(self.there, "paceline join --fetch --yes", PACELINE_INVITATION=invitation.read_text())
        return run, self.enter_context(joined)
