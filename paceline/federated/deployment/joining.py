"""`paceline.federated.join()`: run one site until its federation ends."""

from __future__ import annotations

import contextlib
import logging
import os
import signal
import sys
import time
import traceback
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

from paceline.artifacts import folder_lock
from paceline.config.values import convert
from paceline.errors import Interrupted, JobError, PacelineError, ServerLost, TrainError
from paceline.federated import messages as m
from paceline.federated.boundary import Limits
from paceline.federated.deployment import keys, local_rank
from paceline.federated.deployment.connection import Connection
from paceline.federated.site import Site, seeds
from paceline.runtime.process.preemption import use_exit_codes
from paceline.runtime.process.setup import on_sigterm
from paceline.runtime.script import loading
from paceline.train.device import assign_device

logger = logging.getLogger(__name__)

MIN_PAUSE_S, MAX_PAUSE_S = 0.1, 10.0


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

    Args:
        train: The train function, or `script.py:function`.
        key: The site's key file, which holds its name and the server's address.
        data: The value of `worker.data`.
        args: The values of `worker.args`.
        folder: The place for the site's state, spent privacy budget, log and model; by default `NAME.site` beside
            the key file.
        limits: The site's conditions for taking part.
        seed: Reproduces a simulation with this seed. By default the site's seeds are secret.
        address: The server's HOST:PORT, if it differs from the key file's.
        reconnect_s: How long to keep trying whenever the server is unreachable.

    Returns:
        The safetensors file with the final model, including this site's local layers.

    Raises:
        JobError, ScriptError: An argument is invalid, or another process uses the folder.
        AuthError: The key is revoked or used elsewhere, or the server has another certificate or protocol version.
        ServerLost: The server was unreachable for `reconnect_s`.
        TrainError: The federation ended without a model for this site, or the site failed in all of its rounds.
        Interrupted: The process received SIGTERM.
    """
    loading.stop_loading()
    key = Path(key).expanduser().absolute()
    site_key = keys.read(key, keys.SiteKey, "a site's key").at(address)
    if not (patience_s := convert("reconnect_s", float, reconnect_s)) >= 0:
        raise JobError(f"reconnect_s = {reconnect_s}", "give a time of 0 or more")
    folder = Path(folder or key.with_name(f"{site_key.name}.site")).expanduser().absolute()
    with _own_device(site_key) as index, _loaded(train, seed) as function:
        site = Site(
            function, site_key.name, data=data, args=args, folder=folder, limits=limits, seed=seed, local_rank=index
        )
        driver = SiteDriver(site, site_key, patience_s)
        use_exit_codes()
        with folder_lock.locked(folder), on_sigterm(driver.terminate):
            driver.run()
    return folder / "model.safetensors"


class SiteDriver:
    """Passes the server's messages to a `Site`, and reconnects when the link fails."""

    def __init__(self, site: Site, key: keys.SiteKey, reconnect_s: float) -> None:
        self._site, self._key, self._reconnect_s = site, key, reconnect_s
        self._pid, self._is_terminated = os.getpid(), False
        self._last_error: Exception | None = None

    def run(self) -> None:
        while True:
            with contextlib.closing(self._connect()) as connection:
                logger.info("joined %s as %s, with state in %s", self._key.address, self._key.name, self._site.folder)
                try:
                    while not isinstance(message := connection.receive(), m.Finish):
                        connection.answer(self._handle(message))
                    break
                except ServerLost as lost:
                    logger.warning("%s", lost)
            time.sleep(MIN_PAUSE_S)
        self._handle(message)
        if self._site.error or not message.weights or (self._last_error and not message.accepted):
            missing = "a model for" if self._site.error or not message.weights else "an update from"
            fix = f"the site's last error was {self._last_error!r}" if self._last_error else "see the server's log"
            raise TrainError(f"the federation ended without {missing} site {self._key.name}", fix) from self._last_error

    def terminate(self) -> None:
        """Handle SIGTERM. The site's state is always on disk, so there is nothing to save."""
        if os.getpid() != self._pid:  # A child of the script has inherited this handler.
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            signal.raise_signal(signal.SIGTERM)
        self._is_terminated = True
        raise Interrupted(f"site {self._key.name} was stopped by SIGTERM", "run the same command to rejoin")

    def _connect(self) -> Connection:
        until_s, pause_s = time.monotonic() + self._reconnect_s, MIN_PAUSE_S
        while True:
            try:
                return Connection(self._key)
            except ServerLost as lost:
                if (left_s := until_s - time.monotonic()) <= 0:
                    fix = "`paceline doctor --key FILE` tests each step of the connection"
                    raise ServerLost(lost.what, f"check the server and its address, and join again ({fix})") from None
                if pause_s == MIN_PAUSE_S:
                    logger.warning("%s; retrying for %g s", lost, self._reconnect_s)
            time.sleep(min(pause_s, left_s))
            pause_s = min(1.5 * pause_s, MAX_PAUSE_S)

    def _handle(self, message: Any) -> list[m.Message]:
        answers = self._site.handle(message)
        if self._is_terminated:  # The script has caught the exception.
            self.terminate()
        if error := self._site.error:
            is_new = not isinstance(error, PacelineError) and type(error) is not type(self._last_error)
            logger.error(
                "round %d: %s: %s", message.round, type(error).__name__, error, exc_info=error if is_new else None
            )
            traceback.clear_frames(error.__traceback__)  # Their variables hold the failed call's model.
            self._last_error = error
        elif answers:
            logger.info("round %d: sending %s", message.round, ", ".join(type(each).__name__ for each in answers))
            if isinstance(message, m.Train) and (spent := self._site.epsilon) < float("inf"):
                logger.info("this site has spent ε %.4g at δ %g (updates only)", spent, self._site.limits.delta)
        return answers


@contextlib.contextmanager
def _own_device(key: keys.SiteKey) -> Iterator[int]:
    with local_rank.reserved(key.fingerprint) as index:
        assign_device(index)
        yield index


@contextlib.contextmanager
def _loaded(train: Callable[[Any], Any] | str | os.PathLike[str], seed: int | None) -> Iterator[Callable[[Any], Any]]:
    """Yield the train function. A script is the main module only during the block."""
    if not isinstance(train, str | os.PathLike):
        loading.check(train)
        yield train
        return
    script, before = loading.parse(os.fspath(train)), (sys.path[:], sys.modules["__main__"])
    try:
        sys.path[:] = script.search_path(sys.path)
        if seed is not None:
            seeds.apply(seed)  # The script may draw its data when it is imported.
        yield loading.load.__wrapped__(script)
    finally:
        sys.path[:], sys.modules["__main__"] = before
