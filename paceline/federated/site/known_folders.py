"""The list of the folders that a site has had under this user account, through which it finds its earlier ledgers.

A site is identified by its name. Its key does not serve, because every enrolment issues a new one.
"""

import glob
import hashlib
import os
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import quote, unquote_to_bytes

import msgspec

from paceline.errors import SaveError
from paceline.utils.atomic_files import write_file
from paceline.utils.log import notice
from paceline.utils.records import Record


class Entry(Record):
    """One folder of a site. `ledger_id` is empty until the folder has a ledger."""

    path: str
    """The folder's path, percent-encoded, because a path need not be valid text."""
    ledger_id: str = ""

    @property
    def folder(self) -> Path:
        return Path(os.fsdecode(unquote_to_bytes(self.path)))


class KnownFolders:
    """Keeps one file for each of a site's folders, so that sites which run at the same time need no lock.

    Args:
        name: The site's name.
        folder: Its present folder.
        is_chosen: Whether the operator has named that folder. Otherwise, it is wherever the key file happens to be.
    """

    def __init__(self, name: str, folder: Path, is_chosen: bool) -> None:
        self.name = name
        self.folder = folder.resolve()
        self.is_chosen = is_chosen
        state_home = os.environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state")
        self._place = Path(state_home, "paceline", "sites", name).absolute()
        self._own_file = self._place / f"{hashlib.sha256(os.fsencode(self.folder)).hexdigest()[:16]}.json"
        self._written: Entry | None = None

    def register(self, ledger_id: str) -> None:
        """Add the present folder to the list. Raises SaveError."""
        entry = Entry(quote(os.fsencode(self.folder)), ledger_id)
        if entry == self._written:
            return
        try:
            self._place.mkdir(0o700, parents=True, exist_ok=True)
        except OSError as error:
            raise SaveError(f"cannot create {self._place}: {error.strerror}") from error
        write_file(self._own_file, msgspec.json.encode(entry))
        self._written = entry

    def others(self) -> Iterator[Entry]:
        """Yield the site's other folders, which may no longer exist."""
        for file in sorted(map(Path, glob.glob(os.path.join(glob.escape(str(self._place)), "*.json")))):
            try:
                if file != self._own_file:
                    yield msgspec.json.decode(file.read_bytes(), type=Entry)
            except (OSError, msgspec.DecodeError) as error:
                notice(f"cannot read {file}, so a privacy ledger of site {self.name} may not count: {error}")
