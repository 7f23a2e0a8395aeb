"""What a login runs on a host: `python -m paceline.launching.ssh.session FOLDER [PROJECT RUN LAUNCH...]`.

A run's first login ends the leftovers of crashed runs, checks the folder and counts the GPUs. Each login reports
`Ready`, and reads `Attach`. The first session of a run then becomes its agent. A later one passes its standard input
and output to that agent, through a Unix socket that only this user can reach.

Only the first login has the further arguments, which are those of `leftovers.end_agents`.
"""

import contextlib
import errno
import os
import select
import socket
import stat
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import msgspec
import psutil

from paceline.errors import PacelineError, SaveError
from paceline.launching.machine_options import count_gpus
from paceline.launching.ssh import built_environment, leftovers
from paceline.launching.ssh.agent import Agent
from paceline.launching.ssh.messages import REPORT, Attach, Failed, Ready, Report

ATTACH_S = 24 * 3600.0
"""How long the first machine may take to prepare the other hosts, and to start the run."""

FOLDER_TRIES = 5
HAND_OVER_S = 15.0
TRIAL_BYTES = 1 << 20
POLL_S = 1.0


def main(folder_text: str, *at_first_login: str) -> int:
    folder = Path(folder_text)
    ready = Ready(sys.executable, str(folder), socket.gethostname(), missing=built_environment.enter())
    try:
        if at_first_login:  # A later login must reach the agent even if the disk has filled up since.
            project, run, *live_launches = at_first_login
            with _socket_folder() as sockets:
                leftovers.end_agents(sockets, project, run, live_launches)
            _check_writable(folder)
            ready.folder_id = folder.stat().st_ino
            ready.devices = count_gpus()
    except PacelineError as error:
        _report(Failed(type(error).__name__, error.what, error.fix))
        return 1
    _report(ready)
    attach = _read_attach()
    if attach is None:
        return 1
    # A stray print must not reach the tunnel, and no child may hold the session open.
    reader = os.dup(0)
    writer = os.dup(1)
    with open(os.devnull, "r+b") as nothing:
        os.dup2(nothing.fileno(), 0)
        os.dup2(nothing.fileno(), 1)

    with _socket_folder() as sockets:
        path = sockets / attach.agent
        if not _hand_over(path, attach, reader, writer):
            leftovers.clean_up_after(path)  # This host's last agent may have been killed.
            Agent(attach, folder, path).run(reader, writer)
    return 0


def _report(report: Report) -> None:
    print(f"\n{REPORT}{msgspec.json.encode(report).decode(errors='replace')}", flush=True)


def _check_writable(folder: Path) -> None:
    """Create the folder, and write to it. Raises SaveError."""
    try:
        folder.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryFile(dir=folder) as file:
            file.write(os.urandom(TRIAL_BYTES))
            file.flush()
    except OSError as error:
        is_full = error.errno in (errno.ENOSPC, errno.EDQUOT)
        fix = f"{'free disk space there, or ' if is_full else ''}name another folder with --remote-folder PATH"
        raise SaveError(f"cannot write to {folder}: {error.strerror}", fix) from None


@contextlib.contextmanager
def _socket_folder() -> Iterator[Path]:
    """Provide this user's folder for agents, which the last session removes. Raises SaveError.

    It is not in the home folder, which hosts may share.
    """
    try:
        folder = Path(tempfile.gettempdir(), f"paceline-ssh-{os.geteuid()}")
        mark = _keep(folder)
    except OSError as error:
        fix = "free disk space there, or set TMPDIR there to a folder of your own"
        raise SaveError(f"cannot create a temporary folder: {error.strerror}", fix) from None
    try:
        yield folder
    finally:
        with contextlib.suppress(OSError):
            mark.unlink()
            for other in folder.glob("session.*"):
                if not psutil.pid_exists(int(other.suffix[1:])):
                    other.unlink(missing_ok=True)
            folder.rmdir()


def _keep(folder: Path) -> Path:
    """Create the folder, and an empty file that keeps another session from removing it. Raises SaveError or OSError."""
    mark = folder / f"session.{os.getpid()}"
    for _ in range(FOLDER_TRIES):
        with contextlib.suppress(FileNotFoundError):
            folder.mkdir(mode=0o700, exist_ok=True)
            status = folder.lstat()
            if not stat.S_ISDIR(status.st_mode) or status.st_uid != os.geteuid() or status.st_mode & 0o077:
                fix = "remove it, or set TMPDIR there to a folder of your own"
                raise SaveError(f"other users have access to {folder}", fix)
            mark.touch()
            return mark
    raise FileNotFoundError(errno.ENOENT, "it keeps being removed")


def _read_attach() -> Attach | None:
    """Read one line, byte by byte, because the tunnel's frames follow it. Return None if the run does not start."""
    line = bytearray()
    while not line.endswith(b"\n"):
        byte = os.read(0, 1) if select.select([0], [], [], ATTACH_S)[0] else b""
        if not byte:
            return None
        line += byte
    return msgspec.json.decode(line, type=Attach)


def _hand_over(path: Path, attach: Attach, reader: int, writer: int) -> bool:
    """Give the session to the agent at `path`, and wait while it uses it. Return False if there is no such agent."""
    with socket.socket(socket.AF_UNIX) as agent:
        agent.settimeout(HAND_OVER_S)
        try:
            agent.connect(str(path))
            socket.send_fds(agent, [str(attach.output_bytes).encode()], [reader, writer])
        except OSError:
            return False
        os.close(reader)
        os.close(writer)
        # sshd ends the session when this process exits. The agent closes the socket when it is done with the session.
        while not select.select([agent], [], [], POLL_S)[0]:
            pass
    return True


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
