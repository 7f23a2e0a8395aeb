"""`paceline.federated.serve()`: start or resume a federation's server."""

from __future__ import annotations

import contextlib
import logging
import math
import os
import secrets
import shlex
import socket
import threading
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from paceline.comm.endpoints import Endpoint, format_endpoints, read_endpoints
from paceline.comm.transport import WILDCARD_HOSTS, bind, tls
from paceline.comm.transport.advertised_address import advertised, loopback_warning
from paceline.config.values import convert
from paceline.errors import JobError, Suspended, TimedOut, TrainError
from paceline.federated.deployment import keys
from paceline.federated.deployment.server_driver import ServerDriver
from paceline.federated.report import FederatedRun, Progress
from paceline.federated.run_folder import RunFolder
from paceline.federated.settings import Settings
from paceline.runtime.process.preemption import deferring_sigterm, use_exit_codes
from paceline.runtime.script.loading import stop_loading

logger = logging.getLogger(__name__)

SET_BY_SITES = ("script", "argv", "args")


class Federation:
    """The handle of a server that runs in a thread. As a context manager, it suspends an unfinished run at the end.

    Attributes:
        folder: The run folder, which `add_site`, `list_sites` and `revoke_site` take.
        address: The HOST:PORT in new key files, with commas between several.
    """

    def __init__(self, driver: ServerDriver, folder: Path, address: str, resources: contextlib.ExitStack) -> None:
        self.folder, self.address, self._driver = folder, address, driver
        self._ended = threading.Event()
        self._error: Exception | None = None
        threading.Thread(target=self._run, args=(resources,), name="paceline-federation", daemon=True).start()

    def key(self, name: str) -> Path:
        """Return the path to which a site's key file was written."""
        return keys.key_file(self.folder, name)

    def wait(self, timeout_s: float | None = None) -> FederatedRun:
        """Wait for the end of the run. SIGTERM and Ctrl-C suspend it.

        Args:
            timeout_s: The longest time to wait.

        Returns:
            The finished run.

        Raises:
            Suspended: The run was suspended, and can be resumed.
            TimedOut: The run is still going on, or the server has stopped because too few sites were connected.
            TrainError: Sites failed, and no round changed the model.
            SaveError: The run folder cannot be written.
        """
        server, fix = (
            self._driver.server,
            f"continue with paceline federate serve --resume {shlex.quote(str(self.folder))}",
        )
        use_exit_codes()
        try:
            with deferring_sigterm(self._driver.loop.stop):
                if not self._ended.wait(timeout_s):
                    raise TimedOut(f"the federation has not ended within {timeout_s:g} s", "wait again, or stop it")
        except KeyboardInterrupt:
            self.suspend()
            raise KeyboardInterrupt(fix) from None
        if self._error is not None:
            raise self._error
        if not server.done:
            raise Suspended(f"the federation was suspended after round {server.state.round}", fix)
        if server.failure:
            raise TrainError(server.failure, "the log at that site has the details")
        return FederatedRun(self.folder)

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
    sites: Sequence[str] | str = (),
    listen: str = "",
    address: str = "",
    resume: str | os.PathLike[str] = "",
    lease_s: float | str | None = None,
    timeout_s: float | str | None = None,
    max_model_bytes: int | str | None = None,
    progress: bool = True,
    **settings: Any,
) -> Federation:
    """Start a federation's server in the background. It needs neither the script nor any data.

    Args:
        sites: Names to create key files for, unless the run knows them. Their number is the default of `clients`.
        listen: HOST:PORT to listen on, such as "0.0.0.0:7000". By default only this host can join.
        address: What sites dial, as HOST or HOST:PORT with commas. By default, all addresses that `listen` covers.
        resume: A run folder to continue, with its settings, address, certificate and keys.
        lease_s: The silence after which either side gives up a link; by default 120 s.
        timeout_s: The longest wait for enough sites to connect, or for a site's answer beyond `deadline_s`; by
            default 1 hour.
        max_model_bytes: The largest initial model that a site may send; by default 16 GB.
        progress: Print rounds, metrics and ε to stderr.
        **settings: Fields of `Settings`, such as `rounds` and `algorithm`.

    Returns:
        The server's handle. Call its `wait`, because the server ends with this process.

    Raises:
        JobError: A setting or name is invalid, or the run folder is in use.
        AddressError: The server cannot listen on that address.
    """
    stop_loading()
    names = sites.replace(",", " ").split() if isinstance(sites, str) else list(sites)
    keys.check_names(names)
    if misplaced := [name for name in SET_BY_SITES if settings.get(name)]:
        raise JobError(f"the server got `{misplaced[0]}`", "each site gives its own script and arguments to `join`")
    if resume:
        keys.require_server_folder(resume := Path(resume).expanduser())
    credentials = (
        keys.read_credentials(Path(resume))
        if resume
        else keys.Credentials(tls.make_identity(), secrets.token_bytes(32))
    )
    credentials = _with_limits(credentials, lease_s=lease_s, timeout_s=timeout_s, max_model_bytes=max_model_bytes)
    with contextlib.ExitStack() as resources:
        listener, credentials = _listen(credentials, listen, address)
        resources.enter_context(listener)
        if resume:
            folder = resources.enter_context(RunFolder.reopen(resume, True, **settings))
        else:
            chosen = Settings.from_table({"clients": len(names) or Settings.clients} | settings)
            folder = resources.enter_context(RunFolder.create(chosen))
            keys.write(folder.path / keys.SITES, {})
        keys.write(folder.path / keys.CREDENTIALS, credentials)
        logger.info("serving %s at %s; expected sites: %d", folder.path, credentials.address, folder.settings.clients)
        _invite(folder, names)
        if progress:
            folder.listeners.append(Progress(folder.settings))
        return Federation(
            ServerDriver(folder, listener, credentials), folder.path, credentials.address, resources.pop_all()
        )


def _with_limits(credentials: keys.Credentials, **given: Any) -> keys.Credentials:
    for name, value in given.items():
        if value is not None:
            if not 1 <= (number := convert(name, type(getattr(credentials, name)), value)) < math.inf:
                raise JobError(f"{name} = {value}", "give a finite number of at least 1")
            credentials = replace(credentials, **{name: number})
    return credentials


def _listen(saved: keys.Credentials, listen: str, address: str) -> tuple[socket.socket, keys.Credentials]:
    """Return the listener, and the credentials with its actual port and the address that sites dial."""
    listen = keys.host_port("listen", listen or saved.listen)
    address = address or (saved.address if listen == saved.listen else "")
    given = read_endpoints("address", address, default_port=0) if address else []
    listener, _ = bind(f"tls:{listen}", saved.identity)
    host, bound = listen.rpartition(":")[0].strip("[]"), Endpoint(*listener.getsockname()[:2])
    named = Endpoint(host, bound.port)
    told = [Endpoint(each.host, each.port or bound.port) for each in given]
    told = told or (advertised(bound) if host in WILDCARD_HOSTS else [named])
    if warning := loopback_warning(host, bound, told):
        logger.warning("%s", warning)
    return listener, replace(saved, listen=str(named), address=format_endpoints(told))


def _invite(folder: RunFolder, names: list[str]) -> None:
    known = keys.read_sites(folder.path)
    for name in names:
        if name not in known:
            logger.info("give site %s its key file, %s", name, keys.add_site(folder.path, name))
    if len({*known, *names}) < folder.settings.clients:
        logger.info("add sites with: paceline federate add %s NAME", shlex.quote(str(folder.path)))
