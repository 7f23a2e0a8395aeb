"""Decide how to log in to a host, and repeat a step whose session has dropped."""

import logging
import os
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, as_completed

from paceline.config.hosts import SshHost
from paceline.errors import AddressError, AuthError
from paceline.launching.ssh.login import Login
from paceline.launching.ssh.options import may_share

logger = logging.getLogger(__name__)

FIRST_DELAY_S = 0.5
MAX_DELAY_S = 10.0

MAX_DROPS = 50
"""A step that ends its own session each time must not be repeated forever."""

MAX_LOGINS = 8
"""By default, the sshd of a shared jump host refuses more than ten logins at a time."""

_terminal = threading.Lock()
"""Only one ssh at a time may prompt."""


class Route:
    """The way to one host. A *step* is a function that uses one new `Login`, and does no harm if it is repeated.

    Args:
        patience_s: How long `run` waits for a host that has answered before.

    Attributes:
        has_dropped: Whether a session has been lost. Shared connections may have died with it, and are then avoided.
        is_cancelled: Ends all waits with Interrupted.
    """

    def __init__(self, host: SshHost, patience_s: float = 0.0) -> None:
        self.host = host
        self.has_dropped = False
        self.is_cancelled = threading.Event()
        self._patience_s = patience_s
        self._answered_logins = 0

    def run[T](self, step: Callable[[Login], T]) -> T:
        """Return the result of a step, however often its link is cut. Raises PacelineError."""
        login, result = self.open(step)
        login.close()
        return result

    def open[T](self, step: Callable[[Login], T]) -> tuple[Login, T]:
        """Like `run`, but leave the login open, and return it too."""
        max_logins = self._answered_logins + MAX_DROPS
        delay_s = FIRST_DELAY_S
        deadline_s = None
        while True:
            answered = self._answered_logins
            try:
                return self.open_once(step, may_prompt=os.isatty(0) and os.isatty(2))
            except AddressError as error:
                may_be_dead_master = not self.has_dropped and may_share(self.host)
                self.has_dropped = True
                if not self._answered_logins:
                    if may_be_dead_master:
                        continue
                    raise
                if deadline_s is None or self._answered_logins > answered:  # A new outage has begun.
                    logger.warning("the ssh connection to %s has dropped; dialling again", self.host.text)
                    deadline_s = time.monotonic() + self._patience_s
                    delay_s = FIRST_DELAY_S
                if time.monotonic() > deadline_s or self._answered_logins > max_logins:
                    fix = f"{error.fix}. The same command continues with what has arrived"
                    raise AddressError(error.what, fix) from None
                if self.is_cancelled.wait(delay_s):
                    raise
                delay_s = min(2 * delay_s, MAX_DELAY_S)

    def open_once[T](self, step: Callable[[Login], T], may_prompt: bool = False) -> tuple[Login, T]:
        """Carry out a step in the first way that the host accepts. Raises PacelineError."""
        is_unshared = self.has_dropped and may_share(self.host)
        try:
            return self._open(step, may_prompt=False, is_unshared=is_unshared)
        except AuthError:
            if may_prompt:
                with _terminal:
                    return self._open(step, may_prompt=True, is_unshared=is_unshared)
            if not is_unshared:
                raise
        return self._open(step, may_prompt=False, is_unshared=False)  # With a password, only a master lets us in.

    def _open[T](self, step: Callable[[Login], T], may_prompt: bool, is_unshared: bool) -> tuple[Login, T]:
        login = Login(self.host, self.is_cancelled, may_prompt, is_unshared)
        try:
            return login, step(login)
        except BaseException:
            login.close()
            raise
        finally:
            self._answered_logins += login.has_answered


def for_all[T](routes: list[Route], work: Callable[[Route], T]) -> list[T]:
    """Return the result of `work` for each route, which runs in a thread. The first error cancels the others' work."""
    with ThreadPoolExecutor(MAX_LOGINS) as pool:
        futures = [pool.submit(work, route) for route in routes]
        try:
            for future in as_completed(futures):  # Each step has its own time limits.
                future.result()
        except BaseException:
            for route in routes:
                route.is_cancelled.set()
            raise
    return [future.result() for future in futures]
