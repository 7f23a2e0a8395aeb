"""OpenSSH's server in a network namespace, and an `ssh` that uses a configuration and keys of its own."""

import contextlib
import os
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping
from pathlib import Path

from paceline.links.emulation import namespaces
from tests.support.processes import signal_all

ALIAS = "gpu2"
PORT = 2222
WAIT_S = 60

TENANT = "tenant"
TENANT_ID = 54321

_OURS = {Path(each).resolve() for each in (sys.prefix, sys.base_prefix, Path(__file__).parents[2])} - {Path("/usr")}
HIDDEN = sorted(each for each in _OURS if not _OURS & set(each.parents))


def why_unavailable() -> str:
    missing = [name for name in ("ssh", "sshd", "nft", "rsync") if not shutil.which(name)]
    return namespaces.why_unavailable() or (f"{missing[0]} is missing: run tests/cluster/install.sh" if missing else "")


def admit_only(namespace: str, *ports: int) -> None:
    """Drop all packets to a host, except replies and those to these ports."""
    opened = "".join(f"tcp dport {port} accept; " for port in ports)
    rules = f"policy drop; iif lo accept; ct state established,related accept; {opened}"
    table = f"table inet wall {{ chain input {{ type filter hook input priority 0; {rules}}}; }}"
    with namespaces.inside(namespace):
        subprocess.run(["nft", table], check=True, timeout=WAIT_S)


class SshServer(contextlib.ExitStack):
    """An sshd that forbids forwarding. On exit, it kills whatever is left in its namespace.

    Args:
        variables: The environment of its sessions.
        mounts: Folders that its sessions see as an empty disk, each with that disk's size.
        is_bare: Whether it is like a freshly rented machine. Its user is not root, it cannot see this Python or this
            repository, and it has the system's commands in `commands`, but for rsync.

    Attributes:
        home: The sessions' home folder, which begins empty.
        path: A PATH on which `ssh` knows this host as `ALIAS`, and also by its address.
    """

    def __init__(
        self,
        namespace: str,
        address: str,
        variables: Mapping[str, str] = {},
        mounts: Mapping[Path, str] = {},
        is_bare: bool = False,
    ) -> None:
        super().__init__()
        self.namespace = namespace
        # The path must be short enough for Unix sockets.
        self.folder = folder = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="sshd-")))
        self.home = folder / "home"
        self.path = f"{folder / 'bin'}{os.pathsep}{os.environ['PATH']}"
        for name in ("home", "tmp", "bin"):
            (folder / name).mkdir()
        for name in ("host", "user", "other"):
            subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", folder / name], check=True, timeout=60)
        (folder / "known").write_text(f"{ALIAS} {(folder / 'host.pub').read_text()}")
        self._write_client(address, TENANT if is_bare else "root")
        self.commands = folder / "commands"
        if is_bare:
            self._make_bare()
            variables = {"PATH": str(self.commands), **variables}
            mounts = dict.fromkeys(HIDDEN, "4k") | dict(mounts)

        variables = {"HOME": str(self.home), "TMPDIR": str(folder / "tmp"), "OMP_NUM_THREADS": "1", **variables}
        settings = " ".join(f'"{name}={value}"' for name, value in variables.items())
        (folder / "sshd.conf").write_text(
            f"Port {PORT}\nHostKey {folder}/host\nAuthorizedKeysFile {folder}/user.pub\nPidFile none\nStrictModes no\n"
            f"AuthenticationMethods publickey\nDisableForwarding yes\nPermitUserRC no\nSetEnv {settings}\n"
        )
        steps = [f"mount -t tmpfs -o size={size} none {shlex.quote(str(path))}" for path, size in mounts.items()]
        steps += [f"mount --bind {folder}/passwd /etc/passwd"] if is_bare else []
        steps += ["mount -t tmpfs none /run", "mkdir -m 755 /run/sshd"]
        steps.append(f"exec {shutil.which('sshd')} -D -e -f {folder}/sshd.conf")
        log = folder / "sshd.log"
        with namespaces.inside(namespace), log.open("w") as output:
            command = ["unshare", "--mount", "sh", "-c", " && ".join(steps)]
            self._process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
        self.pid = self._process.pid
        self.callback(self._stop)
        deadline_s = time.monotonic() + WAIT_S
        while "Server listening" not in log.read_text():
            assert self._process.poll() is None, log.read_text()
            assert time.monotonic() < deadline_s, log.read_text()
            time.sleep(0.02)

    def _make_bare(self) -> None:
        self.commands.mkdir()
        for path in Path("/usr/bin").iterdir():
            if path.name not in ("rsync", "uv"):
                (self.commands / path.name).symlink_to(path)
        tenant = f"{TENANT}:*:{TENANT_ID}:{TENANT_ID}::{self.home}:/bin/bash\n"
        (self.folder / "passwd").write_text(Path("/etc/passwd").read_text() + tenant)
        self.folder.chmod(0o755)
        for name in ("home", "tmp"):
            os.chown(self.folder / name, TENANT_ID, TENANT_ID)

    def _write_client(self, address: str, user: str) -> None:
        folder = self.folder
        (folder / "ssh.conf").write_text(
            f"Host wrong-key\nIdentityFile {folder}/other\n"
            f"Host stranger\nHostKeyAlias stranger\n"
            f"Host {ALIAS} wrong-key stranger\nHostName {address}\nPort {PORT}\nUser {user}\n"
            f"Host * !wrong-key\nIdentityFile {folder}/user\n"
            f"Host *\nHostKeyAlias {ALIAS}\nIdentitiesOnly yes\nIdentityAgent none\nUpdateHostKeys no\n"
            f"UserKnownHostsFile {folder}/known\nGlobalKnownHostsFile none\n"
        )
        wrapper = folder / "bin" / "ssh"
        wrapper.write_text(f'#!/bin/sh\nexec {shutil.which("ssh")} -F {folder}/ssh.conf "$@"\n')
        wrapper.chmod(0o755)

    def processes(self) -> dict[int, str]:
        """Return the command lines of the processes on this host, other than the listening sshd."""
        listed = subprocess.run(["ip", "netns", "pids", self.namespace], capture_output=True, timeout=WAIT_S)
        found = {}
        for pid in set(map(int, listed.stdout.split())) - {self._process.pid, os.getpid()}:
            with contextlib.suppress(OSError):
                found[pid] = Path(f"/proc/{pid}/cmdline").read_text().replace("\0", " ")
        return found

    def _stop(self) -> None:
        signal_all([self._process.pid, *self.processes()], signal.SIGKILL)
        self._process.wait(WAIT_S)
