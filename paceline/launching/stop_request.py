"""`paceline stop`: ask a launcher to end its run, through a file in the run folder.

A file reaches a launcher in any thread, and on another host with the same storage. A signal would need a process id.
A detached `paceline join` has no run folder, so its log stands for it, and it gets SIGTERM.
"""

import contextlib
import os
import signal
import time
from collections.abc import Iterator
from pathlib import Path

from paceline.errors import JobError, TimedOut
from paceline.launching import detach
from paceline.store import folder_lock
from paceline.store.events import event_types as ev
from paceline.store.events.reader import last

FILE = "stop"
POLL_S = 0.1


@contextlib.contextmanager
def accepting(folder: Path) -> Iterator[None]:
    """Keep a request from outliving the launcher that it was meant for."""
    _withdraw(folder)
    try:
        yield
    finally:
        _withdraw(folder)


def is_made(folder: Path) -> bool:
    """Return whether someone has asked the run to stop."""
    return os.path.exists(folder / FILE)  # Unlike `Path.exists`, this outlasts a brief fault of a network file system.


def running(folder: str, runs: Path = Path("runs")) -> Path:
    """Return the given path, the only live run in `runs`, or else its only joiner's log. Raises JobError."""
    live = [job.parent for job in sorted(runs.glob("*/job.toml")) if folder_lock.holder(job.parent)]
    live = live or [log for log in sorted(runs.glob("join-*.log")) if detach.process_of(log)]
    names = f"one of {', '.join(map(str, live))}" if live else "its folder, runs/NAME"
    if not folder:
        if len(live) != 1:
            raise JobError(f"{len(live) or 'no'} runs in {runs} are training", f"name the run to stop: {names}")
        return live[0]
    if Path(folder).is_file() and Path(folder).match("join-*.log"):
        return Path(folder)
    if not (found := next((each for each in (Path(folder), runs / folder) if (each / "job.toml").is_file()), None)):
        raise JobError(f"{folder} is not the folder of a `paceline serve` or `paceline train` run", f"give {names}")
    return found


def stop(folder: Path, wait_s: float) -> str:
    """End the run, wait until its launcher has exited, and return its outcome. Raises JobError or TimedOut."""
    if folder.is_file():
        return _stop_joiner(folder, wait_s)
    was_running = bool(folder_lock.holder(folder))
    deadline_s = time.monotonic() + wait_s
    while holder := folder_lock.holder(folder):
        try:
            (folder / FILE).touch()  # It is repeated, because a launcher that is only starting removes the file.
        except OSError as error:
            raise JobError(f"cannot write {folder / FILE}: {error.strerror}", "run this as the run's user") from None
        if time.monotonic() > deadline_s:
            fix = f"it goes on stopping; wait longer with --wait-s, or end {holder} with SIGTERM"
            raise TimedOut(f"{folder} has not ended within {wait_s:g} s", fix)
        time.sleep(POLL_S)
    _withdraw(folder)
    end = last(folder / "events" / "launcher.jsonl", ev.End)
    outcome = "it was killed" if end is None else end.error or f"its status is {end.status}"
    return outcome if was_running else f"{folder} is not running: {outcome}"


def _stop_joiner(log: Path, wait_s: float) -> str:
    if (pid := detach.process_of(log)) is None:
        return f"the process of {log} is not running on this host"
    try:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGTERM)
    except PermissionError:
        raise JobError(f"process {pid} belongs to another user", "run this as that user") from None
    deadline_s = time.monotonic() + wait_s
    while detach.process_of(log):
        if time.monotonic() > deadline_s:
            raise TimedOut(f"process {pid} has not left within {wait_s:g} s", f"it goes on stopping; see {log}")
        time.sleep(POLL_S)
    return f"process {pid} has left its run. To end the run itself, use `paceline stop` on the serving machine"


def _withdraw(folder: Path) -> None:
    with contextlib.suppress(OSError):
        (folder / FILE).unlink()
