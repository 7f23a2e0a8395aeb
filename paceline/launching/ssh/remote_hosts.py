"""All `hosts` of a run, as its launcher sees them."""

import contextlib
import functools
import hashlib
import logging
import os
import re
import socket
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from paceline.config.hosts import SshHost
from paceline.errors import AuthError, JobError, PacelineError
from paceline.job import Job
from paceline.launching import socket_folder
from paceline.launching.cluster.invitation import Invitation
from paceline.launching.project import offer
from paceline.launching.project.rules import printable
from paceline.launching.project.shell_words import names_in_scripts
from paceline.launching.ssh import find_python
from paceline.launching.ssh.environment import SharedEnvironment, check_named
from paceline.launching.ssh.host_driver import HostDriver
from paceline.launching.ssh.leftovers import AgentName
from paceline.launching.ssh.login import Login
from paceline.launching.ssh.messages import Attach, Ready
from paceline.links.transport.address import parse
from paceline.store.run import run_id
from paceline.utils.phrases import plural

logger = logging.getLogger(__name__)

PROJECTS = "~/paceline-projects"
CONNECT_S = 2.0

FINISH_S = 20.0
"""Once the first machine's program has finished, those on the hosts get this long to do the same."""

STOP_S = 3.0
"""The same after a failure or a stop. They hear of that by themselves, and may have an error to show."""

MAX_LOGINS = 8
"""By default, the sshd of a shared jump host refuses more than ten logins at a time."""

MIN_SILENCE_S = 4.0
"""A login takes long enough that a short `lease_s` should not cause one."""


class RemoteHosts:
    """Logs in to the job's hosts on entry, and ends their processes on exit. Without hosts, it does nothing.

    Call `start` once the run can be joined, and then `poll` regularly.

    Args:
        resume: The run folder, if the run is resumed.

    Raises:
        PacelineError: On entry, if a host cannot take part. Nothing has been started then.
    """

    def __init__(self, job: Job, resume: str = "") -> None:
        self._job = job
        self._resume = resume
        self._hosts = [SshHost.parse(text) for text in job.hosts]
        self._folder = job.remote_folder or default_folder(Path.cwd(), job.offer_project)
        self._logins: dict[SshHost, Login] = {}
        """The first logins, until their drivers take them over."""
        self._ready: dict[SshHost, Ready] = {}
        self._drivers: dict[SshHost, HostDriver] = {}
        self._project = _path_hash(Path.cwd())
        self._launch = ""
        self._live_launches: list[str] = []
        self._lock = contextlib.ExitStack()

    def __enter__(self) -> RemoteHosts:
        if not self._hosts:
            return self
        check_named(self._job.env)
        try:
            self._register_launch()
            self._log_in_to_all()
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        drivers = dict(self._drivers)
        self.close(FINISH_S if error is None else STOP_S)
        if isinstance(error, PacelineError):
            blamed = (each for host, each in drivers.items() if self._is_named_in(error.what, host))
            if advice := next(filter(None, map(HostDriver.advice, blamed)), ""):
                error.fix = f"{advice}. Otherwise, {error.fix}" if error.fix else advice

    def start(self, folder: Path, own: Invitation, advertised: Invitation) -> None:
        """Start `paceline join` on each host.

        Args:
            folder: The run folder.
            own: How this machine reaches the run.
            advertised: How others might reach it without ssh.
        """
        job = self._job
        in_scripts = names_in_scripts(job.command, offer.offered_paths(folder)) if self._logins else set()
        for host in list(self._logins):
            environment = SharedEnvironment(job.env, in_scripts)
            number = self._hosts.index(host) + 1
            attach = Attach(
                agent=str(AgentName(self._project, _short_run_id(folder), self._launch, str(number))),
                host_number=number,
                invitation=str(advertised),
                command=remote_command(job.command),
                fetches=job.offer_project,
                reconnect_s=min(job.reconnect_s, sys.float_info.max),  # JSON has no infinity.
                silence_s=min(max(job.lease_s, MIN_SILENCE_S), sys.float_info.max),
                variables=environment.at_start(),
            )
            name = re.sub(r"[^\w.@-]+", "-", host.text).strip("-")
            log_in = functools.partial(self._log_in_again, host)
            connect = functools.partial(_connect, own.address)
            driver = HostDriver(host, attach, environment, log_in, connect, folder / "log" / f"host-{name}.log")
            driver.start(self._logins.pop(host))
            self._drivers[host] = driver

    def poll(self, is_open: bool, has_trained: bool) -> PacelineError | None:
        """Tell the hosts whether the run still takes machines. Return the error of one whose first start has failed."""
        for driver in self._drivers.values():
            driver.is_wanted = is_open
            driver.has_trained = driver.has_trained or has_trained
        errors = (driver.error for driver in self._drivers.values() if driver.error is not None)
        return next(errors, None) if is_open else None

    def close(self, grace_s: float = 0.0) -> None:
        """End all remote processes. Programs that have joined get `grace_s` to end by themselves."""
        while self._logins:
            self._logins.popitem()[1].close()
        for driver in self._drivers.values():
            driver.finish(grace_s)
        for host in list(self._drivers):
            self._drivers[host].wait()
            del self._drivers[host]
        self._lock.close()

    def _register_launch(self) -> None:
        """Hold a lock by which later runs on this machine see that this one lives, and note which others do."""
        own = Path(self._lock.enter_context(socket_folder.socket_folder()))
        self._launch = own.name.removeprefix(socket_folder.PREFIX)
        locked = own.parent.glob(f"{socket_folder.PREFIX}*")  # Making ours has removed those without a lock.
        self._live_launches = [each.name.removeprefix(socket_folder.PREFIX) for each in locked]

    def _is_named_in(self, text: str, host: SshHost) -> bool:
        """The run's own messages call a host by its host name, and those about ssh as the user has typed it."""
        names = (host.text, self._ready[host].name)
        return any(re.search(rf"(?<![\w.-]){re.escape(name)}(?![\w-])", text) for name in names)

    def _log_in_to_all(self) -> None:
        """Log in to all hosts at once without prompts, and then one by one to those that need the user."""
        is_cancelled = threading.Event()
        with ThreadPoolExecutor(MAX_LOGINS) as pool:
            try:
                attempts = {host: pool.submit(self._log_in_first, host, is_cancelled) for host in self._hosts}
                for host, attempt in attempts.items():
                    try:
                        try:
                            attempt.result()  # A login has its own time limit.
                        except AuthError:
                            if not _has_terminal():
                                raise
                            self._log_in_first(host, is_cancelled, may_prompt=True)
                    except PacelineError as error:
                        raise self._with_way_around(host, error) from None
            finally:
                is_cancelled.set()
        for host in self._hosts:
            ready = self._ready[host]
            name = host.text if ready.name == host.name else f"{host.text} ({printable(ready.name)})"
            logger.info("%s runs %s in %s", name, printable(ready.python), printable(ready.folder))

    def _log_in_first(self, host: SshHost, is_cancelled: threading.Event, may_prompt: bool = False) -> None:
        run = _short_run_id(Path(self._resume)) if self._resume else ""
        script = find_python.script(self._job.remote_python, self._folder, [self._project, run, *self._live_launches])
        self._logins[host], self._ready[host] = self._log_in(host, script, is_cancelled, may_prompt)

    def _log_in_again(self, host: SshHost, is_cancelled: threading.Event) -> Login:
        script = find_python.script(self._ready[host].python, self._folder, [])
        return self._log_in(host, script, is_cancelled, may_prompt=False)[0]

    def _log_in(
        self, host: SshHost, script: str, is_cancelled: threading.Event, may_prompt: bool
    ) -> tuple[Login, Ready]:
        with contextlib.ExitStack() as on_error:
            login = on_error.enter_context(contextlib.closing(Login(host, may_prompt)))
            ready = login.wait_until_ready(script, self._job.remote_python, is_cancelled)
            on_error.pop_all()
        return login, ready

    def _with_way_around(self, host: SshHost, error: PacelineError) -> PacelineError:
        """Add how a resumed run continues without this host."""
        if not self._resume:
            return error
        others = ",".join(each.text for each in self._hosts if each != host)
        flag = f"--hosts {others}" if others else "--no-hosts"
        fix = f"{error.fix}. To continue without that host, use `paceline run --resume {self._resume} {flag}`"
        return type(error)(error.what, fix)


def check_places(job: Job, started: int) -> None:
    """Raise JobError unless the job suits the `started` copies of its program, here and on the hosts."""
    fewest = job.workers * (job.fewest_machines or job.machines)
    most = job.max_workers * job.machines
    flag = "--machines" if job.machines > 1 else "--workers"
    starts = f"this machine and --hosts {','.join(job.hosts)} start {started} copies of the program"
    if started > most:
        raise JobError(f"{starts}, but the run has only {plural(most, 'place')}", f"leave {flag} out, or raise it")
    if started < fewest and not job.listen:
        fix = f"leave {flag} out, name more hosts, or add --listen so that other machines can join"
        raise JobError(f"{starts}, but the run needs {fewest}", fix)


def default_folder(project: Path, is_sent: bool) -> str:
    """Return the folder on the hosts. A project that is not sent is expected at the same path there."""
    if not is_sent:
        return str(project)
    name = "-".join(re.findall(r"\w+", project.name[:40], re.ASCII)) or "project"
    return f"{PROJECTS}/{name}-{_path_hash(project)}"


def _path_hash(project: Path) -> str:
    return hashlib.sha256(os.fsencode(project)).hexdigest()[:8]


def _short_run_id(folder: Path) -> str:
    return run_id(folder)[:8]


def remote_command(command: list[str]) -> list[str]:
    """Replace the path of this interpreter by `python`, which means the environment that was found on the host."""
    first, *rest = command
    is_own_python = os.path.basename(first).startswith("python") and os.sep in first
    is_own_python = is_own_python and os.path.dirname(os.path.abspath(first)) == os.path.dirname(sys.executable)
    return ["python" if is_own_python else first, *rest]


def _has_terminal() -> bool:
    return os.isatty(0) and os.isatty(2)


def _connect(address: str) -> socket.socket:
    """Connect to the run's listener. The process at the tunnel's other end authenticates itself. Raises OSError."""
    _, endpoint = parse(address)
    assert isinstance(endpoint, tuple)
    return socket.create_connection(endpoint, CONNECT_S)
