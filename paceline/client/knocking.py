"""How a worker comes to a place in a run that has not started it."""

from __future__ import annotations

import os
import socket
from pathlib import Path

from paceline import cuts, wire
from paceline.errors import by_name
from paceline.files import ARCHIVE
from paceline.protocol import messages as m

ANSWER_S = 30.0


def knock(address: str, token: bytes, wanted: int = -1) -> tuple[socket.socket, m.Welcome]:
    """Ask server 0, at `address`, for a place: the one `wanted`, or any. The connection is this worker's from then on.
    Raises AddressError, AuthError, TimedOut, and NoPlace where the run is full, or over."""
    sock = wire.connect(address, token, ANSWER_S)
    try:
        hello = m.Hello("worker", wanted, -1, pid=os.getpid(), host=wire.host())
        answer = wire.ask(sock, hello, m.DECODER, (m.Welcome, m.Abort), ANSWER_S)
        if isinstance(answer, m.Abort):
            raise by_name(answer.error)(answer.what, answer.fix)
    except BaseException:
        sock.close()
        raise
    return sock, answer


def bring(sock: socket.socket, welcome: m.Welcome, into: Path) -> Path:
    """Copy what a worker on another host needs of the cut from which the run goes on, over the connection on which it
    was given its place; the folder that has it. Raises TimedOut and FrameError."""
    folder = into / "cut"
    folder.mkdir()
    _copy(sock, cuts.MANIFEST, folder)
    cut = cuts.load(folder)
    model = [path.name for path in cut.model] if welcome.job["via"].startswith(("allreduce", "gossip")) else []
    for file in (cut.own_of(welcome.index), *model):
        if file != ARCHIVE:  # It is downloaded later, and only if this worker's frozen weights differ.
            _copy(sock, file, folder)
    return folder


def _copy(sock: socket.socket, file: str, folder: Path) -> None:
    with (folder / file).open("wb") as copy:
        while True:
            found = wire.ask(sock, m.Read(file, copy.tell()), m.DECODER, (m.Found,), ANSWER_S)
            copy.write(found.data)
            if copy.tell() >= found.size:
                return
