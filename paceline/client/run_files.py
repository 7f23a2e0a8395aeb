"""Write a worker's files to the run folder, directly or through server 0 if the folder is on another host."""

import contextlib
import queue
import secrets
import shutil
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import BinaryIO

from paceline.client.connection import Client
from paceline.errors import SaveError
from paceline.model.serialization.tensor_writer import Destination
from paceline.protocol import messages as m
from paceline.store.checkpoints import integrity
from paceline.store.checkpoints.transfer import MAX_CHUNK_BYTES, Stream, Uploader

CLOSE_TIMEOUT_S = 10.0

LINK_CHECK_S = 0.02
"""How often an upload in the background looks whether its link is still up."""


class StageFolder:
    """Holds stage files, in one subfolder for each checkpoint."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder

    def path(self, number: int, file: str) -> Path:
        """Return the path of a checkpoint's file."""
        return self.folder / str(number) / file

    def fetch(self, number: int, part: m.CheckpointFile) -> tuple[Path, bool]:
        """Return the path of a file of the resumed checkpoint, and whether this machine had it. Raises SaveError."""
        return self.path(number, part.file), True


class RunFolder:
    """A run folder on this host."""

    is_local = True

    def __init__(self, path: Path) -> None:
        self.path = path
        self.archived: dict[str, str] = {}
        """The digests of the tensors in the folder's frozen-weight archive, by name."""
        self.stages = StageFolder(path / "cuts")
        """Where this process saves its stage, if it is one machine of a pooled worker."""

    def append_path(self, name: str) -> Path:
        """Return the path of an append-only file such as `events/worker-3.jsonl`."""
        return self.path / name

    @contextlib.contextmanager
    def atomic_path(self, name: str) -> Iterator[Path]:
        """Yield a path for the caller to write atomically. After the block, the run folder has the file as `name`.

        A worker that times out during the upload rejoins and retries. Raises SaveError.
        """
        yield self.path / name

    def store(self, name: str, write: Callable[[Destination], None]) -> None:
        """Like `atomic_path`, but an upload needs no temporary file, and does not rejoin. `write` may run twice."""
        write(self.path / name)

    def attach(self, client: Client) -> None:
        """Connect the folder to the worker's client."""
        client.folder = self
        client.route(m.Archived, self._on_archived, lambda: None)

    def _on_archived(self, _server: int, archived: m.Archived, _payload: memoryview) -> None:
        self.archived = archived.digests

    def flush(self) -> None:
        """Upload newly appended records, if the folder is remote. Called in the event loop's thread."""

    def close(self) -> None:
        """Finish any uploads."""


class RemoteRunFolder(RunFolder):
    """A run folder on another host. Logs and checkpoints wait for their upload in a temporary folder."""

    is_local = False

    def __init__(self) -> None:
        super().__init__(Path(tempfile.mkdtemp(prefix="paceline-worker-")))
        self._client: Client | None = None
        self._appended: list[str] = []
        self._sent: dict[str, int] = {}
        self._acknowledged: dict[str, int] = {}
        self._replies: dict[str, queue.SimpleQueue[m.FileWritten]] = {}
        """For each upload in progress. A checkpoint and the final weights may be sent at the same time."""
        self._unfinished: dict[m.CheckpointFile, int] = {}
        """How much server 0 has of each file whose upload is in progress, or was interrupted."""
        self._stream_seeds: dict[str, int] = {}
        """By name, what lets `store` continue an interrupted upload."""
        self._thread = 0
        self._reading = threading.Lock()

    def append_path(self, name: str) -> Path:
        self._appended.append(name)
        return self._local_path(name)

    @contextlib.contextmanager
    def atomic_path(self, name: str) -> Iterator[Path]:
        path = self._local_path(name)
        try:
            yield path
            assert self._client is not None
            if threading.get_ident() == self._thread:
                self._client.retry(lambda: self._upload(name, path))
            else:
                self._upload(name, path)
        finally:
            path.unlink(missing_ok=True)

    def store(self, name: str, write: Callable[[Destination], None]) -> None:
        is_continued = name in self._stream_seeds
        seed = self._stream_seeds.setdefault(name, secrets.randbits(32))

        def send(nbytes: int, pieces: Iterator[memoryview]) -> None:
            stream = Stream(name, nbytes, pieces, seed)
            self._send(stream, stream.part)

        try:
            write(send)
        except SaveError:
            del self._stream_seeds[name]
            if not is_continued:
                raise
            self.store(name, write)  # The server has lost the earlier bytes, or they differ from the present ones.
        else:
            del self._stream_seeds[name]

    def attach(self, client: Client) -> None:
        super().attach(client)
        self._client = client
        self._thread = threading.get_ident()
        client.route(m.FileWritten, self._on_written, self._rewind)

    def flush(self) -> None:
        client = self._client
        if client is None or not client.can_write:
            return
        for name in self._appended:
            start = self._sent.get(name, 0)
            with self._reading:
                if not self._appended:
                    return
                with (self.path / name).open("rb") as file:
                    file.seek(start)
                    data = file.read(MAX_CHUNK_BYTES)
            if data:
                self._sent[name] = start + len(data)
                client.send_to_server(0, m.WriteFile(name, start), [memoryview(data)])

    def close(self) -> None:
        until_s = time.monotonic() + CLOSE_TIMEOUT_S
        client = self._client
        while client is not None and client.can_write and time.monotonic() < until_s and not self._is_flushed():
            client.call(self.flush)
            time.sleep(0.005)
        with self._reading:  # Heartbeats call `flush` until the client closes.
            self._appended = []
        shutil.rmtree(self.path, ignore_errors=True)

    def _is_flushed(self) -> bool:
        return all(self._acknowledged.get(name, 0) == (self.path / name).stat().st_size for name in self._appended)

    def _local_path(self, name: str) -> Path:
        path = self.path / name
        path.parent.mkdir(parents=True, exist_ok=True)
        return path

    def _upload(self, name: str, path: Path) -> None:
        with path.open("rb") as file:
            self._send(file, m.CheckpointFile(name, *integrity.checksum(path)))

    def _send(self, file: BinaryIO | Stream, part: m.CheckpointFile) -> None:
        """Send a file, and wait until the server has written it."""
        client = self._client
        name = part.file
        assert client is not None
        incarnation = client.protocol.incarnation
        replies = self._replies[name] = queue.SimpleQueue()

        def send(write: m.WriteFile, data: bytes) -> None:
            if self._is_linked(incarnation):
                client.send_to_server(0, write, [memoryview(data)])

        uploader = Uploader(lambda *chunk: client.call(send, *chunk), lambda: self._next_reply(replies, incarnation))
        try:
            for position in uploader.positions(file, part, self._unfinished.get(part, 0)):
                self._unfinished[part] = position
        finally:
            del self._replies[name]
        del self._unfinished[part]

    def _is_linked(self, incarnation: int) -> bool:
        """Return whether an upload's link is still up. Its replies do not arrive on a new one."""
        return self._client is not None and self._client.can_write and self._client.protocol.incarnation == incarnation

    def _next_reply(self, replies: queue.SimpleQueue[m.FileWritten], incarnation: int) -> m.FileWritten:
        """Wait for an acknowledgement. Only the script's thread may run the event loop meanwhile."""
        assert self._client is not None
        if threading.get_ident() == self._thread:
            self._client.wait(replies.qsize)
        while self._is_linked(incarnation) or replies.qsize():
            with contextlib.suppress(queue.Empty):
                return replies.get(timeout=LINK_CHECK_S)
        raise SaveError("the connection to server 0 closed during an upload", "see the server's log")

    def _on_written(self, _server: int, written: m.FileWritten, _payload: memoryview) -> None:
        if (replies := self._replies.get(written.name)) is not None:
            replies.put(written)
        elif written.name in self._appended:
            self._acknowledged[written.name] = written.size

    def _rewind(self) -> None:
        """Resend the unacknowledged records after a rejoin."""
        self._sent = {name: self._acknowledged.get(name, 0) for name in self._appended}
