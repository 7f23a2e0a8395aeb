"""`paceline.federated.join()`: run one site until its federation ends."""

import contextlib
import logging
import os
import sys
import time
import traceback
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

from paceline.config.values import convert
from paceline.errors import JobError, PacelineError, ServerLost, SiteStopped, TrainError
from paceline.federated import messages as m
from paceline.federated.boundary import BudgetError, LimitError, Limits
from paceline.federated.deployment import keys, local_rank
from paceline.federated.deployment.connection import Connection, current_study
from paceline.federated.report.text import printable
from paceline.federated.site import Site, seeds
from paceline.federated.site.known_folders import KnownFolders
from paceline.launching.processes.exit_codes import use_exit_codes
from paceline.launching.script import loading
from paceline.store import folder_lock
from paceline.train.device import assign_device
from paceline.utils import signals
from paceline.utils.torch_private import check_torch

logger = logging.getLogger(__name__)

MIN_PAUSE_S = 0.1
MAX_PAUSE_S = 10.0

POLL_S = 1.0
"""The time between two questions for the server's current study."""


def join(
    train: Callable[[Any], Any] | str | os.PathLike[str],
    key: str | os.PathLike[str],
    *,
    data: Any = None,
    args: Mapping[str, Any] | None = None,
    folder: str | os.PathLike[str] = "",
    limits: Limits | None = None,
    seed: int | None = None,
    address: str = "",
    reconnect_s: float | str = 3600.0,
) -> Path:
    """Take part in a federation as one site, and return when it ends. The site opens no port.

    An exception in `train` is logged here and costs the site that round. After a restart, the same call continues.
    If the study pauses because of another site, this one waits for it to resume.

    Args:
        train: The train function, or `script.py:function`.
        key: The site's key file, which holds its name and the server's address.
        data: The value of `worker.data`.
        args: The values of `worker.args`. They take precedence over the server's.
        folder: The place for the site's state, spent privacy budget, log and model; by default `NAME.site` beside
            the key file. With that default, `max_epsilon` also covers this user's other folders of the same site.
        limits: The site's conditions for taking part.
        seed: Reproduces a simulation with this seed. By default the site's seeds are secret.
        address: The server's HOST:PORT, if it differs from the key file's.
        reconnect_s: How long to keep trying whenever the server is unreachable, or the study is paused.

    Returns:
        The safetensors file with the final model, including this site's local layers. A study without a model gives
        the file of its statistics.

    Raises:
        JobError, ScriptError: An argument is invalid, or another process uses the folder.
        AuthError: The key is revoked or used elsewhere, or the server has another enrolment or protocol version.
        ServerLost: The server was unreachable for `reconnect_s`.
        TrainError: The study ended without a model for this site or without an update from it, paused because of this
            site, or was not resumed.
        Interrupted: The process received SIGTERM.
    """
    loading.stop_loading()
    key = Path(key).expanduser().absolute()
    site_key = keys.read(key, keys.SiteKey, "a site's key").at(address)
    if not (patience_s := convert("reconnect_s", float, reconnect_s)) >= 0:
        raise JobError(f"reconnect_s = {reconnect_s}", "give a time of 0 or more")
    is_chosen = bool(folder)
    folder = site_folder(key, site_key, folder)
    with own_device(site_key) as index, _loaded(train, seed) as (function, file):
        given = {"data": data, "args": args, "limits": limits, "seed": seed, "script_file": file}
        given["known_folders"] = KnownFolders(site_key.name, folder, is_chosen)
        check_torch()
        site = Site(function, site_key.name, folder=folder, local_rank=index, server=site_key.label, **given)
        driver = SiteDriver(site, site_key, patience_s)
        use_exit_codes()
        with folder_lock.locked(folder), signals.raising(driver.terminate):
            while (finish := driver.work()).paused and not finish.blamed:
                driver.wait_for_resume(finish)
            return driver.conclude(finish)


def site_folder(key_file: Path, key: keys.SiteKey, given: str | os.PathLike[str] | None) -> Path:
    return Path(given or key_file.with_name(f"{key.name}.site")).expanduser().absolute()


class SiteDriver:
    """Passes the messages of one study to a `Site`, and reconnects when the link fails.

    Call `work`, and pass its result to `wait_for_resume` or `conclude`. With a `session`, the driver joins only that
    start of the server, and raises SessionOver if it finds another.
    """

    def __init__(self, site: Site, key: keys.SiteKey, reconnect_s: float, session: str | None = None) -> None:
        self._site = site
        self._key = key
        self._reconnect_s = reconnect_s
        self._only_session = session
        self._is_terminated = False
        self._last_error: Exception | None = None
        self._session = ""
        self._run = ""

    def work(self) -> m.Finish:
        """Answer the server until the study ends or pauses."""
        while True:
            with contextlib.closing(self._connect()) as connection:
                logger.info("joined %s as %s, with state in %s", self._key.address, self._key.name, self._site.folder)
                self._session = connection.session
                try:
                    while not isinstance(message := self._receive(connection), m.Finish):
                        connection.answer(self._handle(message))
                    return message
                except ServerLost as lost:
                    logger.warning("%s", lost)
            time.sleep(MIN_PAUSE_S)

    def wait_for_resume(self, finish: m.Finish) -> None:
        """Return once a paused study's server has started again. Raises TrainError after `reconnect_s`."""
        self._handle(finish)
        logger.warning("%s", _pause(finish))
        logger.info("waiting up to %g s for the server to resume", self._reconnect_s)
        until_s = time.monotonic() + self._reconnect_s
        while (left_s := until_s - time.monotonic()) > 0:
            time.sleep(min(left_s, POLL_S))
            with contextlib.suppress(ServerLost):
                if current_study(self._key).session != self._session:
                    self._last_error = None
                    return
        raise TrainError(_pause(finish), "join again when the server's operator has resumed it")

    def conclude(self, finish: m.Finish) -> Path:
        """Save the final model, and return its file. Raises TrainError if the study has failed for this site."""
        site = self._site
        self._handle(finish)
        error = self._last_error
        logged = f"the site's last error was {type(error).__name__}: {error}" if error else ""
        if finish.paused and isinstance(error, LimitError) and error.what in finish.paused:
            logged = ""
        cause = "; ".join(filter(None, [site.refusal, logged]))
        if finish.paused:
            resume = (
                "this site joins again when the study resumes" if self._only_session else "fix that, and join again"
            )
            if isinstance(error, BudgetError):
                resume = "raise max_epsilon or the noise to take part again"
            raise TrainError(_pause(finish), "; ".join(filter(None, [cause, resume]))) from error
        if site.error or site.model_file is None:
            what = f"the federation ended without a model for site {site.name}"
            raise TrainError(what, cause or "see the server's log") from error
        if cause and not finish.accepted:
            raise TrainError(f"the federation ended without an update from site {site.name}", cause) from error
        return site.model_file

    def terminate(self) -> SiteStopped:
        """Return the error for SIGTERM. The site's state is always on disk, so there is nothing to save."""
        self._is_terminated = True
        return SiteStopped(f"site {self._key.name} was stopped by SIGTERM", "run the same command to rejoin")

    def _connect(self) -> Connection:
        until_s = time.monotonic() + self._reconnect_s
        pause_s = MIN_PAUSE_S
        while True:
            try:
                return Connection(self._key, self._only_session)
            except ServerLost as lost:
                if (left_s := until_s - time.monotonic()) <= 0:
                    fix = "`paceline doctor --key FILE` tests each step of the connection"
                    raise ServerLost(lost.what, f"check the server and its address, and join again ({fix})") from None
                if pause_s == MIN_PAUSE_S:
                    logger.warning("%s; retrying for %g s", lost, self._reconnect_s)
            time.sleep(min(pause_s, left_s))
            pause_s = min(1.5 * pause_s, POLL_S if self._only_session else MAX_PAUSE_S)

    def _receive(self, connection: Connection) -> Any:
        """Return the next message. Studies share an address, but this site's operator has agreed to only one."""
        if isinstance(message := connection.receive(), m.Task):
            if self._run not in ("", message.run):
                what = f"the server has left this site's study unfinished, and now runs {printable(message.study)}"
                raise TrainError(what, "join again to take part in that one")
            self._run = message.run
        return message

    def _handle(self, message: Any) -> list[m.Message]:
        answers = self._site.handle(message)
        if self._is_terminated:  # The script has caught the exception.
            raise self.terminate()
        if isinstance(error := self._site.error, BudgetError):
            logger.warning("round %d: this site has too little privacy budget left: %s", message.round, error)
        elif error:
            is_new = not isinstance(error, PacelineError) and type(error) is not type(self._last_error)
            logger.error(
                "round %d: %s: %s", message.round, type(error).__name__, error, exc_info=error if is_new else None
            )
        if error:
            traceback.clear_frames(error.__traceback__)  # Their variables hold the failed call's model.
            self._last_error = error
        elif answers:
            logger.info("round %d: sending %s", message.round, ", ".join(type(each).__name__ for each in answers))
            if isinstance(message, m.Train) and (spent := self._site.epsilon) < float("inf"):
                logger.info("this site has spent ε %.4g at δ %g (updates only)", spent, self._site.limits.delta)
        return answers


def _pause(finish: m.Finish) -> str:
    reason = "\n".join(map(printable, finish.paused.splitlines()))
    return f"the study has paused{' because of this site' if finish.blamed else ''}: {reason}"


@contextlib.contextmanager
def own_device(key: keys.SiteKey) -> Iterator[int]:
    with local_rank.reserved(key.fingerprint) as index:
        assign_device(index)
        yield index


@contextlib.contextmanager
def _loaded(
    train: Callable[[Any], Any] | str | os.PathLike[str], seed: int | None
) -> Iterator[tuple[loading.TrainFunction, Path | None]]:
    """Yield the train function and its script's file. A script is the main module only during the block."""
    if not isinstance(train, str | os.PathLike):
        loading.check(train)
        yield train, None
        return
    script = loading.parse(os.fspath(train))
    before = (sys.path[:], sys.modules["__main__"])
    try:
        sys.path[:] = script.search_path(sys.path)
        if seed is not None:
            seeds.apply(seed)  # The script may draw its data when it is imported.
        yield loading.load.__wrapped__(script), Path(script.file) if script.file else None
    finally:
        sys.path[:], sys.modules["__main__"] = before
