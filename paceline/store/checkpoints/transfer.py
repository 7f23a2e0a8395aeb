"""Copy a file to or from another machine, over any connection.

A file is identified by its name, size and CRC-32. Its bytes collect in a partial file that is named for all three, so
a later attempt continues there, and another file of the same name never does. The file gets its name once its checksum
is right. One side sends requests, and keeps a window of them unanswered, so that latency does not limit its speed.
"""

import itertools
import os
import socket
import zlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO

from paceline.errors import FrameError, SaveError
from paceline.links import transport
from paceline.protocol import messages as m
from paceline.store.checkpoints import integrity
from paceline.utils.atomic_files import sync, write_errors

MAX_CHUNK_BYTES = 4 << 20

CRC_BYTES = 4
CRC_RESIDUE = 0x2144DF1C
"""Any bytes that are followed by their own CRC-32 have this CRC-32."""


@dataclass(frozen=True)
class Pace:
    """The bytes in one request, and the most that may be unanswered."""

    chunk_bytes: int
    window_bytes: int


UPLOAD = Pace(1 << 20, 20 << 20)
DOWNLOAD = Pace(512 << 10, 4 << 20)
"""The window is smaller, because server 0 buffers it for each worker, and its heartbeats queue behind it."""

_attempts = itertools.count(1)
"""Replies repeat the number of their attempt, so that late ones cannot be taken for those of the next."""


class Stream:
    """A file that is produced while it is sent, so that it needs no room. Its checksum follows its contents.

    Attributes:
        part: Identifies it by its name, its size, its first piece and the sender's `seed`.
    """

    def __init__(self, name: str, nbytes: int, pieces: Iterator[memoryview], seed: int) -> None:
        self._pieces = self._with_checksum(pieces)
        self._piece = next(self._pieces)
        self._start = 0
        self.part = m.CheckpointFile(name, nbytes + CRC_BYTES, zlib.crc32(self._piece, seed))

    def read(self, offset: int, nbytes: int) -> bytes:
        """Return these bytes, or fewer at the end. Raises SaveError if they precede those of an earlier call."""
        if offset < self._start:
            raise SaveError(f"the copy of {self.part.file} has lost its first bytes", "check the disk of server 0")
        data = bytearray()
        while True:
            data += self._piece[max(0, offset - self._start) : offset + nbytes - self._start]
            if len(data) == nbytes:
                return bytes(data)
            self._start += len(self._piece)
            self._piece = memoryview(b"")
            try:
                self._piece = next(self._pieces)
            except StopIteration:
                return bytes(data)

    @staticmethod
    def _with_checksum(pieces: Iterator[memoryview]) -> Iterator[memoryview]:
        crc = 0
        for piece in pieces:
            crc = zlib.crc32(piece, crc)
            yield piece
            del piece  # The next one may be a copy of another large tensor.
        yield memoryview(crc.to_bytes(CRC_BYTES, "little"))


class IncomingFile:
    """The receiving end of a copy to `path`. With `is_synced`, the file is on disk before it has its name.

    Attributes:
        position: The number of bytes that have arrived, including those of earlier attempts.
        is_done: Whether the file has its name.
    """

    def __init__(self, path: Path, nbytes: int, crc32: int, is_synced: bool = False, is_stream: bool = False) -> None:
        self._path = path
        self._is_synced = is_synced
        self._is_stream = is_stream
        self._expected = nbytes, CRC_RESIDUE if is_stream else crc32
        self._partial = partial_path(path, nbytes, crc32)
        self.position, self._crc32 = integrity.checksum(self._partial) if self._partial.exists() else (0, 0)
        self.is_done = False
        self._is_continued = self.position > 0

    def write(self, start: int, data: bytes | memoryview) -> None:
        """Add the bytes that come next, and ignore all others. Raises OSError, or SaveError for a wrong checksum.

        A crash may have damaged the bytes of an earlier attempt. A wrong checksum then sets `position` to 0 instead.
        """
        if self.is_done or start > self.position:
            return
        new = memoryview(data)[self.position - start :]
        self._partial.parent.mkdir(parents=True, exist_ok=True)
        with self._partial.open("r+b" if self.position else "wb") as file:
            file.seek(self.position)
            file.write(new)
        self.position += len(new)
        self._crc32 = zlib.crc32(new, self._crc32)
        if (self.position, self._crc32) == self._expected:
            self._finish()
        elif self.position >= self._expected[0]:
            self._partial.unlink()
            was_continued = self._is_continued
            self._is_continued = False
            self.position = 0
            self._crc32 = 0
            if not was_continued:
                raise SaveError(f"{self._path.name} has a wrong checksum", integrity.FIX)

    def _finish(self) -> None:
        try:
            if self._is_stream:
                os.truncate(self._partial, self.position - CRC_BYTES)
            if self._is_synced:
                sync(self._partial)
            self._partial.replace(self._path)
        finally:  # After a failed fsync, the page cache would vouch for bytes that the disk lacks.
            for stale in self._path.parent.glob(f"{self._path.name}.*-*.part"):
                stale.unlink(missing_ok=True)
        self.is_done = True


def partial_path(path: Path, nbytes: int, crc32: int) -> Path:
    """Return where the bytes of a file collect until it is whole."""
    return path.with_name(f"{path.name}.{nbytes}-{crc32:08x}.part")


def read_chunk(file: BinaryIO, request: m.ReadFile) -> m.FileData:
    """Answer a `Downloader`. Raises FrameError."""
    try:
        data = os.pread(file.fileno(), min(request.nbytes, MAX_CHUNK_BYTES), request.start)
        return m.FileData(data, os.fstat(file.fileno()).st_size, request.attempt)
    except (OSError, OverflowError) as error:
        raise FrameError(f"cannot read {request.file!r} from byte {request.start}: {error}") from error


class _Window:
    """Decides which bytes to request. The receiver has those before `confirmed`."""

    def __init__(self, start: int) -> None:
        self.attempt = next(_attempts)
        self.confirmed = self._requested = start

    def requests(self, stop: int, pace: Pace) -> Iterator[tuple[int, int]]:
        """Yield the start and length of each further chunk that fits."""
        while (start := max(self._requested, self.confirmed)) < min(stop, self.confirmed + pace.window_bytes):
            self._requested = min(start + pace.chunk_bytes, stop)
            yield start, self._requested - start


@dataclass
class Downloader:
    """Fetches files. `send` and `receive` keep the order of messages, and raise if the connection fails."""

    send: Callable[[m.ReadFile], object]
    receive: Callable[[], m.FileData]
    pace: Pace = DOWNLOAD

    @classmethod
    def over(cls, sock: socket.socket, timeout_s: float, pace: Pace = DOWNLOAD) -> Downloader:
        """Download on a blocking socket, whose errors are TimedOut and FrameError."""
        return cls(
            lambda request: transport.send_request(sock, request, timeout_s),
            lambda: transport.await_reply(sock, m.DECODER, (m.FileData,), timeout_s),
            pace,
        )

    def fetch(
        self, part: m.CheckpointFile, folder: Path, prefix: str = "", on_position: Callable[[int], object] | None = None
    ) -> bool:
        """Make `folder` hold a file that the other side has under `prefix`, and return whether it did so already.

        After an error of the connection, a new call continues. Raises SaveError.
        """
        path = folder / part.file
        with write_errors(path):
            if path.exists() and integrity.checksum(path) == (part.nbytes, part.crc32):
                return True
            incoming = IncomingFile(path, part.nbytes, part.crc32)
            incoming.write(0, b"")  # An earlier attempt may have ended just before it named the file.
        while not incoming.is_done:
            for data in self.chunks(prefix + part.file, incoming.position, part.nbytes):
                with write_errors(path):
                    incoming.write(incoming.position, data)
                if on_position is not None:
                    on_position(incoming.position)
        return False

    def read(self, name: str) -> bytes:
        """Return a small file whose checksum is not known, such as a manifest. The caller validates it."""
        attempt = next(_attempts)
        self.send(m.ReadFile(name, 0, self.pace.window_bytes, attempt))
        first = self._reply(attempt)
        return b"".join([first.data, *self.chunks(name, len(first.data), first.size)])

    def chunks(self, name: str, start: int, stop: int) -> Iterator[bytes]:
        """Yield a file's bytes from `start` to `stop`. Raises SaveError if it is shorter."""
        window = _Window(start)
        while window.confirmed < stop:
            for offset, nbytes in window.requests(stop, self.pace):
                self.send(m.ReadFile(name, offset, nbytes, window.attempt))
            reply = self._reply(window.attempt)
            if len(reply.data) != min(self.pace.chunk_bytes, stop - window.confirmed):
                raise SaveError(f"{name} has {reply.size} bytes instead of {stop}", integrity.FIX)
            window.confirmed += len(reply.data)
            yield reply.data

    def _reply(self, attempt: int) -> m.FileData:
        while (reply := self.receive()).attempt != attempt:
            pass
        return reply


@dataclass
class Uploader:
    """Sends files to a peer that passes each request to an `IncomingFile`. The fields are those of `Downloader`.
    `pace` may change during a copy."""

    send: Callable[[m.WriteFile, bytes], object]
    receive: Callable[[], m.FileWritten]
    pace: Pace = UPLOAD

    def positions(self, file: BinaryIO | Stream, part: m.CheckpointFile, start: int = 0) -> Iterator[int]:
        """Send a file that is not empty, and yield how much of it the peer has, until the file has its name there.

        `start` is a guess at what the peer has already, such as the last position of an interrupted attempt. Its first
        reply corrects that. Raises OSError, or SaveError if the peer cannot store the file.
        """
        for _ in range(3):  # The peer may lack the bytes before `start`, and then find those that it has damaged.
            window = _Window(min(start, part.nbytes - 1))
            while (start := self._exchange(file, part, window)) >= max(1, window.confirmed):
                window.confirmed = start
                yield start
                if start >= part.nbytes:
                    return
        raise SaveError(f"the copy of {part.file} keeps losing its bytes", "check the disk of server 0")

    def _exchange(self, file: BinaryIO | Stream, part: m.CheckpointFile, window: _Window) -> int:
        """Fill the window, and return the peer's position after the oldest request."""
        for offset, nbytes in window.requests(part.nbytes, self.pace):
            data = file.read(offset, nbytes) if isinstance(file, Stream) else os.pread(file.fileno(), nbytes, offset)
            if len(data) < nbytes:
                raise SaveError(f"{part.file} has fewer than {part.nbytes} bytes", integrity.FIX)
            write = m.WriteFile(part.file, offset, part.nbytes, part.crc32, window.attempt, isinstance(file, Stream))
            self.send(write, data)
        while (reply := self.receive()).attempt != window.attempt:
            pass
        if reply.problem:
            raise SaveError(reply.problem, "free disk space on server 0, or set `runs` to a writable folder")
        return reply.size
