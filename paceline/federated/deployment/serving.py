"""`paceline.federated.serve()`: start or resume a federation's server."""

import contextlib
import logging
import math
import os
import shlex
import threading
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from msgspec.structs import fields, replace

from paceline.config.values import convert
from paceline.errors import JobError, Suspended, TimedOut, TrainError
from paceline.federated.deployment import enrolment as enrolments
from paceline.federated.deployment import keys
from paceline.federated.deployment.enrolment import Enrolment
from paceline.federated.deployment.server_driver import ServerDriver
from paceline.federated.report import FederatedRun, Progress
from paceline.federated.run_folder import RunFolder
from paceline.federated.settings import Settings
from paceline.launching.processes.exit_codes import use_exit_codes
from paceline.launching.script.loading import stop_loading
from paceline.train.data.loader_signals import protecting_helpers
from paceline.utils import signals

logger = logging.getLogger(__name__)

SIGNAL_POLL_S = 0.05


class Federation:
    """The handle of a server that runs in a thread. As a context manager, it suspends an unfinished run at the end.

    Attributes:
        folder: The run folder, which `add_site`, `list_sites` and `revoke_site` take.
        address: The HOST:PORT in new key files, with commas between several.
    """

    def __init__(self, driver: ServerDriver, folder: Path, address: str, resources: contextlib.ExitStack) -> None:
        self.folder = folder
        self.address = address
        self._driver = driver
        self._ended = threading.Event()
        self._error: Exception | None = None
        threading.Thread(target=self._run, args=(resources,), name="paceline-federation", daemon=True).start()

    def key(self, name: str) -> Path:
        """Return the path to which a site's key file was written."""
        return keys.key_file(keys.enrolment_of(self.folder), name)

    def wait(self, timeout_s: float | None = None) -> FederatedRun:
        """Wait for the end of the run. SIGTERM and Ctrl-C suspend it.

        Args:
            timeout_s: The longest time to wait.

        Returns:
            The finished run.

        Raises:
            Suspended: The run was suspended, and can be resumed.
            TimedOut: The run is still going on, or the server has stopped because too few sites were connected.
            TrainError: The run has paused, because the check has failed or a round cannot be applied.
            SaveError: The run folder cannot be written.
        """
        server = self._driver.server
        fix = f"continue with paceline federate serve --resume {shlex.quote(str(self.folder))}"
        use_exit_codes()
        try:
            self._wait_for_end(math.inf if timeout_s is None else timeout_s)
        except KeyboardInterrupt:
            self.suspend()
            raise KeyboardInterrupt(fix) from None
        if self._error is not None:
            raise self._error
        if not server.done:
            raise Suspended(f"the federation was suspended after round {server.state.round}", fix)
        if server.failure:
            raise TrainError(server.failure.rstrip(), f"{server.fix}; then {fix}")
        return FederatedRun(self.folder)

    def _wait_for_end(self, timeout_s: float) -> None:
        """Suspend the run at SIGTERM. Each closed round is on disk already."""
        received = signals.EventQueue[bool]()
        until_s = time.monotonic() + timeout_s
        with protecting_helpers(), received.polling(signals.SIGTERM, True, may_interrupt=False):
            while not self._ended.wait(min(timeout_s, SIGNAL_POLL_S)):
                if received.get():
                    self._driver.loop.stop()
                if time.monotonic() >= until_s:
                    raise TimedOut(f"the federation has not ended within {timeout_s:g} s", "wait again, or stop it")

    def stop(self) -> None:
        """End the run early, and deliver the model of the last closed round to the connected sites."""
        self._driver.finish()
        self._ended.wait()

    def suspend(self) -> None:
        """Shut the server down without ending the run. The sites wait for it to resume."""
        self._driver.loop.stop()
        self._ended.wait()

    def __enter__(self) -> Federation:
        return self

    def __exit__(self, *_: object) -> None:
        self.suspend()

    def _run(self, resources: contextlib.ExitStack) -> None:
        try:
            with resources:
                self._driver.run()
        except Exception as error:
            self._error = error
        finally:
            self._ended.set()


def serve(
    *,
    enrolment: str | os.PathLike[str] = "",
    sites: Sequence[str] | str = (),
    listen: str = "",
    advertise: str = "",
    resume: str | os.PathLike[str] = "",
    lease_s: float | str | None = None,
    timeout_s: float | str | None = None,
    max_model_bytes: int | str | None = None,
    progress: bool = True,
    **settings: Any,
) -> Federation:
    """Start a federation's server in the background. It needs neither the script nor any data.

    Args:
        enrolment: The folder of `enrol`, or an earlier study's run folder, whose address, keys and privacy ledgers
            this study uses. By default the study makes new keys.
        sites: With `enrolment`, the sites that take part; by default all. Otherwise names to create key files for,
            unless the run knows them. Their number is the default of `clients`.
        listen: HOST:PORT to listen on, such as "0.0.0.0:7000". By default only this host can join.
        advertise: What sites dial, as HOST or HOST:PORT with commas. By default, all addresses that `listen` covers.
        resume: A run folder to continue, with its settings, address, enrolment and sites.
        lease_s: The silence after which either side gives up a link; by default 120 s.
        timeout_s: The longest wait for enough sites to connect, or for a site's answer beyond `deadline_s`; by
            default 1 hour.
        max_model_bytes: The largest initial model that a site may send; by default 16 GB.
        progress: Print rounds, metrics and ε to stderr.
        **settings: Fields of `Settings`, such as `rounds` and `algorithm`. `args` and `schedule` go to the sites
            that allow them. `script` selects one of the scripts that a lasting site has listed. With `enrolment`,
            `args` or `schedule`, `check` is true unless you give it.

    Returns:
        The server's handle. Call its `wait`, because the server ends with this process.

    Raises:
        JobError: A setting or name is invalid, or the run folder or enrolment is in use.
        AddressError: The server cannot listen on that address.
    """
    stop_loading()
    names = keys.parse_names(sites)
    if settings.get("argv"):
        raise JobError("the server got `argv`", "each site chooses its script's command line; `args` can be sent")
    if not resume and (enrolment or settings.get("args") or settings.get("schedule")):
        settings.setdefault("check", True)
    if "args" in settings:
        is_optional = settings.get("check", True) is None
        settings["args"] = _sendable(convert("args", dict[str, Any], settings["args"]), is_optional)
    changes = _checked_limits(lease_s=lease_s, timeout_s=timeout_s, max_model_bytes=max_model_bytes)
    run = Path(resume).expanduser().absolute() if resume else None
    record = _shared_enrolment(run, enrolment, names)
    with contextlib.ExitStack() as resources:
        if record:
            keys.require_server_folder(home := Path(record.enrolment))
            resources.enter_context(enrolments.reserved(home))
            shared = Enrolment(home, record.sites)
            shared.require(names)
            saved = replace(keys.read_credentials(home), **record.changes)
            if names or not run:
                settings = {"clients": len(shared.participants()) or Settings.clients} | settings
        elif run:
            keys.require_server_folder(run)
            with enrolments.reserved(run):  # This names a later study that is using the run's keys and port.
                saved = keys.read_credentials(run)
        else:
            saved = enrolments.new_credentials()
            settings = {"clients": len(names) or Settings.clients} | settings
        listener, credentials = enrolments.listen_on(replace(saved, **changes), listen, advertise)
        resources.enter_context(listener)
        opened = RunFolder.reopen(run, True, **settings) if run else RunFolder.create(Settings.from_table(settings))
        folder = resources.enter_context(opened)
        logger.info("serving %s at %s; expected sites: %d", folder.path, credentials.address, folder.settings.clients)
        if record:
            changes |= {"listen": credentials.listen, "address": credentials.address} if listen or advertise else {}
            keys.write(folder.path / keys.STUDY, replace(record, changes=record.changes | changes))
        used = shared if record else _enrol_in(folder.path, credentials, names)
        _note_last_study(used.folder, folder.path)
        _announce(folder.settings, used, is_new=not run)
        if progress:
            folder.listeners.append(Progress(folder.settings))
        driver = ServerDriver(folder, listener, credentials, used)
        return Federation(driver, folder.path, credentials.address, resources.pop_all())


def _sendable(args: dict[str, Any], is_optional: bool) -> dict[str, Any]:
    """Return the arguments that can be sent. Raises JobError for any other, unless the study can do without it."""
    sendable = {}
    for name, value in args.items():
        try:
            _check_args(value, f"args.{name}")
            sendable[name] = value
        except JobError as error:
            if not is_optional:
                raise
            logger.warning("%s, so sites run without it; %s", error.what, error.fix)
    return sendable


def _check_args(value: Any, name: str) -> None:
    """Raise JobError for a value that would change on its way to a site, or be lost in a resume."""
    if isinstance(value, dict) and all(type(key) is str for key in value):
        for key, each in value.items():
            _check_args(each, f"{name}.{key}")
    elif isinstance(value, list | tuple):
        for each in value:
            _check_args(each, name)
    elif type(value) not in (bool, int, float, str) or (type(value) is int and abs(value) >= 2**63):
        raise JobError(
            f"the server cannot send {name} = {value!r:.60}", "give numbers, texts, and lists or tables of these"
        )


def _checked_limits(**given: Any) -> dict[str, Any]:
    limits = {}
    defaults = {each.name: each.default for each in fields(keys.Credentials)}
    for name, value in given.items():
        if value is not None:
            limits[name] = convert(name, type(defaults[name]), value)
            if not 1 <= limits[name] < math.inf:
                raise JobError(f"{name} = {value}", "give a finite number of at least 1")
    return limits


def _shared_enrolment(run: Path | None, given: str | os.PathLike[str], names: list[str]) -> keys.StudyRecord | None:
    """Return the enrolment and the sites of a study, or None if its run folder is its own enrolment."""
    home = keys.enrolment_of(given) if given else None
    saved = keys.study_record(run) if run else None
    if saved:
        if not (home or os.path.isdir(saved.enrolment)):
            raise JobError(f"the study's enrolment {saved.enrolment} is missing", "give its new place as --enrolment")
        return replace(saved, enrolment=str(home or saved.enrolment), sites=names or saved.sites)
    if run and home and home.resolve() != run.resolve():
        raise JobError(f"{run} was not started with a shared enrolment", "resume it without --enrolment")
    return keys.StudyRecord(str(home), names) if home and not run else None


def _enrol_in(run: Path, credentials: keys.Credentials, names: list[str]) -> Enrolment:
    enrolments.save_credentials(run, credentials)
    for name, file in enrolments.invite(run, names).items():
        logger.info("give site %s its key file, %s", name, file)
    return Enrolment(run)


def _note_last_study(enrolment: Path, run: Path) -> None:
    if enrolment != run:
        keys.write(enrolment / keys.LAST_STUDY, str(run))
    else:
        (run / keys.LAST_STUDY).unlink(missing_ok=True)


def _announce(settings: Settings, enrolment: Enrolment, is_new: bool) -> None:
    if is_new and (count := len(enrolment.participants())) < settings.clients:
        add = f"add sites with: paceline federate add {shlex.quote(str(enrolment.folder))} NAME"
        more = "select more --sites" if enrolment.selected else add
        logger.info(
            "round 1 needs %d sites, and the study has %d; lower --clients, or %s", settings.clients, count, more
        )
    if settings.script:
        logger.info("asking each lasting site for its script %s", Path(settings.script).name)
    sent = [f"args.{name} = {value!r}" for name, value in settings.args.items()]
    sent += [f"args.{name} by round = {values!r:.80}" for name, values in settings.schedule.items()]
    if sent:
        logger.info("sending %s; a site must allow each, unless it has its own value", ", ".join(sent))
