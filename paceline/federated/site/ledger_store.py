"""Read and write a site's privacy ledgers, together with those of its other folders and the server's copy."""

import logging
import os
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from paceline.errors import SaveError
from paceline.federated.boundary import Limits
from paceline.federated.messages import Ledgers, Task
from paceline.federated.privacy import site_ledgers
from paceline.federated.site.known_folders import KnownFolders
from paceline.federated.site.state import FileStore, Store
from paceline.utils.log import notice

logger = logging.getLogger(__name__)

KEY = "privacy"
"""One record serves all runs and is never rolled back, so that a server cannot reset it."""

MAX_NOTICES = 3
UNCOUNTED = "ε does not include the privacy ledger of site {name} in {folder}, because {why}"
SAME_RECORDS = ". If that site had the same records, use that folder (--folder, or `folder` in site.toml)"


class Account(NamedTuple):
    """All that a site is known to have spent.

    Attributes:
        ledger_id: The key in `ledgers` under which this folder counts its further updates.
        uncounted: Why each of the site's other folders is missing from `ledgers`.
    """

    ledger_id: str
    ledgers: Ledgers
    uncounted: dict[Path, str]


class LedgerStore:
    """Holds one site's ledgers. Each has an id, so one that is found in several places counts once.

    Args:
        store: The site's durable state.
        limits: The site's limits.
        folders: The other folders of a real site.
    """

    def __init__(self, store: Store, limits: Limits, folders: KnownFolders | None = None) -> None:
        self._store = store
        self._limits = limits
        self._folders = folders

    def register(self) -> None:
        """Let the site's later folders find the ledger that this one already has."""
        if self._folders is None:
            return
        try:
            saved = self._store.get(KEY) or {}
            if "example" in saved:  # It needs a lasting id before another folder reads it.
                self.write(*_read_record(self._store))
            else:
                self._register(saved.get("folder", ""))
        except SaveError:  # The first task that needs the ledger fails with this error, and tells the server.
            logger.debug("the site's ledger is unusable", exc_info=True)

    def read(self, task: Task) -> Account:
        """Return the ledgers, with all that the server's copy and the site's other folders add to them."""
        ledger_id, own = _read_record(self._store)
        if task.ledgers and not own:
            notice("this site has no privacy ledger, so it continues with the server's copy. Was its folder lost?")
        ledgers = site_ledgers.merge(own, task.ledgers)
        others = list(self._read_others())
        if any(other.ledger_id == ledger_id and other.ledgers for other in others):
            ledger_id = _new_id()  # One folder is a copy of the other, and the two would hide each other's updates.
        for other in others:
            if not self._reason_to_leave_out(other):
                ledgers = site_ledgers.merge(ledgers, other.ledgers)
        missing = [other for other in others if _is_missing(other, ledgers)]
        return Account(ledger_id, ledgers, {other.folder: self._reason_to_leave_out(other) for other in missing})

    def explain(self, account: Account) -> None:
        """Say what the ε of a site with a budget leaves out."""
        if self._folders is None:
            return
        for folder, why in list(account.uncounted.items())[:MAX_NOTICES]:
            notice(UNCOUNTED.format(name=self._folders.name, folder=folder, why=why))
        if not account.ledgers:
            logger.info("site %s starts a new privacy ledger in %s", self._folders.name, self._folders.folder)

    def write(self, ledger_id: str, ledgers: Ledgers) -> None:
        """Replace the site's record. Raises SaveError."""
        self._store[KEY] = {"folder": ledger_id, "ledgers": ledgers}
        self._register(ledger_id)

    def _register(self, ledger_id: str) -> None:
        if self._folders is None:
            return
        try:
            self._folders.register(ledger_id)
        except SaveError as error:  # A container may have no writable home folder.
            if self._limits.max_epsilon:
                notice(f"{error.what}, so this site's privacy ledger will not follow a moved key; set XDG_STATE_HOME")
            logger.debug("the site's folder is not registered", exc_info=True)

    def _read_others(self) -> Iterator[_OtherFolder]:
        for entry in self._folders.others() if self._folders else ():
            try:
                ledger_id, ledgers = _read_record(FileStore(entry.folder / "state"))
            except SaveError as error:
                notice(error.what)
                ledger_id = ""
                ledgers = {}
            if ledgers:
                yield _OtherFolder(entry.folder, ledger_id, ledgers)
            elif entry.ledger_id:
                yield _OtherFolder(entry.folder, entry.ledger_id, {})

    def _reason_to_leave_out(self, other: _OtherFolder) -> str:
        """A name may have been used again for other records, so only a site's own limit makes another folder count."""
        if not other.ledgers:
            return "that ledger is gone. If this site has the same records, lower max_epsilon by what they have spent"
        if not self._limits.max_epsilon:
            return "this site has no max_epsilon" + SAME_RECORDS
        if self._folders is not None and self._folders.is_chosen:
            return "this site was given another folder" + SAME_RECORDS
        example, client = (all(row[0] for row in each.rows) for each in site_ledgers.totals(other.ledgers))
        if not (example or (client and self._limits.trust_server_noise)):
            return "it has an update without noise. If this site has the same records, no ε holds for them"
        return ""


class _OtherFolder(NamedTuple):
    """Another folder of the site. It has no `ledgers` if they were deleted, moved or damaged."""

    folder: Path
    ledger_id: str
    ledgers: Ledgers


def _is_missing(other: _OtherFolder, ledgers: Ledgers) -> bool:
    return other.ledger_id not in ledgers or site_ledgers.merge(ledgers, other.ledgers) != ledgers


def _read_record(store: Store) -> tuple[str, Ledgers]:
    """Return a folder's id, which is new if it has none, and its ledgers."""
    saved = store.get(KEY) or {}
    ledger_id = saved.get("folder") or _new_id()
    if "example" in saved:  # The record had one pair of ledgers before it had ids.
        return ledger_id, {ledger_id: (saved["example"], saved["client"])}
    return ledger_id, saved.get("ledgers", {})


def _new_id() -> str:
    return os.urandom(8).hex()
