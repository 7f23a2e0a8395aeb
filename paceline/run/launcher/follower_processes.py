"""Start the followers of a worker that joined by itself, by running its command again on the same host."""

import atexit
import os
import sys
from collections.abc import Callable, Mapping, Sequence

from paceline.errors import ScriptError
from paceline.launching.processes.interpreter import FOLLOWER
from paceline.run.launcher import joined_ranks
from paceline.run.launcher.joined_worker import JoinedRank
from paceline.split.ranks.group import RankGroup
from paceline.supervisor.child import DEVNULL, Child, Subprocess
from paceline.supervisor.lifeline import die_with_parent
from paceline.supervisor.output import Output
from paceline.supervisor.supervisor import Supervisor

EXIT_S = 30.0
EXIT_AFTER_FAILURE_S = 1.0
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


def repeat_command(environment: Mapping[str, str], inherited: Sequence[int], errors: Output | None = None) -> Child:
    """Start this process's command again, without its stdin and stdout, and with these file descriptors."""
    return Subprocess([sys.executable, *sys.orig_argv[1:]], environment, files=inherited, output=errors, stdout=DEVNULL)


class FollowerProcesses:
    """A leader's child processes. They share its stderr, and their stdout, which would repeat its own, is dropped.

    They also get the file descriptors `inherited`.
    """

    def __init__(self, invited: str, environment: Mapping[str, str], inherited: Sequence[int] = ()) -> None:
        self._inherited = inherited
        self._invited = invited
        self._environment = environment
        self._owner = os.getpid()
        self._supervisor = Supervisor[int, Child]()

    def start(self, key: str, group: RankGroup) -> Callable[[], None]:
        """Implement `StartFollowers`."""
        if not runs_from_file():
            what = f"join() must run its script again for each of {group.links.size} ranks, but there is no script file"
            raise ScriptError(what, "put the train function in a file, and run `paceline join script.py:train`")
        atexit.register(self._stop, EXIT_S)
        group.cleanup.callback(lambda: self._stop(EXIT_AFTER_FAILURE_S) if group.links.failure.error else None)
        for rank in range(1, group.links.size):
            environment = {**self._environment, FOLLOWER: f"{rank} {key} {self._invited}"}
            self._supervisor.add(rank, repeat_command(environment, self._inherited))
        return self._check

    def _check(self) -> None:
        for rank, _, code in self._supervisor.poll():
            what = f"rank {rank} of this worker ended with code {code} before it joined"
            raise ScriptError(what, "every rank runs the same command: call join() before any chdir() or input()")

    def _stop(self, grace_s: float) -> None:
        if os.getpid() == self._owner:
            self._supervisor.close(grace_s)
