"""The launcher's client for the fork server, which is started once and reused by later runs."""

import contextlib
import json
import os
import select
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable, Sequence
from typing import Any

from paceline.launching.processes import control_socket
from paceline.launching.processes.interpreter import command, environment
from paceline.supervisor.child import DEVNULL, Child, Subprocess
from paceline.supervisor.output import Output
from paceline.utils.posix import resource

REPLY_TIMEOUT_S = 120.0
"""Allows for slow imports before the first reply."""


class ForkServer:
    """A connection to a fork server. The server exits if forking is unsafe."""

    def __init__(self, requests: socket.socket, source: ForkServer | None = None) -> None:
        self._requests = requests
        self._source = source  # Keeps the parent fork server alive.
        self._requests.settimeout(REPLY_TIMEOUT_S)
        self._ready = False
        self._number = 0
        self._lock = threading.Lock()
        self._copy: tuple[Any, ForkServer] | None = None

    def wait(self, meanwhile: Callable[[], None]) -> None:
        """Wait until the server is ready or has exited, calling `meanwhile` ten times a second."""
        until_s = time.monotonic() + REPLY_TIMEOUT_S
        while self.alive and not self._ready and time.monotonic() < until_s:
            answer = select.poll()  # select.select() fails for descriptors above 1023.
            answer.register(self._requests, select.POLLIN)
            self._ready = bool(answer.poll(100))
            meanwhile()

    def fork(self, control: int, output: Output) -> ForkedProcess:
        """Fork a child with this control socket and output pipe. Raises OSError if the server cannot."""
        pid = self.request("fork", files=(control, output.writer))
        if pid is None:
            raise BlockingIOError("no process can be forked now")
        os.close(output.writer)
        return ForkedProcess(self, pid, output)

    def with_imports(self, statements: Sequence[str], path: Sequence[str]) -> ForkServer:
        """Return a fork server that has also run these imports with this `sys.path`. The last one is cached."""
        key = (*statements, os.getcwd(), *path)
        if self._copy is None or self._copy[0] != key:
            ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
            with theirs, contextlib.suppress(OSError):
                self.request("copy", list(statements), os.getcwd(), list(path), files=(theirs.fileno(),))
            self._copy = key, ForkServer(ours, self)
        return self._copy[1]

    def request(self, name: str, *arguments: Any, files: Sequence[int] = ()) -> Any:
        """Return the reply to a request, skipping stale replies left by Ctrl-C. Raises OSError if the server exited."""
        with self._lock:
            self._number += 1
            message = json.dumps((self._number, name, arguments)).encode()
            try:
                socket.send_fds(self._requests, [message], files)
                while data := self._requests.recv(control_socket.MESSAGE_BYTES):
                    self._ready = True
                    number, answer = json.loads(data)
                    if number == self._number:
                        return answer
                raise ConnectionResetError("the fork server has ended")
            except OSError:
                self._requests.close()  # This stops the server and its children.
                raise

    @property
    def alive(self) -> bool:
        """Whether the last request reached the server."""
        return self._requests.fileno() >= 0

    def close(self) -> None:
        """Stop the server and its children."""
        self._requests.close()

    __del__ = close


class ForkedProcess(Child):
    """A child of the fork server, which polls and signals it on request."""

    def __init__(self, server: ForkServer, pid: int, output: Output | None = None) -> None:
        self.pid = pid
        self.output = output
        self._server = server
        self._code: int | None = None

    def poll(self) -> int | None:
        """Return the exit code, or None while running. If the fork server died, the child was killed with it."""
        if self._code is None:
            try:
                self._code = self._server.request("code", self.pid)
            except OSError:
                self._code = -signal.SIGKILL
        return self._code

    def send_signal(self, number: int) -> None:
        with contextlib.suppress(OSError):
            self._server.request("signal", self.pid, int(number))


_cached: dict[Any, ForkServer] = {}
"""The latest fork server, keyed by the process state that it inherited."""


def ensure_fork_server() -> ForkServer | None:
    """Start a fork server unless a matching one is running. Return None on systems where forking is unsafe."""
    if sys.platform != "linux":
        return None
    inherited = _inherited()
    known = _cached.get(inherited)
    if known is None or not known.alive:
        _cached.clear()  # A server in use stays alive until its run ends.
        known = _cached[inherited] = _start()
    return known


def _start() -> ForkServer:
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)

    def keep() -> None:
        with theirs:
            process = Subprocess(
                command("paceline.run.session.fork_server", str(theirs.fileno())),
                environment(threads=1),
                files=[theirs.fileno()],
                stdout=DEVNULL,
                stderr=DEVNULL,
            )
        process.wait_forever()

    # The parent-death signal fires when the starting thread exits, so that thread must stay alive.
    threading.Thread(target=keep, name="paceline-fork-server", daemon=True).start()
    return ForkServer(ours)


def _inherited() -> Any:
    """Return the state that children inherit and that libraries may read at import time."""
    kinds = [getattr(resource, name) for name in dir(resource) if name.startswith("RLIMIT_")]
    mask = os.umask(0)
    os.umask(mask)
    changes = {"PYTEST_CURRENT_TEST"}  # differs for each test
    variables = frozenset((key, value) for key, value in os.environ.items() if key not in changes)
    cpus = tuple(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else ()
    return variables, mask, cpus, tuple(resource.getrlimit(kind) for kind in kinds)


def _forget() -> None:
    """Drop the parent's fork server after a fork."""
    for server in _cached.values():
        server.close()
    _cached.clear()


os.register_at_fork(after_in_child=_forget)
