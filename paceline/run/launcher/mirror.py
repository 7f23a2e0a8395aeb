"""`paceline join --mirror FOLDER`: keep a copy of the run folder, from which this machine can serve the run."""

import logging
import os
import re
import socket
import threading
import time
import tomllib
from pathlib import Path

from paceline import job as jobs
from paceline.client.reconnection import MAX_DELAY_S, UNREACHABLE
from paceline.errors import JobError, SaveError
from paceline.launching.cluster.invitation import Invitation
from paceline.links import transport
from paceline.links.endpoints import Endpoint
from paceline.protocol import messages as m
from paceline.protocol.findings import Verdict
from paceline.store import folder_lock
from paceline.store.checkpoints import checkpoint_folder, failed_checks, integrity
from paceline.store.checkpoints.transfer import Downloader, Pace, partial_path
from paceline.utils.atomic_files import ARCHIVE, atomic_write, link, sync
from paceline.utils.log import notice

logger = logging.getLogger(__name__)

REPLY_TIMEOUT_S = 30.0
INCOMING = "incoming"
"""The folder in `cuts/` that receives a checkpoint. It gets its number once it is verified."""

PACE = Pace(256 << 10, 1 << 20)
"""A mirror keeps little in flight, so it leaves a slow link's queue to the training traffic."""

EVENT_LOG = re.compile(r"events/[a-z]+(-\d+)?\.jsonl")


class Mirror:
    """Copies each new checkpoint in a background thread. A slow link skips some. A failure never stops training."""

    def __init__(self, folder: str, invited: Invitation) -> None:
        self._folder = Path(folder).absolute()
        self._invited = invited
        self._has = m.NextCheckpoint()
        self._logs_session = ""
        """The server process whose event logs are here. A restart truncates them."""

    def start(self) -> None:
        """Claim the folder, and start copying. Raises JobError, or the errors of connecting."""
        sock = self._connect()
        try:
            offer = self._ask(sock)
            if not offer.saves:
                raise JobError(f"mirror = {self._folder}, but the run saves no checkpoints", "serve it with save_every")
            self._claim(offer.run)
        except BaseException:
            sock.close()
            raise
        threading.Thread(target=self._run, args=(sock, offer), name="paceline-mirror", daemon=True).start()

    def _connect(self) -> socket.socket:
        return transport.connect_to_server(self._invited.address, self._invited.token, REPLY_TIMEOUT_S)

    def _ask(self, sock: socket.socket) -> m.CheckpointOffer:
        offer: m.CheckpointOffer = transport.ask(sock, self._has, m.DECODER, (m.CheckpointOffer,), REPLY_TIMEOUT_S)
        return offer

    def _claim(self, run: str) -> None:
        """Accept an empty folder, or a mirror of the same run that has never been resumed. Raises JobError."""
        mark = self._folder / checkpoint_folder.MIRROR_MARK
        try:
            self._folder.mkdir(parents=True, exist_ok=True)
            if not any(self._folder.iterdir()):
                mark.write_text(run)
            is_ours = mark.exists() and mark.read_text() == run
        except OSError as error:
            raise JobError(
                f"mirror = {self._folder}: {error.strerror}", "give a folder that you may write to"
            ) from None
        if not is_ours:
            raise JobError(f"mirror = {self._folder} holds other files, or a run of its own", "give a new folder")

    def _run(self, sock: socket.socket | None, offer: m.CheckpointOffer | None) -> None:
        while True:
            try:
                sock = sock or self._connect()
                offer = offer or self._ask(sock)
                if offer.number >= 0 or self._unseen_verdicts(offer):
                    self._store(sock, offer)
            except (*UNREACHABLE, ConnectionError):  # The worker reports that itself.
                if sock is not None:
                    sock.close()
                sock = None
                time.sleep(MAX_DELAY_S)
            offer = None

    def _unseen_verdicts(self, offer: m.CheckpointOffer) -> tuple[Verdict, ...]:
        """Return the verdicts of the checks that have failed since the checkpoints here were copied."""
        return offer.verdicts[len(failed_checks.read_verdicts(self._folder)) :]

    def _store(self, sock: socket.socket, offer: m.CheckpointOffer) -> None:
        """After a failure on this machine, the next checkpoint is the next attempt."""
        try:
            with folder_lock.locked(self._folder):
                self._claim(offer.run)
                for verdict in self._unseen_verdicts(offer):
                    failed_checks.record(self._folder, verdict)
                    failed_checks.remove_suspects(self._folder, has_check_failed=True)
                if offer.number >= 0:
                    self._copy(sock, offer)
        except ConnectionError:
            raise
        except (JobError, OSError, SaveError) as error:
            notice(f"a checkpoint was not mirrored to {self._folder}: {error}")
        self._has = m.NextCheckpoint(offer.session, offer.number)

    def _copy(self, sock: socket.socket, offer: m.CheckpointOffer) -> None:
        """Fetch the offer's files, and commit its checkpoint last. Raises OSError, SaveError or the link's errors."""
        folder = self._folder
        is_first = not checkpoint_folder.committed(self._folder)
        for name in "events", "log", "cuts":
            (folder / name).mkdir(exist_ok=True)
        incoming = folder / "cuts" / INCOMING
        incoming.mkdir(exist_ok=True)
        downloader = Downloader.over(sock, REPLY_TIMEOUT_S, PACE)
        self._fetch_checkpoint(downloader, f"cuts/{offer.number}/", incoming)
        for name in filter(EVENT_LOG.fullmatch, offer.files):
            _fetch_log(
                downloader, name, offer.files[name], folder / name, is_continued=self._logs_session == offer.session
            )
        self._logs_session = offer.session
        with atomic_write(folder / "environment.json") as temporary:
            temporary.write_bytes(downloader.read("environment.json"))
        with atomic_write(folder / "job.toml") as temporary:
            job = _served_here(
                jobs.job(**tomllib.loads(downloader.read("job.toml").decode())), transport.own_host(sock)
            )
            temporary.write_text(jobs.to_toml(job), "utf-8")
        checkpoint_folder.adopt(folder, incoming, offer.number, job.keep)
        if is_first:
            logger.info("mirroring checkpoints; if the run is lost, run `paceline serve --resume %s` here", folder)

    def _fetch_checkpoint(self, downloader: Downloader, prefix: str, into: Path) -> None:
        """Link the files that an earlier checkpoint has too, such as the frozen weights, and download the others."""
        (into / checkpoint_folder.MANIFEST).write_bytes(downloader.read(prefix + checkpoint_folder.MANIFEST))
        manifest = checkpoint_folder.load(into).manifest
        _remove_other_files(into, manifest.parts)
        numbers = checkpoint_folder.committed(self._folder)[:1]
        earlier = [checkpoint_folder.load(checkpoint_folder.folder_of(self._folder, number)) for number in numbers]
        for part in manifest.parts:
            is_unchanged = part.file == ARCHIVE or manifest.number in numbers
            if is_unchanged and earlier and part in earlier[0].manifest.parts:
                link(earlier[0].folder / part.file, into / part.file)
            else:
                downloader.fetch(part, into, prefix)
        integrity.verify(into, manifest)
        for path in into.iterdir():
            sync(path)


def _served_here(job: jobs.Job, own_host: str) -> jobs.Job:
    """Replace the addresses that belong to the serving machine. This machine's user has offered no folder."""
    host, port = job.place(0)
    if job.listen and host not in transport.WILDCARD_HOSTS and not transport.is_loopback(host):
        own = transport.own_address() if transport.is_loopback(own_host) else own_host
        job = jobs.job(job, listen=str(Endpoint(own, port)))
    return jobs.job(job, advertise="", offer_project=False)


def _remove_other_files(folder: Path, parts: tuple[m.CheckpointFile, ...]) -> None:
    """Keep only what an interrupted copy has left of these files."""
    wanted = {folder / checkpoint_folder.MANIFEST}
    for part in parts:
        wanted |= {folder / part.file, partial_path(folder / part.file, part.nbytes, part.crc32)}
    for path in set(folder.iterdir()) - wanted:
        path.unlink()


def _fetch_log(downloader: Downloader, name: str, size: int, path: Path, is_continued: bool) -> None:
    """Append the new lines of an event log, without an unfinished last one."""
    start = path.stat().st_size if is_continued and path.exists() else 0
    with path.open("ab") as log:
        log.truncate(start := start if start <= size else 0)
        log.writelines(downloader.chunks(name, start, size))
    with path.open("rb") as file:
        file.seek(tail := max(0, path.stat().st_size - (1 << 20)))
        os.truncate(path, tail + file.read().rfind(b"\n") + 1)
