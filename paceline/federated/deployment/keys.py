"""The server's credentials, the list of sites, and the key file that each site receives.

Sites are managed only through the enrolment's folder, so no network message can add or revoke one.
"""

import contextlib
import hashlib
import os
import re
import secrets
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Annotated

import msgspec
from msgspec import Meta, Struct

from paceline.errors import JobError, nearest
from paceline.links.endpoints import format_endpoints, read_endpoints
from paceline.links.transport.address import endpoints_of, with_endpoints
from paceline.links.transport.advertised_address import prefer_loopback
from paceline.links.transport.tls import Identity, fingerprint
from paceline.store import folder_lock
from paceline.store.events import event_types as ev
from paceline.store.events.reader import replay
from paceline.utils.atomic_files import read_private, sync, write_private

CREDENTIALS = "credentials"
SITES = "sites.json"
KEYS = "keys"
STUDY = "enrolment.json"
LAST_STUDY = "last_study.json"
NAME = r"\A[A-Za-z0-9][A-Za-z0-9_.-]{0,63}\Z"
REVOKED = "revoked"


class Credentials(Struct, frozen=True):
    """The server's network settings and secrets, which stay the same across restarts.

    All sites share `token`. It only keeps strangers away from the frame parser, and admits nobody to the federation.
    """

    identity: Identity
    token: bytes
    listen: str = "127.0.0.1:0"
    address: str = ""
    lease_s: float = 120.0
    max_model_bytes: int = 16 * 10**9
    timeout_s: float = 3600.0

    def __repr__(self) -> str:
        return f"Credentials({self.address!r}, ...)"


class StudyRecord(Struct, frozen=True):
    """What a run folder remembers of a shared enrolment. `changes` are the study's own values for `Credentials`."""

    enrolment: str
    sites: list[str] = []
    changes: dict[str, str | int | float] = {}


class SiteKey(Struct, frozen=True):
    """The content of a key file. A site shows `secret` only to a server whose certificate has this `fingerprint`."""

    name: Annotated[str, Meta(pattern=NAME)]
    address: str
    fingerprint: Annotated[str, Meta(min_length=43)]
    token: bytes
    secret: bytes

    @property
    def server(self) -> str:
        """The server's address for the transport."""
        return f"tls:{self.address}#{self.fingerprint}"

    @property
    def label(self) -> str:
        """The server's name in a site's log."""
        return f"{self.address}#{self.fingerprint}"

    def at(self, address: str = "") -> SiteKey:
        """Return the key with another `address`, or with its own as this host should dial it. Raises JobError."""
        endpoints = read_endpoints("address", address or self.address)
        if not address:
            endpoints = endpoints_of(prefer_loopback(with_endpoints(self.server, endpoints)))
        return msgspec.structs.replace(self, address=format_endpoints(endpoints))

    def __repr__(self) -> str:
        return f"SiteKey({self.name!r}, ...)"


def add_site(folder: str | os.PathLike[str], name: str) -> Path:
    """Create a site's key. A running server accepts it at once, and the other keys stay valid.

    Args:
        folder: The enrolment, or a study's run folder.
        name: Up to 64 letters, digits, dots, hyphens and underscores. A revoked name gets a new key.

    Returns:
        The key file, `keys/NAME.key` in the enrolment. Move it to the site: the server needs only its hash.

    Raises:
        JobError: The name is invalid or in use, or the folder is not a server's.
    """
    folder = enrolment_of(folder)
    with _editing(folder) as sites:
        check_names([*(each for each in sites if (each, sites[each]) != (name, REVOKED)), name])
        server = read_credentials(folder)
        key = SiteKey(
            name, server.address, fingerprint(server.identity.certificate), server.token, secrets.token_bytes(32)
        )
        sites[name] = digest(key.secret)
    write(key_file(folder, name), key)  # Last, so that a key file is valid as soon as it exists.
    return key_file(folder, name)


def revoke_site(folder: str | os.PathLike[str], name: str) -> None:
    """Invalidate a site's key. A running server disconnects the site, and takes no further update from it.

    Args:
        folder: The enrolment, or a study's run folder.
        name: The site's name.

    Raises:
        JobError: There is no such site, or the folder is not a server's.
    """
    folder = enrolment_of(folder)
    with _editing(folder) as sites:
        if name not in sites:
            raise JobError(f"{folder} has no site {name!r}", nearest(name, list(sites)))
        sites[name] = REVOKED
        key_file(folder, name).unlink(missing_ok=True)


def list_sites(folder: str | os.PathLike[str]) -> dict[str, str]:
    """Describe the sites of a federation, in the order in which they were added.

    Args:
        folder: A study's run folder, or an enrolment, which stands for its last study.

    Returns:
        Each site's last recorded status by name: "invited", "connected", "disconnected" or "revoked".

    Raises:
        JobError: The folder is not a server's.
    """
    sites = read_sites(enrolment_of(folder))
    status = dict[str, str]()
    for event in replay(
        last_study(Path(folder).expanduser()) / "events/server.jsonl", ev.Connected, ev.Disconnected, ev.Resume
    ):
        if isinstance(event, ev.Connected | ev.Disconnected):
            status[event.client] = ev.kind_of(type(event))
        else:
            status = dict.fromkeys(status, "disconnected")
    return {name: REVOKED if sites[name] == REVOKED else status.get(name, "invited") for name in sites}


def study_record(folder: Path) -> StudyRecord | None:
    return read_record(folder / STUDY, StudyRecord) if os.path.isfile(folder / STUDY) else None


def enrolment_of(folder: str | os.PathLike[str]) -> Path:
    """Return the shared enrolment of the study in `folder`, or else `folder` itself."""
    folder = Path(folder).expanduser().absolute()
    return Path(record.enrolment) if (record := study_record(folder)) else folder


def last_study(folder: Path) -> Path:
    """Return the run folder of the study that last used the enrolment `folder`, or else `folder` itself."""
    return folder / read_record(folder / LAST_STUDY, str) if os.path.isfile(folder / LAST_STUDY) else folder


def parse_names(sites: Sequence[str] | str) -> list[str]:
    """Return the names in a list, or in a text with commas. Raises JobError."""
    check_names(names := sites.replace(",", " ").split() if isinstance(sites, str) else list(sites))
    return names


def is_name(name: object) -> bool:
    return isinstance(name, str) and bool(re.match(NAME, name))


def check_names(names: Iterable[str]) -> None:
    """Raise JobError unless the names are valid and distinct, also as file names that ignore case."""
    seen = set()
    for name in names:
        if not is_name(name):
            raise JobError(f"invalid site name {name!r}", "use up to 64 letters, digits, dots, hyphens and underscores")
        if name.lower() in seen:
            raise JobError(f"there is already a site {name!r}", "choose another name, or revoke it to replace its key")
        seen.add(name.lower())


def host_port(setting: str, text: str) -> str:
    """Return `text`. Raises JobError unless it is HOST:PORT."""
    found = re.fullmatch(r"(?:(?:[\w-]{1,63}\.)*[\w-]{1,63}\.?|\[[\w:.%]+\]):([0-9]{1,5})", str(text))
    if not found or int(found[1]) > 65535:
        raise JobError(f"{setting} = {text!r}", "write it as HOST:PORT, such as 10.0.0.5:7000")
    return text


def digest(secret: bytes) -> str:
    return hashlib.sha256(secret).hexdigest()


def key_file(folder: Path, name: str) -> Path:
    return folder / KEYS / f"{name}.key"


def read_sites(folder: Path) -> dict[str, str]:
    """Return the digest of each site's secret, or `REVOKED`. Raises JobError."""
    require_server_folder(folder)
    return read_record(folder / SITES, dict[str, str])


def read_record[Value](path: Path, kind: type[Value]) -> Value:
    """Read a JSON file that the server has written, and that holds no secret. Raises JobError."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=kind)
    except (OSError, ValueError, RecursionError, msgspec.DecodeError) as error:
        raise JobError(f"{path} is damaged: {error}", "restore it from a backup") from None


def require_server_folder(folder: Path) -> None:
    if not os.path.isfile(folder / SITES):
        fix = "give the folder of `paceline federate enrol`, or a run folder of `paceline federate serve`"
        raise JobError(f"{folder} has no {SITES}", fix)


def read_credentials(folder: Path) -> Credentials:
    return read(folder / CREDENTIALS, Credentials, "the server's credentials")


def read[Value](path: Path, kind: type[Value], what: str) -> Value:
    """Read a private JSON file, which errors call `what`. Raises JobError."""
    try:
        return msgspec.json.decode(read_private(path, what), type=kind)
    except msgspec.DecodeError as error:
        raise JobError(f"{path} does not hold {what}: {error}", "use an unchanged copy of the original file") from None


def write(path: Path, value: object) -> None:
    """Write a private JSON file durably. Raises SaveError."""
    write_private(path, msgspec.json.format(msgspec.json.encode(value)).decode() + "\n")
    with contextlib.suppress(OSError):  # Some file systems cannot sync a folder.
        sync(path.parent)


@contextlib.contextmanager
def _editing(folder: Path) -> Iterator[dict[str, str]]:
    require_server_folder(folder)
    with contextlib.suppress(OSError):  # The lock reports a read-only folder.
        (folder / KEYS).mkdir(0o700)
    with folder_lock.locked(folder / KEYS):
        yield (sites := read_sites(folder))
        write(folder / SITES, sites)
