"""`join --fetch`: download the offered project into a new folder, which appears only once it is complete."""

import contextlib
import hashlib
import os
import re
import shlex
import socket
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import msgspec

from paceline._version import __version__
from paceline.client.reconnection import REFUSED_S, UNREACHABLE, Backoff
from paceline.errors import FrameError, JobError, SaveError
from paceline.launching.cluster.invitation import Invitation
from paceline.launching.project import consent, kept_copy, rules
from paceline.launching.project.kept_copy import is_intact, set_modes
from paceline.launching.project.versions import report_version_differences
from paceline.links import transport
from paceline.protocol import messages as m
from paceline.store.checkpoints.transfer import Downloader, Pace
from paceline.utils.log import TransferProgress

REPLY_TIMEOUT_S = 30.0

PACE = Pace(128 << 10, 1 << 20)
"""Little is in flight, so that training traffic and heartbeats do not queue behind it on a slow link."""


class Fetched(NamedTuple):
    """A project on this machine. `script` is the train function or the command, with its arguments, that was shown."""

    folder: Path
    script: Sequence[str]


def fetch_project(invited: Invitation, parent: Path, own_script: Sequence[str] = (), asks: bool = True) -> Fetched:
    """Show the run's project, and download it unless this machine has accepted the same offer before.

    Args:
        invited: The run.
        parent: Where to create the project's folder.
        own_script: The train function and arguments that the user has given in place of the job's.
        asks: Whether the user must agree on standard input.

    Raises:
        JobError: The run offers nothing, the offer breaks a rule, the user does not agree, or a file has changed.
        SaveError: A file is damaged or cannot be written.
        PacelineError: The run is unreachable.
    """
    offer = _request_offer(invited)
    script = own_script or (() if offer.command else offer.script)
    if len(own_script) == 1:
        script = [*own_script, *offer.script[1:]]
    if not (command := script or offer.command):
        raise JobError("the run names no script or command", "name one: `paceline join --fetch script.py:train`")
    digest = hashlib.sha256(
        msgspec.json.encode([offer.run, offer.command, offer.script, offer.files, offer.folder_modes, *offer.sent])
    ).hexdigest()
    name = "-".join(re.findall(r"\w+", offer.name[:40])) or "project"
    if rules.OVER_SSH in os.environ:  # The user who has started the run is this machine's too.
        report_version_differences(invited)
        folder = kept_copy.update(parent, name, digest, offer, lambda *what: _Download(invited, *what).run())
        return Fetched(folder, command)
    folder = parent / f"{name}-{digest[:8]}"
    if _is_fetched(folder, digest):
        consent.say(f"The project is already in {folder.name}/. Running there: {shlex.join(command)}")
        if edited := [file.path for file in offer.files if not is_intact(folder, file.path, file)]:
            consent.say(f"Changed on this machine: {rules.shortened(edited, 5)}. Remove the folder to fetch it again.")
        report_version_differences(invited)
        return Fetched(folder, command)
    if os.path.lexists(folder):
        raise JobError(f"{folder} exists, and is not this run's project", "move it away, or join from another folder")
    consent.show(offer, command)
    report_version_differences(invited)
    if asks:
        consent.ask(offer, folder.name)
    _create(folder, digest, invited, offer)
    consent.say(f"Fetched the project into {folder}")
    return Fetched(folder, command)


def _connect(invited: Invitation) -> socket.socket:
    return transport.connect_to_server(invited.address, invited.token, REPLY_TIMEOUT_S)


def _request_offer(invited: Invitation) -> m.ProjectOffer:
    with _connect(invited) as sock:
        try:
            server = transport.ask(sock, m.Version(m.PROTOCOL, __version__), m.DECODER, (m.Version,), REPLY_TIMEOUT_S)
            m.check_protocol(m.PROTOCOL, server.protocol)
            offer = transport.ask(sock, m.RequestProject(), m.DECODER, (m.ProjectOffer,), REPLY_TIMEOUT_S)
        except FrameError as error:  # A decoder's error can quote the server's bytes.
            raise FrameError(rules.printable(error.what), error.fix) from None
    if not (offer.name or offer.files):
        fix = "start it with --offer-project, or copy the project here and join without --fetch"
        raise JobError("the run does not offer its project", fix)
    rules.check_offer(offer)
    return offer


def _is_fetched(folder: Path, digest: str) -> bool:
    """Return whether this user has accepted that offer. In a shared folder, someone else could have made the mark."""
    with contextlib.suppress(OSError):
        return folder.lstat().st_uid == os.geteuid() and (folder / rules.FETCHED_MARK).read_bytes() == digest.encode()
    return False


def _create(folder: Path, digest: str, invited: Invitation, offer: m.ProjectOffer) -> None:
    try:
        with tempfile.TemporaryDirectory(prefix=f".{folder.name}-", dir=folder.parent) as scratch:
            complete = _Download(invited, offer.files, Path(scratch)).run()
            set_modes(complete, offer)
            (complete / rules.FETCHED_MARK).write_text(digest)
            complete.rename(folder)
    except OSError as error:
        if not _is_fetched(folder, digest):  # Another join in the same folder may have finished first.
            what = f"cannot write the project to {folder}: {error.strerror or error}"
            raise SaveError(what, "free disk space, or join from a folder that you may write to") from None


class _Download:
    """Receives each file in `scratch` under its hash, and gives it its path once it is verified."""

    def __init__(self, invited: Invitation, files: Sequence[m.ProjectFile], scratch: Path) -> None:
        self._invited = invited
        self._scratch = scratch
        self._project = scratch / "project"
        self._missing = list(reversed(files))
        self._progress = TransferProgress("fetching the project", sum(file.nbytes for file in files))
        self._stored_bytes = self._furthest_bytes = 0
        self._backoff: Backoff | None = None

    def run(self) -> Path:
        """Return the complete folder. After a dropped link, the download continues where it was."""
        self._project.mkdir()
        while self._missing:
            try:
                with _connect(self._invited) as sock:
                    while self._missing:
                        self._fetch(sock, self._missing[-1])
                        self._stored_bytes += self._missing.pop().nbytes
            except UNREACHABLE as error:
                self._backoff = self._backoff or Backoff(REFUSED_S)
                if not self._backoff.sleep():
                    raise type(error)(f"nothing was fetched: {rules.printable(error.what)}", error.fix) from None
        return self._project

    def _fetch(self, sock: socket.socket, file: m.ProjectFile) -> None:
        def receive() -> m.FileData:
            reply = transport.await_reply(sock, m.DECODER, (m.FileData, m.ProjectFileChanged), REPLY_TIMEOUT_S)
            if isinstance(reply, m.ProjectFileChanged):
                what = f"nothing was fetched, because {file.path} has changed on the first machine since it was offered"
                raise JobError(what, "restore it there, or start the run again; list output files in .gitignore")
            return reply

        downloader = Downloader(lambda request: transport.send_request(sock, request, REPLY_TIMEOUT_S), receive, PACE)
        part = m.CheckpointFile(file.sha256, file.nbytes, file.crc32)
        try:
            downloader.fetch(part, self._scratch, f"{m.PROJECT_PREFIX}{file.path}/", self._on_position)
        except SaveError as error:  # A wrong size or checksum is reported below, under the file's own name.
            if isinstance(error.__cause__, OSError):
                raise error.__cause__ from None
        if not is_intact(self._scratch, file.sha256, file):
            what = f"nothing was fetched, because {file.path} arrived with another size or hash than was offered"
            raise SaveError(what, "fetch again, or copy the project here and join without --fetch")
        self._store(file)

    def _on_position(self, position: int) -> None:
        if self._stored_bytes + position > self._furthest_bytes:
            self._furthest_bytes = self._stored_bytes + position
            self._backoff = None
            self._progress.reach(self._furthest_bytes)

    def _store(self, file: m.ProjectFile) -> None:
        path = self._project / file.path
        if path.exists():
            what = f"nothing was fetched, because this file system cannot tell {file.path} from another offered name"
            raise JobError(what, "rename one of them on the serving machine")
        path.parent.mkdir(parents=True, exist_ok=True)
        (self._scratch / file.sha256).rename(path)
