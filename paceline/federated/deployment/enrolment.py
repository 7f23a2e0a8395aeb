"""An enrolment: the folder with a server's address, its sites' keys and their privacy ledgers, which studies share.

A study that is started without one is its own enrolment, so its run folder can serve later studies.
"""

import contextlib
import logging
import os
import secrets
import socket
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from paceline.errors import JobError, nearest
from paceline.federated.deployment import keys
from paceline.federated.messages import Ledgers
from paceline.links.endpoints import Endpoint, format_endpoints, read_endpoints
from paceline.links.transport import WILDCARD_HOSTS, bind, tls
from paceline.links.transport.advertised_address import advertised, loopback_warning
from paceline.store import folder_lock

logger = logging.getLogger(__name__)

LEDGERS = "ledgers.json"


def enrol(
    folder: str | os.PathLike[str], *, sites: Sequence[str] | str = (), listen: str = "", advertise: str = ""
) -> dict[str, Path]:
    """Create the server's certificate and the sites' keys once, for all studies that `serve` runs with `enrolment`.

    An existing enrolment keeps its certificate and keys. It gains the new sites, and takes a new address.

    Args:
        folder: The enrolment's folder. It holds the server's private key.
        sites: Names to create key files for.
        listen: HOST:PORT on which every study listens, such as "0.0.0.0:7000". By default only this host can join,
            on a port that is free now.
        advertise: What sites dial, as HOST or HOST:PORT with commas. By default, all addresses that `listen` covers.

    Returns:
        The new key files by site. Move each to its site.

    Raises:
        JobError: A name or address is invalid, or the address would change during a study.
        AddressError: The server cannot listen on that address.
    """
    names = keys.parse_names(sites)
    folder = keys.enrolment_of(folder)
    exists = (folder / keys.SITES).is_file()
    if listen or advertise or not exists:
        if folder_lock.holder(folder):
            raise _in_use(folder)
        listener, credentials = listen_on(
            keys.read_credentials(folder) if exists else new_credentials(), listen, advertise
        )
        release_port(listener)
        with contextlib.suppress(OSError):  # Writing reports the error.
            folder.mkdir(0o700, parents=True)
        save_credentials(folder, credentials)
    created = invite(folder, names)
    if known := [name for name in names if name not in created]:
        logger.info("already enrolled: %s; `revoke` and `add` replace a key", ", ".join(known))
    return created


def new_credentials() -> keys.Credentials:
    return keys.Credentials(tls.make_identity(), secrets.token_bytes(32))


def save_credentials(folder: Path, credentials: keys.Credentials) -> None:
    """Make `folder` an enrolment, or update its credentials."""
    keys.write(folder / keys.CREDENTIALS, credentials)
    if not (folder / keys.SITES).exists():
        keys.write(folder / keys.SITES, {})


def invite(folder: Path, names: Sequence[str]) -> dict[str, Path]:
    """Create keys for the names that the enrolment does not know."""
    known = keys.read_sites(folder)
    return {name: keys.add_site(folder, name) for name in names if name not in known}


def listen_on(saved: keys.Credentials, listen: str, advertise: str) -> tuple[socket.socket, keys.Credentials]:
    """Return the listener, and the credentials with its actual port and the address that sites dial."""
    listen = keys.host_port("listen", listen or saved.listen)
    advertise = advertise or (saved.address if listen == saved.listen else "")
    given = read_endpoints("advertise", advertise, default_port=0) if advertise else []
    listener, _ = bind(f"tls:{listen}", saved.identity)
    host = listen.rpartition(":")[0].strip("[]")
    bound = Endpoint(*listener.getsockname()[:2])
    named = Endpoint(host, bound.port)
    told = [Endpoint(each.host, each.port or bound.port) for each in given]
    told = told or (advertised(bound) if host in WILDCARD_HOSTS else [named])
    if warning := loopback_warning(host, bound, told):
        logger.warning("%s", warning)
    return listener, replace(saved, listen=str(named), address=format_endpoints(told))


def release_port(listener: socket.socket) -> None:
    """Close a listener, and on Linux free its port for the next study even if a child process has inherited it."""
    with listener, contextlib.suppress(OSError):
        listener.shutdown(socket.SHUT_RDWR)


class Enrolment:
    """An enrolment as one study sees it.

    Args:
        folder: The enrolment's folder.
        selected: The sites that take part. If it is empty, all do, including those that are added later.
    """

    def __init__(self, folder: Path, selected: Sequence[str] = ()) -> None:
        self.folder = folder
        self.selected = list(selected)
        self.ledgers = keys.read_record(folder / LEDGERS, dict[str, Ledgers]) if (folder / LEDGERS).exists() else {}

    def includes(self, name: str) -> bool:
        return not self.selected or name in self.selected

    def participants(self) -> list[str]:
        """Return the unrevoked sites that take part."""
        sites = keys.read_sites(self.folder)
        return [name for name in sites if sites[name] != keys.REVOKED and self.includes(name)]

    def require(self, names: Sequence[str]) -> None:
        """Raise JobError unless each of these sites has a valid key."""
        sites = keys.read_sites(self.folder)
        for name in names:
            if sites.get(name, keys.REVOKED) == keys.REVOKED:
                add = f"`paceline federate add {self.folder} {name}` creates a key"
                what = f"site {name!r} is {'revoked' if name in sites else 'not enrolled'} in {self.folder}"
                raise JobError(what, add if name in sites else f"{nearest(name, list(sites))}; {add}")

    def save_ledgers(self, ledgers: dict[str, Any]) -> None:
        """Write a study's ledgers durably if they have changed. Other sites keep theirs. Raises SaveError."""
        if (merged := self.ledgers | ledgers) != self.ledgers:
            keys.write(self.folder / LEDGERS, merged)
            self.ledgers = merged


@contextlib.contextmanager
def reserved(folder: Path) -> Iterator[None]:
    """Keep other studies out of an enrolment, whose port and ledgers they would share. Raises JobError."""
    with contextlib.ExitStack() as stack:
        try:
            stack.enter_context(folder_lock.locked(folder))
        except JobError:
            if folder_lock.holder(folder):
                raise _in_use(folder) from None
            raise
        yield


def _in_use(folder: Path) -> JobError:
    what = f"the enrolment {folder} is in use by the study {keys.last_study(folder)} ({folder_lock.holder(folder)})"
    return JobError(what, "an enrolment runs one study at a time: wait for that study to end, or stop it")
