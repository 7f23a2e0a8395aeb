"""Pass messages and file descriptors between the launcher and a child process over a private socket."""

import os
import socket
from collections.abc import Sequence

MAX_FILES = 4
MESSAGE_BYTES = 1 << 20
"""The size limit of a fork server's requests and replies."""


def send(sock: socket.socket, data: bytes, files: Sequence[int] = ()) -> None:
    """Send a message of any size, and copies of the descriptors `files`. Raises OSError when the other side is gone."""
    socket.send_fds(sock, [len(data).to_bytes(8, "little")], files)
    sock.sendall(data)


def receive(sock: socket.socket) -> tuple[bytes, list[int]]:
    """Return a message and its file descriptors. Raises EOFError if the peer has exited."""
    header, files = receive_raw(sock, 8)
    size = int.from_bytes(header, "little")
    data = bytearray()
    while part := sock.recv(min(size - len(data), 1 << 20)) if len(data) < size else b"":
        data += part
    if len(header) < 8 or len(data) < size:
        raise EOFError("the other side is gone")
    return bytes(data), files


def receive_raw(sock: socket.socket, size: int) -> tuple[bytes, list[int]]:
    """Return up to `size` bytes, and the attached file descriptors, made non-inheritable."""
    data, files, _, _ = socket.recv_fds(sock, size, MAX_FILES)
    for file in files:
        os.set_inheritable(file, False)
    return data, list(files)
