"""Wait for a run whose link has dropped: exponential back-off, a time limit, and the rejoin handshake."""

import logging
import math
import random
import socket
import time
from collections.abc import Callable

from paceline.client.interrupts import Interrupts
from paceline.errors import (
    AddressError,
    AuthError,
    FrameError,
    InterruptedOffline,
    LeftOffline,
    PacelineError,
    ServerLost,
    TimedOut,
    WorkerLost,
)
from paceline.job import Job
from paceline.links import transport
from paceline.links.transport.dialer import DOCTOR
from paceline.protocol import messages as m

logger = logging.getLogger(__name__)

FIRST_DELAY_S = 0.1
MAX_DELAY_S = 5.0

ATTEMPT_S = 10.0
"""The timeout of one attempt. The kernel's own retries soon become much rarer than this."""

REFUSED_S = 30.0
"""A closed port means that the server has exited, unless a tunnel is restarting. A run without checkpoints cannot
resume, so its workers wait only this long."""

UNREACHABLE = (AddressError, AuthError, FrameError, TimedOut)
"""The errors of a failed attempt. A link that drops during authentication raises AuthError."""

RESTART_FIX = "run this script again to rejoin"
GIVE_UP_FIX = f"join again if the run is still served ({DOCTOR}); a larger reconnect_s waits longer"


class RestartRequired(ServerLost):
    """The run continues, but this worker can only enter it by running its script again."""


class RankTaken(RestartRequired):
    """Another worker took this worker's rank while it was disconnected. Other ranks are free."""


def left_offline(who: str, is_sigterm: bool) -> LeftOffline:
    """Return the error of a worker or machine that a signal ends while it is disconnected."""
    kind, how = (LeftOffline, "ended by SIGTERM") if is_sigterm else (InterruptedOffline, "interrupted")
    return kind(f"{who} was {how} while it was disconnected", RESTART_FIX)


class Backoff:
    """Spaces out attempts for `limit_s` seconds."""

    def __init__(self, limit_s: float) -> None:
        self._until_s = time.monotonic() + limit_s
        self._delay_s = FIRST_DELAY_S

    def sleep(self) -> bool:
        """Wait until the next attempt is due. Return False if the time is up."""
        if (left_s := self._until_s - time.monotonic()) <= 0:
            return False
        jitter = random.SystemRandom().uniform(0.5, 1.0)  # The global generator belongs to the script.
        time.sleep(min(left_s, self._delay_s * jitter))
        self._delay_s = min(2 * self._delay_s, MAX_DELAY_S)
        return True


def redial(
    dial: Callable[[], socket.socket], reason: str, limit_s: float, refused_s: float, is_ending: Callable[[], bool]
) -> socket.socket | None:
    """Dial the run until it answers, for a link that needs no rejoin handshake. Return None once `is_ending`.

    Args:
        reason: Why the link was lost.
        limit_s: The job's `reconnect_s`.
        refused_s: A port that refuses connections for so long means that the run has ended.

    Raises:
        ServerLost: One of the two times is up.
    """
    logger.warning("%s; reconnecting for up to %g s (reconnect_s)", reason, limit_s)
    backoff = Backoff(limit_s)
    refused_since_s = math.inf
    while time.monotonic() - refused_since_s <= refused_s and backoff.sleep() and not is_ending():
        try:
            sock = dial()
        except UNREACHABLE as error:
            reason = error.what
        else:
            logger.info("reconnected to the run")
            return sock
        refused_since_s = min(refused_since_s, time.monotonic()) if "ECONNREFUSED" in reason else math.inf
    if is_ending():
        return None
    raise ServerLost(f"this machine could not reconnect: {reason}", GIVE_UP_FIX)


class Reconnector:
    """Finds server 0 again for a joined worker. `reason` describes the latest failure.

    An outage lasts until `reset`, so a link that breaks right after every handshake also runs into the time limit.
    """

    def __init__(self, job: Job, interrupts: Interrupts) -> None:
        self.limit_s = job.reconnect_s
        self.reason = ""
        self.error: PacelineError | None = None
        """Is raised instead of a further attempt, after SIGTERM or once another rank has ended the worker."""
        self.has_peers = job.exchange.kind in ("allreduce", "gossip")
        self.can_resume = any(job.saves)
        self._interrupts = interrupts
        self._backoff: Backoff | None = None

    def reset(self) -> None:
        """End the outage, because the new link has proved to work."""
        self._backoff = None
        self.reason = ""

    def dial(self, address: str, token: bytes, request: m.Rejoin) -> socket.socket:
        """Return an authenticated connection to the server process that this worker left.

        Raises RestartRequired, WorkerLost if the run no longer needs this worker, ServerLost at the time limit, or
        Interrupted after a signal.
        """
        refused_since_s = math.inf
        has_warned = False
        while True:
            self._wait_for_attempt()
            try:
                return _request_rejoin(address, token, request)
            except UNREACHABLE as error:
                if isinstance(error, AuthError) and not has_warned:
                    has_warned = True
                    logger.warning("%s; if the run has a new invitation, join again with that", error.what)
                self.reason = error.what
            refused_since_s = min(refused_since_s, time.monotonic()) if "ECONNREFUSED" in self.reason else math.inf
            if not self.can_resume and time.monotonic() - refused_since_s > REFUSED_S:
                raise ServerLost(f"the run has ended: {self.reason}", "see its outcome on the serving machine")

    def _wait_for_attempt(self) -> None:
        if self.error is not None:
            raise self.error
        if self._backoff is None:
            self._backoff = Backoff(self.limit_s)
            if self.reason:
                logger.warning("%s; reconnecting for up to %g s (reconnect_s)", self.reason, self.limit_s)
        elif self._interrupts.was_received:
            raise left_offline("this worker", is_sigterm=False)
        elif not self._backoff.sleep():
            what = f"could not reconnect within {self.limit_s:g} s: {self.reason}"
            raise ServerLost(what, GIVE_UP_FIX)


def _request_rejoin(address: str, token: bytes, request: m.Rejoin) -> socket.socket:
    sock = transport.connect_to_server(address, token, ATTEMPT_S)
    try:
        taken = f"another worker took rank {request.rank} while this one was disconnected"
        match transport.ask(sock, request, m.DECODER, (m.RejoinReply,), ATTEMPT_S).status:
            case "restarted":
                raise RestartRequired("the run's servers were restarted", RESTART_FIX)
            case "taken":
                raise RankTaken(taken, RESTART_FIX)
            case "full":
                raise WorkerLost(taken, "serve with a wider range of workers to keep both")
            case "over":
                what = f"the run ended while worker {request.rank} was disconnected"
                raise WorkerLost(what, "see its outcome on the serving machine")
    except BaseException:
        sock.close()
        raise
    return sock
