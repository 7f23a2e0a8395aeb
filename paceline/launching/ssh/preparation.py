"""Bring a host to the point where it can start the program: find or build its environment, and send the data."""

import functools
import logging
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from threading import Lock

from paceline._version import __version__
from paceline.errors import VersionError
from paceline.job import Job
from paceline.launching.project.rules import printable
from paceline.launching.ssh import failures, find_python, folders
from paceline.launching.ssh.login import Login
from paceline.launching.ssh.messages import Found, Ready
from paceline.launching.ssh.route import Route
from paceline.launching.ssh.setup.data import Data
from paceline.launching.ssh.setup.packages import Inventory

logger = logging.getLogger(__name__)


class PreparedHost:
    """A host whose session waits for `Attach`. The owner closes the `login`."""

    def __init__(self, route: Route, login: Login, ready: Ready) -> None:
        self.route = route
        self.login = login
        self.ready = ready

    def log_in_again(self) -> Login:
        """Try once, and without a prompt, to start another session. Raises PacelineError."""
        return self.route.open_once(self._start_session)[0]

    def refresh(self) -> None:
        """Replace the login if the link was cut while it waited. Raises PacelineError."""
        if self.route.has_dropped:
            login, _ = self.route.open(self._start_session)
            self.login.close()
            self.login = login

    def _start_session(self, login: Login) -> None:
        found = find_python.start_session(find_python.in_python(self.ready.python, self.ready.folder, []), login)
        if not isinstance(found, Ready):
            raise failures.environment_error(self.route.host, self.ready.python, found)


class Preparation:
    """What all hosts of a job need. Each host may call its methods in a thread of its own.

    Args:
        arguments: Those of `session.py` at a first login.

    Attributes:
        inventory: This machine's packages, unless the job has a `remote_python`.

    Raises:
        JobError: The files of `send` cannot be sent.
    """

    def __init__(self, job: Job, arguments: Sequence[str]) -> None:
        self.inventory = None if job.remote_python else Inventory(Path.cwd())
        self._job = job
        self._arguments = arguments
        self._folder = folders.remote_folder(job, Path.cwd())
        self._software = folders.software_folder(job.remote_folder)
        self._data = Data(job.send) if job.send else None
        self._folder_locks = defaultdict[int, Lock](Lock)

    def log_in(self, route: Route) -> PreparedHost:
        """Start a session in an environment that fits, which is built if need be. Raises PacelineError."""
        if (inventory := self.inventory) is None:
            return self._log_in_to(route, self._job.remote_python)
        text = find_python.anywhere(self._software, inventory.identity, inventory.wanted, self._folder, self._arguments)
        found = _open(route, text)
        if isinstance(found, PreparedHost):
            return found
        unlike = next((each for each in found if each.version == __version__ and each.difference), None)
        if unlike is not None:
            python = printable(unlike.python)
            said = f"{python} on {route.host.text} has {printable(unlike.difference)}"
            logger.info("%s. To use it all the same, add --remote-python %s", said, python)
        from paceline.launching.ssh.setup.builder import Builder  # Most runs start sooner without it.

        Builder(route, self._software, inventory, self._job.env).build()
        if not isinstance(found := _open(route, text), PreparedHost):
            what = f"the environment that was built on {route.host.text} has vanished"
            raise VersionError(what, "start the run again")
        return found

    def send_data(self, host: PreparedHost) -> None:
        """Send the files of `send`. Hosts that share a disk take turns. Raises PacelineError."""
        if self._data is not None:
            with self._folder_locks[host.ready.folder_id]:
                self._data.send(host.route, host.ready.folder, self._software)

    def _log_in_to(self, route: Route, python: str) -> PreparedHost:
        found = _open(route, find_python.in_python(python, self._folder, self._arguments))
        if not isinstance(found, PreparedHost):
            raise failures.environment_error(route.host, python, found)
        return found


def _open(route: Route, script: str) -> PreparedHost | list[Found]:
    login, found = route.open(functools.partial(find_python.start_session, script))
    if isinstance(found, Ready):
        return PreparedHost(route, login, found)
    login.close()
    return found
