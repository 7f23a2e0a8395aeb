"""The worker's side of the handshake for joining a run that did not launch it."""

import contextlib
import os
import socket
import threading
from collections.abc import Iterator
from pathlib import Path

import msgspec

from paceline import job as jobs
from paceline.config.backends import AMONG_WORKERS
from paceline.errors import by_name
from paceline.links import transport
from paceline.protocol import messages as m
from paceline.protocol.manifest import STAGE_PREFIX
from paceline.store.checkpoints import checkpoint_folder
from paceline.store.checkpoints.transfer import Downloader
from paceline.utils.atomic_files import ARCHIVE

REPLY_TIMEOUT_S = 30.0


def request_slot(
    address: str,
    token: bytes,
    wanted: int = -1,
    link: socket.socket | None = None,
    leads_machines: bool = False,
    processes: int = 0,
) -> tuple[socket.socket, m.Welcome]:
    """Ask server 0 for rank `wanted`, or any rank if it is -1. Return the open connection and the reply.

    The request travels over `link` if there is one. `processes` is the worker's number of ranks, if it has its own.

    Raises AddressError, AuthError, TimedOut, JobError for another protocol, or NoPlace if the run is full or has ended.
    """
    sock = link or transport.connect_to_server(address, token, REPLY_TIMEOUT_S)
    try:
        hello = m.Hello("worker", wanted, -1, pid=os.getpid(), host=transport.host(), protocol=m.PROTOCOL)
        hello = msgspec.structs.replace(hello, leads_machines=leads_machines, processes=processes, origin=_origin())
        answer = transport.ask(sock, hello, m.DECODER, (m.Welcome, m.Abort), REPLY_TIMEOUT_S)
        if isinstance(answer, m.Abort):
            raise by_name(answer.error)(answer.what, answer.fix)
        m.check_protocol(m.PROTOCOL, answer.protocol)
    except BaseException:
        sock.close()
        raise
    return sock, answer


def _origin() -> str:
    try:
        folder = os.getcwdb().decode(errors="replace")
    except OSError:  # The folder was deleted.
        folder = ""
    return f"{socket.gethostname()}:{folder}"


def find_leader(address: str, token: bytes, key: str) -> m.Leader:
    """Ask server 0 for the leader that has announced `key`. Raises AddressError, AuthError, FrameError or TimedOut."""
    with transport.connect_to_server(address, token, REPLY_TIMEOUT_S) as sock:
        leader: m.Leader = transport.ask(sock, m.FindLeader(key), m.DECODER, (m.Leader,), REPLY_TIMEOUT_S)
    return leader


@contextlib.contextmanager
def holding_slot(sock: socket.socket, first: m.Message, period_s: float) -> Iterator[None]:
    """Send a message on a leader's handshake connection, and heartbeats while the block waits for its followers."""
    is_over = threading.Event()

    def send() -> None:
        with contextlib.suppress(OSError):  # The worker notices a closed link when it starts.
            sock.sendall(transport.encode_head(msgspec.msgpack.encode(first), 0))
            while not is_over.wait(period_s):
                sock.sendall(transport.encode_head(msgspec.msgpack.encode(m.Heartbeat()), 0))

    thread = threading.Thread(target=send, name="paceline-slot", daemon=True)
    thread.start()
    try:
        yield
    finally:
        is_over.set()
        thread.join(REPLY_TIMEOUT_S)


def download_checkpoint(sock: socket.socket, welcome: m.Welcome, into: Path) -> Path:
    """Download this worker's files of the resumed checkpoint, and return their folder.

    Raises TimedOut, FrameError, or SaveError for an invalid file name or checksum.
    """
    folder = into / "checkpoint"
    folder.mkdir()
    downloader = Downloader.over(sock, REPLY_TIMEOUT_S)
    (folder / checkpoint_folder.MANIFEST).write_bytes(downloader.read(checkpoint_folder.MANIFEST))
    checkpoint = checkpoint_folder.load(folder)
    # Workers wrote the `replica-` files. That includes `via = "servers"` with an optimizer that steps on the workers.
    job = jobs.job(**welcome.job)
    needs_all = job.exchange.complete in AMONG_WORKERS or (job.max_workers == 1 and job.parallel.ranks > 1)
    model = [path.name for path in checkpoint.model_files]
    model = [name for name in model if needs_all or name.startswith(("replica-", STAGE_PREFIX))]
    if job.backend.saves_stages and checkpoint.stages:  # Each machine fetches its own.
        model = []
    state = [checkpoint.state_file_for(welcome.index)] if checkpoint.workers else []
    for file in (*state, *model):
        if file != ARCHIVE:  # It is downloaded later, and only if this worker's frozen weights differ.
            downloader.fetch(checkpoint.part(file), folder)
    return folder
