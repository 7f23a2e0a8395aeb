"""`--detach`: repeat this command in the background, where closing the terminal does not reach it."""

import contextlib
import os
import platform
import select
import signal
import sys
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from paceline.errors import JobError
from paceline.supervisor.child import Subprocess
from paceline.utils.posix import fcntl

READY = "PACELINE_READY"
"""Holds the pipe on which a detached command reports that it has started. It is empty once it has."""

POLL_S = 0.1


class Detached(NamedTuple):
    """A command in the background. `text` is what it sent when it was ready."""

    pid: int
    log: Path
    text: str


class StartFailed(Exception):
    """The command ended before it was ready. Its output has been shown."""

    def __init__(self, exit_code: int) -> None:
        self.exit_code = exit_code


class ReadySignal:
    """The background command's side. Create it before starting any process. It does nothing in other commands."""

    def __init__(self) -> None:
        self._descriptor = int(os.environ.get(READY) or -1)
        if self._descriptor >= 0:
            os.environ[READY] = ""
            os.set_inheritable(self._descriptor, False)

    @property
    def is_awaited(self) -> bool:
        return self._descriptor >= 0

    def send(self, text: str = "") -> None:
        """Let the foreground command return."""
        if (descriptor := self._descriptor) >= 0:
            self._descriptor = -1
            with contextlib.suppress(OSError), open(descriptor, "wb") as pipe:
                pipe.write(os.fsencode(text) + b"\0")


def start(words: Sequence[str], log_folder: Path, name: str, variables: Mapping[str, str]) -> Detached:
    """Run `paceline WORDS` in a session of its own, and show its output until it is ready.

    Raises StartFailed, or JobError if the log cannot be written. Ctrl-C before then also ends the command.
    """
    try:
        log_folder.mkdir(parents=True, exist_ok=True)
        descriptor, path = tempfile.mkstemp(".log", f"{name}-", log_folder)
    except OSError as error:
        raise JobError(f"cannot write a log in {log_folder}: {error.strerror}", "use a writable folder") from None
    ours, theirs = os.pipe()
    with open(descriptor, "ab") as log, open(path, "rb") as output, open(ours, "rb", buffering=0) as pipe:
        with contextlib.suppress(OSError):  # The command inherits the lock, and so holds it until it exits.
            fcntl.flock(log, fcntl.LOCK_EX | fcntl.LOCK_NB)
        child = Subprocess(
            [sys.executable, "-m", "paceline.cli", *words],
            {**os.environ, **variables, READY: str(theirs), "PYTHONUNBUFFERED": "1"},
            files=[theirs],
            stdout=descriptor,
            stderr=descriptor,
        )
        os.close(theirs)
        text = b""
        try:
            while not text.endswith(b"\0") and child.poll() is None:
                if select.select([pipe], [], [], POLL_S)[0] and (data := pipe.read(4096)):
                    text += data
                sys.stderr.write(output.read().decode(errors="replace"))
        except KeyboardInterrupt:
            child.send_signal(signal.SIGTERM)
            raise
        sys.stderr.write(output.read().decode(errors="replace"))
    if not text:
        os.unlink(path)
        code = child.wait_forever()  # It has exited already.
        raise StartFailed(code if code >= 0 else 128 - code)
    return Detached(child.pid, Path(path), os.fsdecode(text[:-1]))


def record(command: Detached) -> None:
    """Note the command's process beside its log, for `process_of`."""
    with contextlib.suppress(OSError):
        command.log.with_suffix(".pid").write_text(f"{command.pid} {platform.node()}", "utf-8")


def process_of(log: Path) -> int | None:
    """Return the id of the recorded command that still writes `log` on this host.

    The lock on the log tells that command from a later process with the same id.
    """
    with contextlib.suppress(OSError, ValueError), log.open("rb") as file:
        pid, _, host = log.with_suffix(".pid").read_text("utf-8").partition(" ")
        try:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return int(pid) if host == platform.node() and os.getsid(int(pid)) == int(pid) else None
    return None
