"""An invitation has server 0's addresses and the run's token: `tls:10.0.0.5:7000,[fd00::5]:7000#FINGERPRINT/TOKEN`."""

import base64
import binascii
import contextlib
import getpass
import logging
import os
import re
import socket
import sys
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from paceline.errors import AuthError, JobError
from paceline.launching.cluster import credentials
from paceline.links.endpoints import Endpoint, is_loopback, read_endpoints
from paceline.links.transport.address import endpoints_of, with_endpoints
from paceline.links.transport.advertised_address import advertised, loopback_warning, prefer_loopback
from paceline.utils.atomic_files import read_private, write_private

if TYPE_CHECKING:
    from paceline.job import Job

logger = logging.getLogger(__name__)

VARIABLE = "PACELINE_INVITATION"
FILE = "invitation"
"""Exists in the run folder while workers can join."""

LISTEN = "127.0.0.1:0"
"""By default, only this host can join."""

HOST_PORT = re.compile(r"(?P<host>[^/]+):(?P<port>\d+)")


SCHEMES = "tcp:", "tls:", "unix:"

TORCHRUN_HINT = "start all workers here, as in `torchrun --nproc-per-node 4 train.py`"


class Invitation(msgspec.Struct, frozen=True):
    """The address and token that a worker needs to join a run.

    >>> Invitation.read(str(Invitation("tls:10.0.0.5:7000#JYd8fbW0", b"secret"))).token
    b'secret'
    """

    address: str
    token: bytes

    def __str__(self) -> str:
        return f"{self.address}/{base64.urlsafe_b64encode(self.token).decode().rstrip('=')}"

    def __repr__(self) -> str:
        return f"Invitation({self.address!r}, ...)"

    @staticmethod
    def read(text: str) -> Invitation:
        """Parse an invitation. Raises AuthError."""
        address, slash, token = text.removeprefix("\ufeff").strip().rpartition("/")
        try:
            secret = base64.b64decode(token + "=" * (-len(token) % 4), altchars=b"-_", validate=True)
        except binascii.Error:
            secret = b""
        if not (slash and secret and address.startswith(SCHEMES)):
            fix = "paste the full output of `paceline invite` on the serving machine, or name a file that holds it"
            raise AuthError("the value is neither an invitation nor an existing file", fix)
        return Invitation(address, secret)

    def at(self, host_port: str) -> Invitation:
        """The same run, reached at another HOST:PORT."""
        return Invitation(with_endpoints(self.address, endpoints_of(f"tcp:{host_port}")), self.token)


def create(job: Job, listener: socket.socket, address: str, token: bytes) -> Invitation:
    """Return the invitation to server 0, whose `listener` has `address` for processes of this host."""
    if listener.family == socket.AF_UNIX:
        return Invitation(address, token)
    bound = Endpoint(*listener.getsockname()[:2])
    endpoints = read_endpoints("advertise", job.advertise, bound.port) if job.advertise else advertised(bound)
    if job.is_open and (warning := loopback_warning(job.place(0)[0], bound, endpoints)):
        logger.warning("%s", warning)
    return Invitation(with_endpoints(address, endpoints), token)


def starts_all_machines(job: Job) -> bool:
    """Return whether `paceline run` starts every machine itself, here or over ssh, so that no user needs to join."""
    if job.hosts and job.listen in ("", LISTEN):
        return True
    return bool(job.command) and not job.listen


def save(folder: Path, invitation: Invitation) -> None:
    """Write the private file that `paceline invite` reads."""
    write_private(folder / FILE, f"{invitation}\n")


def of_run(folder: str = "") -> str:
    """Return the invitation of a run, by default the newest. Raises JobError if it is not accepting workers."""
    found = Path(folder) if folder else newest(Path("runs"))
    try:
        return ((found or Path("runs")) / FILE).read_text().strip()
    except OSError:
        what = f"{folder} is not accepting workers" if folder else "no run in ./runs is accepting workers"
        fix = "give the folder of a running `paceline serve` or `paceline run`, or first resume a stopped run"
        raise JobError(what, fix) from None


def newest(runs: Path) -> Path | None:
    """Return the run folder with the most recent invitation."""
    found = sorted(runs.glob(f"*/{FILE}"), key=lambda path: path.stat().st_mtime)
    return found[-1].parent if found else None


def is_run_location(word: str) -> bool:
    """Return whether an argument is HOST:PORT or an invitation file. Raises AuthError if it exposes a token."""
    if re.fullmatch(r"(tcp|tls|unix):.*/[\w-]{40,}", word):
        raise AuthError("other users can read an invitation on the command line", f"set {VARIABLE} to it")
    return HOST_PORT.fullmatch(word) is not None or (os.path.isfile(word) and not _is_program(word))


def _is_program(path: str) -> bool:
    with contextlib.suppress(OSError), open(path, "rb") as file:
        if file.read(4).startswith((b"#!", b"\x7fELF")):
            return True
    return path.endswith(".py")


def find(where: str = "") -> Invitation:
    """Resolve an invitation or its file. If `where` is empty or HOST:PORT, try the environment, then the newest local
    run, then a prompt. Raises AuthError."""
    host_port = where if HOST_PORT.fullmatch(where) else ""
    text = "" if host_port else where
    text = text or os.environ.pop(VARIABLE, "") or _of_newest(host_port)  # Child processes must not inherit it.
    if not text and sys.stdin is not None and sys.stdin.isatty():
        text = getpass.getpass("Invitation from `paceline invite` on the serving machine (input is hidden): ")
    if not text:
        what = f"no invitation to {host_port or 'a run'}"
        fix = f"set {VARIABLE} to the output of `paceline invite` on the serving machine, or {TORCHRUN_HINT}"
        raise AuthError(
            what, f"{fix}. To run a script in one process, use `paceline run --workers 1 -- python train.py`"
        )
    if os.path.isfile(text):
        text = read_private(Path(text), "the invitation")
    invitation = Invitation.read(text)
    return invitation.at(host_port) if host_port else invitation


def find_for_this_host(where: str = "") -> Invitation:
    """Like `find`, but on the serving host, prefer loopback unless `where` is HOST:PORT."""
    found = find(where)
    if HOST_PORT.fullmatch(where) or not (endpoints := endpoints_of(found.address)):
        return found
    with contextlib.suppress(OSError):  # This host may not recognize an advertised address as its own.
        folder = newest(Path("runs"))
        is_served_here = folder is not None and (folder / FILE).read_bytes().strip() == str(found).encode()
        if folder is not None and is_served_here and (saved := credentials.load(folder)) is not None:
            return Invitation(with_endpoints(found.address, [*endpoints_of(saved.address), *endpoints]), found.token)
    return Invitation(prefer_loopback(found.address), found.token)


def _of_newest(host_port: str) -> str:
    """Return the newest local run's invitation if its address matches."""
    if (folder := newest(Path("runs"))) is None:
        return ""
    text = (folder / FILE).read_text()
    host, _, port = host_port.rpartition(":")
    host = host.strip("[]")
    kept = endpoints_of(Invitation.read(text).address)
    matches = not host_port or any(str(each.port) == port and (each.host == host or is_loopback(host)) for each in kept)
    return text if matches else ""
