"""One ssh session: send it a shell script, and read the host's reports."""

import contextlib
import os
import select
import socket
import tempfile
import threading
import time
from collections import deque

import msgspec

from paceline.config.hosts import SshHost
from paceline.errors import Interrupted, PacelineError, TimedOut, by_name
from paceline.launching.project.rules import printable
from paceline.launching.ssh import failures
from paceline.launching.ssh.messages import REPORT, Answer, Failed, Report
from paceline.launching.ssh.options import ssh_command
from paceline.supervisor.child import Subprocess

LOGIN_S = 90.0
"""The time for logging in and for trying all environments, which may be on a slow shared disk."""

PROMPT_S = 300.0
"""The same, if the user may have to type something."""

SILENCE_S = 20.0
"""A transfer that stands still for so long, or a script that should send heartbeats, has lost its link."""

POLL_S = 0.1
EXIT_S = 2.0
READ_BYTES = 1 << 16
MAX_LINE_BYTES = 1 << 20
KEPT_LINES = 20

IGNORING_SIGNALS = ("sh", "-c", 'trap "" INT HUP; exec "$@"', "sh")
"""An ssh that prompts shares the terminal. It must outlast Ctrl-C, because the checkpoint travels through it."""


class Login:
    """One `ssh` process. Call `send` with a script, then `report` or `answer`, and finally `close`.

    Args:
        is_cancelled: Once it is set, a method that waits raises Interrupted.
        may_prompt: Whether ssh may ask on the terminal for a password, a passphrase or consent to a host key.
        is_unshared: As for `ssh_command`.

    Attributes:
        sock: Is both the standard input and the standard output of the remote command.
        has_answered: Whether a report has arrived.

    Raises:
        JobError: This machine has no ssh.
    """

    def __init__(
        self, host: SshHost, is_cancelled: threading.Event, may_prompt: bool = False, is_unshared: bool = False
    ) -> None:
        self.host = host
        self.has_answered = False
        self._is_cancelled = is_cancelled
        self._login_s = PROMPT_S if may_prompt else LOGIN_S
        self._write_error: PacelineError | None = None
        self._unread = b""
        self._other_lines = deque[bytes](maxlen=KEPT_LINES)
        words = [*(IGNORING_SIGNALS if may_prompt else ()), *ssh_command(host, may_prompt, is_unshared)]
        # A file never fills up, and a shared connection's master process may keep it open for as long as it likes.
        self._errors = tempfile.TemporaryFile("a+b")  # noqa: SIM115
        self.sock, theirs = socket.socketpair()
        with theirs:
            # A jump host's ssh does not get our options. Without a terminal or a dialog, it cannot prompt either.
            self._process = Subprocess(
                words,
                os.environ if may_prompt else os.environ | {"SSH_ASKPASS_REQUIRE": "never"},
                stdin=theirs.fileno(),
                stdout=theirs.fileno(),
                stderr=self._errors.fileno(),
                has_own_session=not may_prompt,
            )

    def send(self, data: bytes | str) -> None:
        """Write to the remote command. The next read notices if ssh has ended."""
        with contextlib.suppress(PacelineError):
            self.write(os.fsencode(data))

    def write(self, data: bytes) -> int:
        """Write to the remote command, as to a file. Raises PacelineError if the session ends or stands still."""
        if self._write_error is not None:  # Closing an archive writes again, which must not wait again.
            raise self._write_error
        unsent = memoryview(data)
        self.sock.settimeout(POLL_S)
        deadline_s = time.monotonic() + (SILENCE_S if self.has_answered else self._login_s)
        while unsent:
            self.check_cancelled()
            try:
                unsent = unsent[self.sock.send(unsent) :]
                deadline_s = max(deadline_s, time.monotonic() + SILENCE_S)
            except OSError as error:
                if not isinstance(error, TimeoutError) or time.monotonic() > deadline_s:
                    self._write_error = self.error()
                    raise self._write_error from None
        return len(data)

    def report(self, wait_s: float = LOGIN_S) -> Report:
        """Return the host's next report. The first one has the time of a login in place of `wait_s`.

        Raises:
            PacelineError: The host has reported a failure, or the session has ended or fallen silent.
        """
        deadline_s = time.monotonic() + (wait_s if self.has_answered else self._login_s)
        while (line := self._read_line(deadline_s)) is not None:
            if not line.startswith(REPORT.encode()):
                self._other_lines.append(line)
                continue
            with contextlib.suppress(msgspec.DecodeError, UnicodeError):
                report: Report = msgspec.json.decode(line[len(REPORT) :], type=Report)
                self.has_answered = True
                if isinstance(report, Failed):
                    what = f"on {self.host.text}: {printable(report.what)}"
                    raise by_name(report.error)(what, printable(report.fix))
                return report
        raise self.error()

    def answer(self, wait_s: float = LOGIN_S, total_s: float = 0.0) -> str:
        """Return the text of the next `Answer`. Heartbeats extend the wait to `total_s`. Raises as `report` does."""
        deadline_s = time.monotonic() + self._login_s + total_s
        while not isinstance(report := self.report(wait_s), Answer):
            if time.monotonic() > deadline_s:
                raise TimedOut(f"a command on {self.host.text} has not ended within {total_s:g} s", "check its load")
        return report.text

    def check_cancelled(self) -> None:
        if self._is_cancelled.is_set():
            raise Interrupted(f"the login to {self.host.text} was cancelled")

    @property
    def printed(self) -> str:
        """The end of what ssh and the remote shell have written to standard error."""
        size = os.fstat(self._errors.fileno()).st_size
        return os.pread(self._errors.fileno(), READ_BYTES, max(0, size - READ_BYTES)).decode(errors="replace")

    def error(self) -> PacelineError:
        """Explain why the session has ended or fallen silent."""
        exit_code = self._process.wait(EXIT_S)
        output = b"" if self.has_answered else b"\n".join([*self._other_lines, self._unread])
        return failures.login_error(self.host, exit_code, f"{output.decode(errors='replace')}\n{self.printed}")

    def close(self) -> None:
        """End ssh. SIGTERM comes first, so that it restores the terminal and ends its proxy command."""
        self.sock.close()
        self._process.stop(EXIT_S)
        self._errors.close()

    def _read_line(self, deadline_s: float) -> bytes | None:
        """Return None once ssh has ended, or the time is up."""
        while b"\n" not in self._unread:
            self.check_cancelled()
            if time.monotonic() > deadline_s:
                return None
            has_ended = self._process.poll() is not None
            if not select.select([self.sock], [], [], POLL_S)[0]:
                if has_ended:
                    return None
                continue
            try:
                data = self.sock.recv(READ_BYTES)
            except OSError:
                return None
            if not data:
                return None
            self._unread = self._unread[-MAX_LINE_BYTES:] + data
        line, _, self._unread = self._unread.partition(b"\n")
        return line
