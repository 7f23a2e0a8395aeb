"""Where a worker writes what it has for the run: into the run's folder, where that is on this host, or else by way of
server 0, which puts it there."""

from __future__ import annotations

import contextlib
import shutil
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING

from paceline.errors import SaveError
from paceline.protocol import messages as m

if TYPE_CHECKING:
    from paceline.client.client import Client

CHUNK_BYTES = 4 << 20
"""What is sent at a time."""

AHEAD_BYTES = 4 * CHUNK_BYTES
"""How much of a file may be on its way before the server has written it."""

LAST_S = 10.0
"""How long the end waits until the last records are there."""


class Folder:
    """The run's folder at `path`, on this host."""

    is_local = True

    def __init__(self, path: Path) -> None:
        self.path = path
        self.archived: dict[str, str] = {}
        """The digests of the tensors in the folder's frozen-weight archive, by name."""

    def growing(self, name: str) -> Path:
        """A file to append records to, as `events/worker-3.jsonl`."""
        return self.path / name

    @contextlib.contextmanager
    def whole(self, name: str, rejoin: bool = True) -> Iterator[Path]:
        """A path to write a file to, whole or not at all. With the end of the block it is in the run's folder, as
        `name`. With `rejoin`, a worker that times out during the upload rejoins and retries. Raises SaveError."""
        yield self.path / name

    def attach(self, client: Client) -> None:
        """This is the worker's way to the servers."""
        client.folder = self
        client.route(m.Archived, self._note_archive, lambda: None)

    def _note_archive(self, _server: int, archived: m.Archived, _payload: memoryview) -> None:
        self.archived = archived.digests

    def pass_on(self) -> None:
        """Let others see what was appended until now. In the loop's thread."""

    def close(self) -> None:
        """Nothing more comes."""


class Distant(Folder):
    """A run's folder on another host: files are written to a temporary one here, and sent."""

    is_local = False

    def __init__(self) -> None:
        super().__init__(Path(tempfile.mkdtemp(prefix="paceline-worker-")))
        self._client: Client | None = None
        self._growing: list[str] = []
        self._sent: dict[str, int] = {}
        self._there: dict[str, int] = {}
        self._problem = ""
        self._thread = 0

    def growing(self, name: str) -> Path:
        self._growing.append(name)
        return self._beside(name)

    @contextlib.contextmanager
    def whole(self, name: str, rejoin: bool = True) -> Iterator[Path]:
        path = self._beside(name)
        try:
            yield path
            assert self._client is not None
            if rejoin and threading.get_ident() == self._thread:
                self._client.persist(lambda: self._send_whole(name, path))
            else:
                self._send_whole(name, path)
        finally:
            path.unlink(missing_ok=True)

    def attach(self, client: Client) -> None:
        super().attach(client)
        self._client, self._thread = client, threading.get_ident()
        client.route(m.Written, self._hear, self._forget)

    def pass_on(self) -> None:
        client = self._client
        if client is None or not client.can_write:
            return
        for name in self._growing:
            start = self._sent.get(name, 0)
            with (self.path / name).open("rb") as file:
                file.seek(start)
                data = file.read(CHUNK_BYTES)
            if data:
                self._sent[name] = start + len(data)
                client.tell_server(0, m.Write(name, start), [memoryview(data)])

    def close(self) -> None:
        """Wait a little for the last records."""
        until_s = time.monotonic() + LAST_S
        client = self._client
        while client is not None and client.can_write and time.monotonic() < until_s and not self._is_there():
            client.call(self.pass_on)
            time.sleep(0.005)
        shutil.rmtree(self.path, ignore_errors=True)

    def _is_there(self) -> bool:
        return all(self._there.get(name, 0) == (self.path / name).stat().st_size for name in self._growing)

    def _beside(self, name: str) -> Path:
        path = self.path / name
        path.parent.mkdir(parents=True, exist_ok=True)
        return path

    def _send_whole(self, name: str, path: Path) -> None:
        """Send a file, and wait until it is there."""
        client, size, start = self._client, path.stat().st_size, 0
        assert client is not None
        self._there[name], self._problem = 0, ""
        with path.open("rb") as file:
            while data := file.read(CHUNK_BYTES):
                client.tell_server(0, m.Write(name, start, size), [memoryview(data)])
                start += len(data)
                self._wait(self._has(name, size if start == size else start - AHEAD_BYTES))
        if self._problem:
            raise SaveError(self._problem, "make room there, or set `runs` to a folder that can be written")

    def _wait(self, ready: Callable[[], bool]) -> None:
        """Until the server has written so much: in the script's thread by the client's loop, which others must not run.
        Raises SaveError where the links are gone meanwhile."""
        assert self._client is not None
        if threading.get_ident() == self._thread:
            self._client.wait(ready)
        while not ready():
            if not self._client.can_write:
                raise SaveError("the links to the servers are gone", "the run's folder is there")
            time.sleep(0.005)

    def _has(self, name: str, size: int) -> Callable[[], bool]:
        return lambda: bool(self._problem) or self._there[name] >= size

    def _hear(self, _server: int, written: m.Written, _payload: memoryview) -> None:
        self._there[written.name] = written.size
        self._problem = self._problem or written.problem

    def _forget(self) -> None:
        """What was on its way may be lost: send it again."""
        self._sent = {name: self._there.get(name, 0) for name in self._growing}
