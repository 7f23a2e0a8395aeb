"""All `hosts` of a run, as its launcher sees them."""

import contextlib
import functools
import logging
import os
import re
import socket
import sys
from collections.abc import Sequence
from pathlib import Path

from paceline.config.hosts import SshHost
from paceline.config.validation import RANGES
from paceline.errors import CheckFailed, DataError, JobError, PacelineError
from paceline.job import Job
from paceline.launching import socket_folder
from paceline.launching.cluster.invitation import Invitation
from paceline.launching.machine_options import count_gpus
from paceline.launching.program import host_gpus
from paceline.launching.project import offer
from paceline.launching.project.rules import printable
from paceline.launching.project.shell_words import names_in_scripts
from paceline.launching.ssh.advice import Advice
from paceline.launching.ssh.environment import SharedEnvironment, check_named
from paceline.launching.ssh.folders import path_hash
from paceline.launching.ssh.host_driver import HostDriver
from paceline.launching.ssh.leftovers import AgentName
from paceline.launching.ssh.messages import Attach
from paceline.launching.ssh.preparation import Preparation, PreparedHost
from paceline.launching.ssh.route import Route, for_all
from paceline.links.transport.address import parse
from paceline.store.run import run_id
from paceline.utils.phrases import plural

logger = logging.getLogger(__name__)

CONNECT_S = 2.0
OTHER_MACHINE = re.compile(r"((?:machine|worker|rank) [1-9]\d*)")
MAX_COPIES = int(RANGES["machines"][1])

FINISH_S = 20.0
"""Once the first machine's program has finished, those on the hosts get this long to do the same."""

STOP_S = 3.0
"""The same after a failure or a stop. They hear of that by themselves, and may have an error to show."""

MIN_SILENCE_S = 4.0
"""A login takes long enough that a short `lease_s` should not cause one."""


class RemoteHosts:
    """Prepares the job's hosts on entry, and ends their processes on exit. Without hosts, it does nothing.

    Call `start` once the run can be joined, and then `poll` regularly.

    Args:
        resume: The run folder, if the run is resumed.
        logs: The folder for the hosts' output, in place of the run's.

    Attributes:
        copies: How many copies of the program each host starts. It is one, unless `use_gpus` has found more.

    Raises:
        PacelineError: On entry, if a host cannot take part. Nothing has been started then.
    """

    def __init__(self, job: Job, resume: str = "", logs: Path | None = None) -> None:
        self.copies: Sequence[int] = [1] * len(job.hosts)
        self._job = job
        self._resume = resume
        self._logs = logs
        self._hosts = [SshHost.parse(text) for text in job.hosts]
        self._prepared: dict[SshHost, PreparedHost] = {}
        self._drivers: dict[SshHost, HostDriver] = {}
        self._python_path: list[str] = []
        self._project = path_hash(Path.cwd())
        self._launch = ""
        self._live_launches: list[str] = []
        self._lock = contextlib.ExitStack()

    def __enter__(self) -> RemoteHosts:
        if not self._hosts:
            return self
        check_named(self._job.env)
        try:
            self._register_launch()
            self._prepare_all()
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        self.close(FINISH_S if error is None else STOP_S)
        if isinstance(error, PacelineError):
            self.add_advice(error)

    def use_gpus(self, own: int | None, places: int | None, gpus_per_copy: int = 1) -> int:
        """Give each GPU a copy of the program, here and on the hosts. Return the number of copies here.

        Args:
            own: The number here, if the user has given it.
            places: The most copies that the run takes, if the user has limited them. They are spread evenly.
        """
        gpus = [own or count_gpus(), *(self._prepared[host].ready.devices for host in self._hosts)]
        limit = self._job.remote_devices or MAX_COPIES
        if host_gpus.VISIBLE in self._job.env:  # The hosts have counted without it.
            limit = min(limit, host_gpus.count_visible())
        allowed = [gpus[0], *(min(count, limit) for count in gpus[1:])]
        most = [max(1, count // gpus_per_copy) for count in allowed]
        counts = spread([own or 1, *self.copies], [own or most[0], *most[1:]], places or MAX_COPIES)
        if max(gpus) > 1:
            names = ["this machine", *(host.text for host in self._hosts)]
            uses = zip(names, counts, gpus, strict=True)
            said = [f"{min(count * gpus_per_copy, has)} of {has} on {name}" for name, count, has in uses if has > 1]
            logger.info("GPUs that train: %s", ", ".join(said))
        self.copies = counts[1:]
        return counts[0]

    def add_advice(self, error: PacelineError) -> None:
        """Put a fix before the error's own if its cause may be something that a host lacks."""
        blamed = [driver for host, driver in self._drivers.items() if self._is_named_in(error.what, host)]
        if not blamed and (number := OTHER_MACHINE.match(error.what)):  # Only its output tells which host that is.
            blamed = [driver for driver in self._drivers.values() if driver.has_traceback]
            if len(blamed) == 1:
                error.fix = error.fix.replace(f"the output of {number[1]}", str(blamed[0].log))
        suspects = blamed or (self._drivers.values() if isinstance(error, CheckFailed | DataError) else ())
        if advice := next(filter(None, (each.advice(error.what, is_blamed=bool(blamed)) for each in suspects)), ""):
            error.fix = f"{advice}. Otherwise, {error.fix}" if error.fix else advice

    def start(self, folder: Path, own: Invitation, advertised: Invitation) -> None:
        """Start `paceline join` on each host. Only the first call counts.

        Args:
            folder: The run folder.
            own: How this machine reaches the run.
            advertised: How others might reach it without ssh.
        """
        if self._drivers or not self._hosts:
            return
        job = self._job
        listing = offer.load(folder)
        in_scripts = names_in_scripts(job.command, [file.path for file in listing.files] if listing else [])
        for number, (host, copies) in enumerate(zip(self._hosts, self.copies, strict=True), 1):
            prepared = self._prepared[host]
            environment = SharedEnvironment(job.env, in_scripts, self._python_path)
            attach = Attach(
                agent=str(AgentName(self._project, _short_run_id(folder), self._launch, str(number))),
                host_number=number,
                invitation=str(advertised),
                command=remote_command(job.command),
                devices=copies,
                fetches=job.offer_project,
                reconnect_s=min(job.reconnect_s, sys.float_info.max),  # JSON has no infinity.
                silence_s=min(max(job.lease_s, MIN_SILENCE_S), sys.float_info.max),
                variables=environment.at_start(),
            )
            name = re.sub(r"[^\w.@-]+", "-", host.text).strip("-")
            log = (self._logs or folder / "log") / f"host-{name}.log"
            advice = Advice(job, host.text, prepared.ready, listing, folder)
            driver = HostDriver(prepared, attach, environment, advice, functools.partial(_connect, own.address), log)
            driver.start()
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
        for host, prepared in self._prepared.items():
            if host not in self._drivers:
                prepared.login.close()
        for driver in self._drivers.values():
            driver.finish(grace_s)
        for driver in self._drivers.values():
            driver.wait()
        self._lock.close()

    def _register_launch(self) -> None:
        """Hold a lock by which later runs on this machine see that this one lives, and note which others do."""
        own = Path(self._lock.enter_context(socket_folder.socket_folder()))
        self._launch = own.name.removeprefix(socket_folder.PREFIX)
        locked = own.parent.glob(f"{socket_folder.PREFIX}*")  # Making ours has removed those without a lock.
        self._live_launches = [each.name.removeprefix(socket_folder.PREFIX) for each in locked]

    def _is_named_in(self, text: str, host: SshHost) -> bool:
        """The run's own messages call a host by its host name, and those about ssh as the user has typed it."""
        names = (host.text, self._prepared[host].ready.name)
        return any(re.search(rf"(?<![\w.-]){re.escape(name)}(?![\w-])", text) for name in names)

    def _prepare_all(self) -> None:
        run = _short_run_id(Path(self._resume)) if self._resume else ""
        preparation = Preparation(self._job, [self._project, run, *self._live_launches])
        self._python_path = preparation.inventory.project_folders() if preparation.inventory else []

        def prepare(route: Route) -> None:
            host = route.host
            try:
                self._prepared[host] = prepared = preparation.log_in(route)
                ready = prepared.ready
                name = host.text if ready.name == host.name else f"{host.text} ({printable(ready.name)})"
                logger.info("%s runs %s in %s", name, printable(ready.python), printable(ready.folder))
                preparation.send_data(prepared)
            except PacelineError as error:
                raise self._with_way_around(host, error) from None

        routes = [Route(host, self._job.reconnect_s) for host in self._hosts]
        for_all(routes, prepare)
        for_all(routes, lambda route: self._prepared[route.host].refresh())

    def _with_way_around(self, host: SshHost, error: PacelineError) -> PacelineError:
        """Add how a resumed run continues without this host."""
        if not self._resume:
            return error
        others = ",".join(each.text for each in self._hosts if each != host)
        flag = f"--hosts {others}" if others else "--no-hosts"
        fix = f"{error.fix}. To continue without that host, use `paceline run --resume {self._resume} {flag}`"
        return type(error)(error.what, fix)


def spread(fewest: Sequence[int], most: Sequence[int], places: int) -> list[int]:
    """Return how many of the `places` each machine fills, between its `fewest` and its `most`.

    >>> spread([1, 1], [2, 8], 64), spread([1, 1], [2, 8], 3), spread([1, 1, 1], [1, 4, 4], 6)
    ([2, 8], [2, 1], [1, 3, 2])
    """
    counts = list(fewest)
    while sum(counts) < places and (roomy := [index for index, count in enumerate(counts) if count < most[index]]):
        counts[min(roomy, key=counts.__getitem__)] += 1
    return counts


def check_places(job: Job, started: int, may_grow: bool = False) -> None:
    """Raise JobError unless the job suits the `started` copies of its program, here and on the hosts.

    Args:
        may_grow: Whether the GPUs have yet to be counted.
    """
    fewest = job.workers * (job.fewest_machines or job.machines)
    most = job.max_workers * job.machines
    flag = "--machines" if job.machines > 1 else "--workers"
    starts = f"this machine and --hosts {','.join(job.hosts)} start {started} copies of the program"
    if started > most:
        raise JobError(f"{starts}, but the run has only {plural(most, 'place')}", f"leave {flag} out, or raise it")
    if started < fewest and not (job.listen or may_grow):
        fix = "ask for fewer, name more hosts, or add --listen so that other machines can join"
        raise JobError(f"{starts}, one for each GPU, but the run needs {fewest}", fix)


def _short_run_id(folder: Path) -> str:
    return run_id(folder)[:8]


def remote_command(command: list[str]) -> list[str]:
    """Replace the path of this interpreter by `python`, which means the environment that was found on the host."""
    first, *rest = command
    is_own_python = os.path.basename(first).startswith("python") and os.sep in first
    is_own_python = is_own_python and os.path.dirname(os.path.abspath(first)) == os.path.dirname(sys.executable)
    return ["python" if is_own_python else first, *rest]


def _connect(address: str) -> socket.socket:
    """Connect to the run's listener. The process at the tunnel's other end authenticates itself. Raises OSError."""
    _, endpoint = parse(address)
    assert isinstance(endpoint, tuple)
    return socket.create_connection(endpoint, CONNECT_S)
