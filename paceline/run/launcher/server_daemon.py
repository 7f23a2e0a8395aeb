"""Host a run's servers under an external launcher.

The daemon lives as long as rank 0's parent process, so the run survives when torchrun restarts its workers.
"""

import contextlib
import os
import signal
import socket
import struct
import sys
import threading
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec

from paceline import job as jobs
from paceline.errors import AddressError, PacelineError, ServerLost, by_name
from paceline.job import Job
from paceline.launching.cluster.cpu_binding import job_cpus
from paceline.launching.cluster.rendezvous import Rendezvous, ServedRun
from paceline.launching.cluster.requeue import Attempt
from paceline.launching.processes import control_socket
from paceline.launching.processes.interpreter import LAUNCHED, command, environment
from paceline.launching.script.loading import Script
from paceline.links import transport
from paceline.run.launcher.launcher import Launcher
from paceline.store.events import event_types as ev
from paceline.store.events.reader import last
from paceline.supervisor.child import Subprocess
from paceline.supervisor.descendants import wait_for_exit

SHUTDOWN_S = 20.0
SAVE_S = 600.0
"""The time allowed after the external launcher exits: for shutdown, or for a final checkpoint."""

RANK_VARIABLES = ("RANK", "WORLD_SIZE", "LOCAL_RANK", "MASTER_ADDR", "MASTER_PORT")
"""Hidden from the servers, which are not ranks of the external launcher."""


@dataclass(frozen=True)
class LaunchRequest:
    """The arguments that rank 0 passes on to the servers' `Launcher`."""

    job: Job
    script: Script
    argv: list[str]
    progress: bool = True
    resume: str = ""


class Task(msgspec.Struct, frozen=True):
    """A request to serve a job on the first free address of `places` until process `owner` exits."""

    job: dict[str, Any]
    script: Script
    argv: list[bytes]
    sys_path: list[str]
    places: list[str]
    token: bytes
    owner: int
    progress: bool
    resume: str
    attempt: Attempt | None
    cpus: set[int]
    """Replaces the affinity mask inherited from rank 0, if not empty."""


class Answer(msgspec.Struct, frozen=True):
    """The started run, or the error that prevented it."""

    run: ServedRun | None = None
    error: str = ""
    what: str = ""
    fix: str = ""


def start(request: LaunchRequest, discovery: Rendezvous, attempt: Attempt | None) -> ServedRun:
    """Start the daemon and return its run. Raises the launcher's start-up errors."""
    task = Task(
        jobs.to_table(request.job),
        request.script,
        [os.fsencode(word) for word in request.argv],
        request.script.search_path(sys.path),
        discovery.places,
        discovery.token,
        os.getppid(),
        request.progress,
        request.resume,
        attempt,
        job_cpus(os.environ),
    )
    ours, theirs = socket.socketpair()
    variables = {key: value for key, value in environment(threads=1).items() if os.fsdecode(key) not in RANK_VARIABLES}
    del variables[LAUNCHED.encode()]
    with ours:
        with theirs:
            Subprocess(command(__name__, str(theirs.fileno())), variables, files=[theirs.fileno()])
        control_socket.send(ours, msgspec.msgpack.encode(task))
        try:
            answer = msgspec.msgpack.decode(control_socket.receive(ours)[0], type=Answer)
        except EOFError, OSError:
            raise ServerLost("the server daemon exited during start-up", "see its output above") from None
    if answer.run is None:
        raise by_name(answer.error)(answer.what, answer.fix)
    return answer.run


def find() -> ServedRun | None:
    """Return the run of an existing daemon that belongs to this process's parent, if any."""
    with socket.socket(socket.AF_UNIX) as sock:
        try:
            sock.connect(_socket_name(os.getppid()))
            return (
                msgspec.msgpack.decode(control_socket.receive(sock)[0], type=ServedRun) if _is_same_user(sock) else None
            )
        except EOFError, OSError:
            return None


def _answer_lookups(run: ServedRun, owner: int) -> None:
    """Answer `find` for as long as this process lives."""
    with socket.socket(socket.AF_UNIX) as listener, contextlib.suppress(OSError):
        listener.bind(_socket_name(owner))
        listener.listen()
        while True:
            sock, _ = listener.accept()
            with sock:
                if _is_same_user(sock):
                    control_socket.send(sock, msgspec.msgpack.encode(run))


def _socket_name(owner: int) -> str:
    """Return an abstract socket name (Linux only), which disappears with its process."""
    return f"\0paceline-{os.getuid()}-{owner}"


def _is_same_user(sock: socket.socket) -> bool:
    if not hasattr(socket, "SO_PEERCRED"):
        return False
    credentials = sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, struct.calcsize("3i"))
    return bool(struct.unpack("3i", credentials)[1] == os.getuid())


def wait_for_outcome(run: ServedRun) -> None:
    """Wait for a local run to end, and raise its error if it failed."""
    wait_for_exit(run.pid)
    end = last(Path(run.folder) / "events" / "launcher.jsonl", ev.End)
    if end is None:
        raise ServerLost(f"the server daemon {run.pid} was killed", f"see {run.folder}; start the run again")
    if end.error is not None:
        raise by_name(end.type)(end.error)


def send_signal(run: ServedRun, number: int) -> None:
    """Signal a run of this host. SIGINT ends it as Ctrl-C does, and SIGTERM lets it save a checkpoint first."""
    with contextlib.suppress(ProcessLookupError):
        os.kill(run.pid, number)


def main(control: socket.socket) -> int:
    """Serve the requested run, and return the exit code."""
    task = msgspec.msgpack.decode(control_socket.receive(control)[0], type=Task)
    if hasattr(os, "sched_setaffinity") and task.cpus:
        with contextlib.suppress(OSError):
            os.sched_setaffinity(0, task.cpus)
    within_s = SAVE_S if any(jobs.job(**task.job).saves) else SHUTDOWN_S
    threading.Thread(target=_exit_with, args=(task.owner, within_s), daemon=True, name="owner").start()
    sys.path[:] = task.sys_path

    def answer(reply: Answer) -> None:
        with contextlib.suppress(OSError):  # Rank 0 may have died, but other ranks can still join.
            control_socket.send(control, msgspec.msgpack.encode(reply))

    def on_ready(launcher: Launcher) -> None:
        run = ServedRun(launcher.invitation, str(launcher.folder), os.getpid(), transport.host())
        threading.Thread(target=_answer_lookups, args=(run, task.owner), daemon=True, name="lookup").start()
        answer(Answer(run))

    argv = [os.fsdecode(word) for word in task.argv]
    for attempt, address in enumerate(task.places):
        job = jobs.job(jobs.job(**task.job), listen=address)
        resume = Path(task.resume) if task.resume else None
        launcher = Launcher(
            job, task.script, argv, task.progress, 0, job.start_s, on_ready, resume, task.token, attempt=task.attempt
        )
        try:
            launcher.run()
        except PacelineError as error:
            if isinstance(error, AddressError) and not launcher.invitation and attempt < len(task.places) - 1:
                continue  # The port is in use.
            answer(Answer(None, type(error).__name__, error.what, error.fix))
            return error.exit_code
        return 0
    return 0


def _exit_with(owner: int, within_s: float) -> None:
    """Stop the run when the external launcher exits."""
    wait_for_exit(owner)
    os.kill(os.getpid(), signal.SIGTERM)
    time.sleep(within_s)
    os._exit(1)


if __name__ == "__main__":
    sys.exit(main(socket.socket(fileno=int(sys.argv[1]))))
