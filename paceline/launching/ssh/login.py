"""Log in to a host with the system's `ssh`, and wait until paceline is ready there."""

import contextlib
import os
import selectors
import shutil
import socket
import tempfile
import threading
import time
from collections.abc import Iterator

import msgspec

from paceline.config.hosts import SshHost
from paceline.errors import JobError, PacelineError, by_name
from paceline.launching.project.rules import printable
from paceline.launching.ssh import failures
from paceline.launching.ssh.messages import REPORT, Failed, Found, NotFound, Ready, Report
from paceline.supervisor.child import Subprocess

OPTIONS = {
    "ConnectTimeout": "20",
    # The user's settings for interactive logins would break the session, or claim ports again at each login.
    "RemoteCommand": "none",
    "ClearAllForwardings": "yes",
    "ForwardX11": "no",
    "PermitLocalCommand": "no",
}
"""Everything about keys, host keys and routes is left to the user's configuration."""

LOGIN_S = 90.0
"""The time for logging in and for trying all environments, which may be on a slow shared disk."""

PROMPT_S = 300.0
"""The same, if the user may have to type something."""

POLL_S = 0.1
EXIT_S = 2.0
MAX_LINE_BYTES = 1 << 16

IGNORING_SIGNALS = ("sh", "-c", 'trap "" INT HUP; exec "$@"', "sh")
"""An ssh that prompts shares the terminal. It must outlast Ctrl-C, because the checkpoint travels through it."""


def ssh_command(host: SshHost, may_prompt: bool) -> list[str]:
    """Return the command that runs `sh` on a host, for a script on standard input."""
    options = OPTIONS if may_prompt else OPTIONS | {"BatchMode": "yes"}
    *port, destination = host.ssh_words
    return ["ssh", "-T", *(f"-o{key}={value}" for key, value in options.items()), *port, "--", destination, "sh -s"]


class Login:
    """One `ssh` process. Call `wait_until_ready`, and finally `close`.

    Args:
        may_prompt: Whether ssh may ask on the terminal for a password, a passphrase or consent to a host key.

    Attributes:
        sock: Is both the standard input and the standard output of the remote command.

    Raises:
        JobError: This machine has no ssh.
    """

    def __init__(self, host: SshHost, may_prompt: bool = False) -> None:
        if shutil.which("ssh") is None:
            raise JobError("--hosts needs the command `ssh`, which is not on PATH", "install OpenSSH's client")
        self._host = host
        self._deadline_s = time.monotonic() + (PROMPT_S if may_prompt else LOGIN_S)
        # A file never fills up, and a shared connection's master process may keep it open for as long as it likes.
        self._errors = tempfile.TemporaryFile("a+b")  # noqa: SIM115
        self.sock, theirs = socket.socketpair()
        with theirs:
            # A jump host's ssh does not get our options. Without a terminal or a dialog, it cannot prompt either.
            self._process = Subprocess(
                [*(IGNORING_SIGNALS if may_prompt else ()), *ssh_command(host, may_prompt)],
                os.environ if may_prompt else os.environ | {"SSH_ASKPASS_REQUIRE": "never"},
                stdin=theirs.fileno(),
                stdout=theirs.fileno(),
                stderr=self._errors.fileno(),
                has_own_session=not may_prompt,
            )

    def wait_until_ready(self, script: str, named_python: str, is_cancelled: threading.Event) -> Ready:
        """Run a script of `find_python.py`. Raises PacelineError, with the cause and the fix."""
        self.send(script.encode(errors="surrogateescape"))
        found = []
        for report in self._reports(is_cancelled):
            match report:
                case Ready():
                    return report
                case Found():
                    found.append(report)
                case NotFound():
                    raise failures.environment_error(self._host, named_python, found)
                case Failed(error, what, fix):
                    raise by_name(error)(f"on {self._host.text}: {printable(what)}", printable(fix))
        raise self.error()

    def send(self, data: bytes) -> None:
        """Write to the remote command. The next read notices if ssh has ended."""
        self.sock.settimeout(LOGIN_S)
        with contextlib.suppress(OSError):
            self.sock.sendall(data)

    @property
    def printed(self) -> str:
        """The end of what ssh and the remote shell have written to standard error."""
        size = os.fstat(self._errors.fileno()).st_size
        return os.pread(self._errors.fileno(), MAX_LINE_BYTES, max(0, size - MAX_LINE_BYTES)).decode(errors="replace")

    def error(self) -> PacelineError:
        """Explain why the session has ended or fallen silent."""
        return failures.login_error(self._host, self._process.wait(EXIT_S), self.printed)

    def close(self) -> None:
        """End ssh. SIGTERM comes first, so that it restores the terminal and ends its proxy command."""
        self.sock.close()
        self._process.stop(EXIT_S)
        self._errors.close()

    def _reports(self, is_cancelled: threading.Event) -> Iterator[Report]:
        """Yield the host's reports, until ssh ends or the time is up."""
        unfinished = b""
        with selectors.DefaultSelector() as selector:
            selector.register(self.sock, selectors.EVENT_READ)
            while time.monotonic() < self._deadline_s and not is_cancelled.is_set():
                has_ended = self._process.poll() is not None
                if not selector.select(POLL_S):
                    if has_ended:
                        return
                    continue
                try:
                    data = self.sock.recv(MAX_LINE_BYTES)
                except OSError:
                    return
                if not data:
                    return
                *lines, unfinished = (unfinished[-MAX_LINE_BYTES:] + data).split(b"\n")
                for line in lines:
                    if line.startswith(REPORT.encode()):
                        with contextlib.suppress(msgspec.DecodeError):
                            yield msgspec.json.decode(line[len(REPORT) :], type=Report)
