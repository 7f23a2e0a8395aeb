"""Let the ranks of an external launcher find the run that rank 0 started, through a TCPStore or by probing ports."""

import hmac
import logging
import time
import zlib
from collections.abc import Callable, MutableMapping
from datetime import timedelta
from typing import Any, Protocol

import msgspec

from paceline.errors import AddressError, AuthError, FrameError, JobError, PacelineError, RunOver, TimedOut
from paceline.job import Job
from paceline.launching.cluster.invitation import Invitation
from paceline.launching.cluster.launcher_environment import RUN_ID, RankInfo
from paceline.links import transport

logger = logging.getLogger(__name__)

TOKEN = "PACELINE_TOKEN"
KEY = "paceline/run"
FIRST_PORT = 20_000
PORTS = 12_000
TRIED = 8
"""A range between the common service ports and the ephemeral ports, and how many of them to try."""

RUN_GONE = (AddressError, AuthError, FrameError, RunOver)
"""The errors that joining a finished run can raise."""

STORE_TIMEOUT_S = 60.0
PROBE_S = 1.0
LONGEST_PROBE_S = 20.0
"""The timeout of a probe doubles with each attempt, between these limits."""


class ServedRun(msgspec.Struct, frozen=True):
    """A run served by process `pid` on `host` (see `transport.host`)."""

    invitation: str
    folder: str = ""
    pid: int = 0
    host: str = ""
    is_over: bool = False


class Rendezvous(Protocol):
    """A discovery method. The run listens on the first free address of `places`. An empty `token` means a new one."""

    places: list[str]
    token: bytes

    def publish(self, run: ServedRun) -> None:
        """Announce the run to the other ranks."""

    def lookup(self) -> ServedRun | None:
        """Return the last published run, if any. It may have ended."""


class StoreRendezvous:
    """Discovery through PyTorch's TCPStore. It has no authentication, so a user's token is never put there."""

    def __init__(self, ranks: RankInfo, secret: str, job: Job) -> None:
        import torch.distributed as dist

        is_master = ranks.rank == 0 and not ranks.has_store
        try:
            self._store: Any = dist.TCPStore(
                ranks.host,
                ranks.port,
                is_master=is_master,
                wait_for_workers=False,
                multi_tenant=True,
                timeout=timedelta(seconds=STORE_TIMEOUT_S),
            )
        except (RuntimeError, ValueError) as error:
            what = f"cannot reach PyTorch's store at {ranks.host} port {ranks.port}: {str(error).splitlines()[0]}"
            raise AddressError(what, "point MASTER_ADDR and MASTER_PORT at the host of rank 0") from None
        self.places = [job.listen]
        self.token = _token(secret, ranks) if secret else b""
        self._place = ranks
        self._job = job
        _stores.append(self._store)

    def publish(self, run: ServedRun) -> None:
        if self.token:
            run = msgspec.structs.replace(run, invitation=Invitation.read(run.invitation).address)
        self._store.set(KEY, msgspec.json.encode(run).decode())

    def lookup(self) -> ServedRun | None:
        if not self._store.check([KEY]):
            return None
        run = msgspec.json.decode(self._store.get(KEY), type=ServedRun)
        found = Invitation(run.invitation, self.token) if self.token else Invitation.read(run.invitation)
        address = found.address if self._job.advertise else _as_reached(found.address, self._job, self._place)
        return msgspec.structs.replace(run, invitation=str(Invitation(address, found.token)))


class PortRendezvous:
    """Discovery by probing ports derived from the job id. Tokens distinguish jobs whose ports collide."""

    def __init__(self, ranks: RankInfo, secret: str, job: Job) -> None:
        if not secret:
            raise JobError(
                f"{ranks.launcher} has started {ranks.world} processes without a shared authentication token",
                f"export one for all: {TOKEN}=$(head -c 32 /dev/urandom | base64); export {TOKEN}",
            )
        self.token = _token(secret, ranks)
        host, port = job.place(0)
        first = zlib.crc32(ranks.run.encode())
        ports = [port] if port else [FIRST_PORT + (first + 7 * turn) % PORTS for turn in range(TRIED)]
        addresses = [transport.network_address(host, port, job.tls) for port in ports]
        self.places = [address.partition(":")[2] for address in addresses]
        self._addresses = [_as_reached(address, job, ranks) for address in addresses]
        self._timeout_s = PROBE_S

    def publish(self, run: ServedRun) -> None:
        """Do nothing, because the other ranks probe for the run."""

    def lookup(self) -> ServedRun | None:
        self._timeout_s = min(2 * self._timeout_s, LONGEST_PROBE_S)
        for address in self._addresses:
            try:
                transport.connect(address, self.token, self._timeout_s).close()
            except AddressError, AuthError:
                continue
            return ServedRun(str(Invitation(address, self.token)))
        return None


_stores: list[Any] = []
"""Keeps stores alive until exit, because other ranks may read them late."""


def create(ranks: RankInfo, variables: MutableMapping[str, str], job: Job) -> Rendezvous:
    """Choose the discovery method, and remove the token from `variables` so that child processes do not inherit it."""
    secret = variables.pop(TOKEN, "")
    if ranks.port and not secret and ranks.rank == 0 and ranks.local_world < ranks.world:
        what = f"anyone who reaches port {ranks.port} of this host can read the run's token in {ranks.launcher}'s store"
        logger.warning("%s; set %s to a secret on all nodes", what, TOKEN)
    if ranks.run == "mpi-" and ranks.rank == 0 and not ranks.port:
        what = f"this mpirun sets no job id, so jobs with the same {TOKEN} and first host would join each other"
        logger.warning("%s; give each job its own %s or %s", what, TOKEN, RUN_ID)
    return StoreRendezvous(ranks, secret, job) if ranks.port else PortRendezvous(ranks, secret, job)


def wait[Result](rendezvous: Rendezvous, enter: Callable[[ServedRun], Result], within_s: float) -> Result:
    """Poll for a run and `enter` it. Ended runs are skipped, since a new one may follow. Raises TimedOut."""
    until_s = time.monotonic() + within_s
    error: PacelineError | None = None
    while time.monotonic() < until_s:
        try:
            if (run := rendezvous.lookup()) is not None:
                return enter(run)
        except RUN_GONE as met:
            error = met
        time.sleep(0.1)
    what = f"rank 0 did not start a run within {within_s:g} s"
    raise TimedOut(f"{what}: {error.what}" if error else what, "check rank 0's output, or raise start_s")


def _token(secret: str, ranks: RankInfo) -> bytes:
    """Derive a token for this launch, because many jobs may share the secret."""
    return hmac.digest(secret.encode(), ranks.run.encode(), "sha256")


def _as_reached(address: str, job: Job, ranks: RankInfo) -> str:
    """Replace a wildcard address with rank 0's host name."""
    return transport.with_host(address, ranks.host) if job.place(0)[0] in transport.WILDCARD_HOSTS else address
