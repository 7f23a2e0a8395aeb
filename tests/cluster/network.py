"""Four hosts in network namespaces, with nftables, OpenSSH and Tinyproxy between them."""

import contextlib
import re
import shlex
import shutil
from pathlib import Path

import pytest
import torch

import paceline
from paceline.links.emulation import namespaces
from tests.cluster.host import ROOT, Host, Process
from tests.scripts import full_batch
from tests.support.models import wait_for

PORT, PROXY_PORT = 7000, 3128
SERVER, GATEWAY = namespaces.address(0), namespaces.address(3)
PASSWORD = "hunter2"
PROXY = f"http://me:{PASSWORD}@{GATEWAY}:{PROXY_PORT}"
TARGET = "tests.scripts.full_batch:train"


def require(program: str) -> str:
    return shutil.which(program) or pytest.skip(f"{program} is missing: run tests/cluster/install.sh")


def guide_command(start: str, holding: str) -> list[str]:
    """Return the one command of the guide that starts with and holds these texts."""
    text = (ROOT / "docs/guides/connecting.md").read_text("utf-8")
    (line,) = re.findall(rf"^{re.escape(start)} .*{re.escape(holding)}.*$", text, re.MULTILINE)
    return shlex.split(line)


class Network(contextlib.ExitStack):
    """A `server`, two `workers` and a `gateway` on one switch, each with a folder of its own."""

    def __init__(self, folder: Path) -> None:
        super().__init__()
        self.hosts = []
        for index, name in enumerate(self.enter_context(namespaces.star(4, 1e9))):
            (folder / str(index)).mkdir()
            self.hosts.append(host := self.enter_context(Host(name, folder / str(index))))
            host.variables = {key: value for key, value in host.variables.items() if not key.lower().endswith("_proxy")}
        self.server, *self.workers, self.gateway = self.hosts
        self.run_folder = self.server.folder / "runs" / "run"
        self.invitation = ""

    # The network ------------------------------------------------------------------------------------------------------

    def admit_only(self, host: Host, *rules: str) -> None:
        """Drop all packets to a host, except replies and those that match a rule."""
        accepted = "".join(f"{rule} accept; " for rule in ("iif lo", "ct state established,related", *rules))
        chain = f"chain input {{ type filter hook input priority 0; policy drop; {accepted}}}"
        host.run(require("nft"), f"table inet firewall {{ {chain}; }}")

    def use_only_ipv6(self) -> None:
        for index, host in enumerate(self.hosts):
            host.run("ip", "-4", "addr", "flush", "dev", "eth0")
            host.run("ip", "addr", "add", f"fd00::{index + 1}/64", "dev", "eth0", "nodad")

    def with_names(self, host: Host, line: str) -> tuple[str, ...]:
        """Return the prefix for a command that sees this line as its /etc/hosts."""
        (host.folder / "hosts").write_text(f"{line}\n")
        return "unshare", "--mount", "sh", "-c", 'mount --bind hosts /etc/hosts && exec "$@"', "sh"

    def start_proxy(self) -> None:
        """Start Tinyproxy on the gateway. It wants a password, and allows only the server's port."""
        settings = f"Port {PROXY_PORT}\nListen {GATEWAY}\nTimeout 600\nBasicAuth me {PASSWORD}\nConnectPort {PORT}\n"
        (self.gateway.folder / "proxy.conf").write_text(settings)
        self._listening(self.gateway, PROXY_PORT, require("tinyproxy"), "-d", "-c", "proxy.conf")

    def start_sshd(self) -> None:
        """Start OpenSSH's server on the gateway, with a key made here that allows forwarding and no commands."""
        folder = self.gateway.folder
        for name in ("host", "user"):
            self.gateway.run(require("ssh-keygen"), "-q", "-t", "ed25519", "-N", "", "-f", name)
        (folder / "known").write_text(f"{GATEWAY} {(folder / 'host.pub').read_text()}")
        (folder / "sshd.conf").write_text(
            f"ListenAddress {GATEWAY}\nHostKey {folder}/host\nAuthorizedKeysFile {folder}/user.pub\nPidFile none\n"
            "StrictModes no\nAuthenticationMethods publickey\nMaxSessions 0\n"
        )
        (folder / "ssh.conf").write_text(
            f"Host gateway\nHostName {GATEWAY}\nIdentityFile {folder}/user\nIdentitiesOnly yes\nIdentityAgent none\n"
            f"UserKnownHostsFile {folder}/known\nBatchMode yes\n"
        )
        start = f"mount -t tmpfs none /run && mkdir -m 755 /run/sshd && exec {require('sshd')} -D -e -f sshd.conf"
        self._listening(self.gateway, 22, "unshare", "--mount", "sh", "-c", start)

    def ssh(self, host: Host, command: list[str], opens_port_on: Host, port: int = PORT) -> None:
        """Run an `ssh` command, with a file in place of the user's own settings."""
        process = host.start(require(command[0]), "-F", str(self.gateway.folder / "ssh.conf"), *command[1:])
        self._wait_for_port(opens_port_on, port, process)

    def _listening(self, host: Host, port: int, *command: str) -> None:
        self._wait_for_port(host, port, host.start(*command))

    def _wait_for_port(self, host: Host, port: int, process: Process) -> None:
        wait_for(lambda: process.poll() is not None or host.run("ss", "-Hltn", f"sport = :{port}"))
        assert process.poll() is None

    # The run ----------------------------------------------------------------------------------------------------------

    def serve(self, *flags: str, prefix: tuple[str, ...] = ()) -> Process:
        serving = self.server.start(*prefix, "paceline", "serve", TARGET, "--name", "run", "--threads", "1", *flags)
        wait_for(lambda: (self.run_folder / "invitation").exists() or serving.poll() is not None)
        self.invitation = (self.run_folder / "invitation").read_text().strip()
        return serving

    def join(self, host: Host, prefix: tuple[str, ...] = (), **variables: str) -> Process:
        return host.start(*prefix, "paceline", "join", TARGET, PACELINE_INVITATION=self.invitation, **variables)

    def assert_trained(self, *processes: Process) -> None:
        """All processes succeed, and the run has the weights of plain PyTorch."""
        wait_for(lambda: any(each.poll() for each in processes) or all(each.poll() == 0 for each in processes))
        assert [process.poll() for process in processes] == [0] * len(processes)
        expected = full_batch.train().state_dict()
        torch.testing.assert_close(dict(paceline.Run(self.run_folder).weights()), dict(expected), rtol=0, atol=1e-6)
