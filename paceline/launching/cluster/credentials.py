"""Keep a joinable run's secrets in its folder, so that its invitation stays valid when it resumes."""

import logging
from pathlib import Path

import msgspec

from paceline.errors import JobError
from paceline.links.transport import Identity
from paceline.links.transport.address import endpoints_of
from paceline.utils.atomic_files import read_private, write_private

logger = logging.getLogger(__name__)

FILE = "credentials"


class Credentials(msgspec.Struct, frozen=True):
    """The run's token, and server 0's address and TLS key. Workers learn the other servers' from server 0."""

    address: str
    token: bytes
    identity: Identity | None
    advertised: str = ""
    """The address in the invitation. `address` is the one for this host."""

    def __repr__(self) -> str:
        return f"Credentials({self.address!r}, ...)"

    @property
    def port(self) -> int:
        """Server 0's TCP port, or 0 for a Unix socket."""
        port = self.address.partition("#")[0].rpartition(":")[2]
        return int(port) if port.isdecimal() else 0

    def is_reached_with(self, earlier: Credentials) -> bool:
        """Return whether the invitation of an `earlier` start of the run still leads to this server."""
        old, new = (each.advertised or each.address for each in (earlier, self))
        return old == new or (old[:3] == new[:3] and not set(endpoints_of(old)).isdisjoint(endpoints_of(new)))


def save(folder: Path, credentials: Credentials) -> None:
    """Write the file, which only this user can read. Raises SaveError."""
    write_private(folder / FILE, msgspec.json.encode(credentials).decode())


def load(folder: Path) -> Credentials | None:
    """Return the saved credentials, unless they are missing, damaged or readable by other users."""
    if not (folder / FILE).exists():
        return None
    try:
        return msgspec.json.decode(read_private(folder / FILE, "the credentials"), type=Credentials)
    except JobError as error:
        problem = error.what
    except msgspec.DecodeError:
        problem = f"{folder / FILE} is damaged"
    logger.warning("%s; issuing a new invitation", problem)
    return None
