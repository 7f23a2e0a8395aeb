"""Start the followers of a worker that joined by itself, by running its command again on the same host."""

import atexit
import contextlib
import os
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence

from paceline.errors import ScriptError
from paceline.launching.processes.interpreter import FOLLOWER
from paceline.launching.processes.setup import die_with_parent
from paceline.run.launcher import joined_ranks
from paceline.run.launcher.joined_worker import JoinedRank
from paceline.split.ranks.group import RankGroup

EXIT_S, EXIT_AFTER_FAILURE_S = 30.0, 1.0
"""The leader waits this long for its followers to exit, and then kills them."""


def follow_parent() -> JoinedRank | None:
    """Join the worker whose leader started this process. Return None if no leader did."""
    if FOLLOWER not in os.environ:
        return None
    die_with_parent()
    rank, key, invited = os.environ.pop(FOLLOWER).split(" ", 2)
    return joined_ranks.follow(invited, key, int(rank))


def runs_from_file() -> bool:
    """Return whether this program can be run again, unlike a notebook or an interactive session."""
    return not hasattr(sys, "ps1") and os.path.isfile(getattr(sys.modules["__main__"], "__file__", ""))


def repeat_command(
    environment: Mapping[str, str], inherited: Sequence[int], stderr: int | None = None
) -> subprocess.Popen[bytes]:
    """Start this process's command again, without its stdin and stdout, and with these file descriptors."""
    return subprocess.Popen(
        [sys.executable, *sys.orig_argv[1:]],
        env=environment,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        stderr=stderr,
        pass_fds=inherited,
        start_new_session=True,  # Ctrl-C reaches only this process.
    )


class FollowerProcesses:
    """A leader's child processes. They share its stderr, and their stdout, which would repeat its own, is dropped.

    They also get the file descriptors `inherited`.
    """

    def __init__(self, invited: str, environment: Mapping[str, str], inherited: Sequence[int] = ()) -> None:
        self._inherited = inherited
        self._invited, self._environment, self._owner = invited, environment, os.getpid()
        self._children: dict[int, subprocess.Popen[bytes]] = {}

    def start(self, key: str, group: RankGroup) -> Callable[[], None]:
        """Implement `StartFollowers`."""
        if not runs_from_file():
            what = f"join() must run its script again for each of {group.links.size} ranks, but there is no script file"
            raise ScriptError(what, "put the train function in a file, and run `paceline join script.py:train`")
        atexit.register(self._stop, EXIT_S)
        group.cleanup.callback(lambda: self._stop(EXIT_AFTER_FAILURE_S) if group.links.failure.error else None)
        for rank in range(1, group.links.size):
            environment = {**self._environment, FOLLOWER: f"{rank} {key} {self._invited}"}
            self._children[rank] = repeat_command(environment, self._inherited)
        return self._check

    def _check(self) -> None:
        for rank, child in self._children.items():
            if child.poll() is not None:
                what = f"rank {rank} of this worker ended with code {child.returncode} before it joined"
                raise ScriptError(what, "every rank runs the same command: call join() before any chdir() or input()")

    def _stop(self, grace_s: float) -> None:
        if os.getpid() != self._owner:
            return
        deadline_s = time.monotonic() + grace_s
        for child in self._children.values():
            with contextlib.suppress(subprocess.TimeoutExpired):
                child.wait(max(0.0, deadline_s - time.monotonic()))
            child.kill()
            child.wait(EXIT_S)
