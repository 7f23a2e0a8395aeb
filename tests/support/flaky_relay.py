"""A loopback TCP relay that loses chosen messages, and then resets or silences all its connections."""

import contextlib
import socket
import threading
import time
from collections.abc import Callable, Iterable
from multiprocessing.connection import wait

import msgspec

from paceline.launching.cluster.invitation import Invitation
from paceline.links.transport.address import parse
from paceline.protocol import messages as m
from tests.support.models import wait_for


class FlakyRelay:
    """Each of the `faults` is a kind of message, and how many of them pass before one is lost."""

    def __init__(self, invitation: str, faults: Iterable[tuple[type[m.Message], int]], silent: bool = False) -> None:
        invited = Invitation.read(invitation)
        self.faults = list(faults)
        self.stays_down = False
        """Whether connections are turned away after a fault."""
        self.delay_until: Callable[[], object] | None = None
        """If set, a fault only delays its message until this condition holds."""
        self.failed_s = 0.0
        """The time of the latest fault."""
        self._silent = silent
        self._target = parse(invited.address)[1]
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.invitation = str(invited.at(f"127.0.0.1:{self._listener.getsockname()[1]}"))
        self._peers: dict[socket.socket, socket.socket] = {}
        self._sockets = [self._listener]
        self._is_closed = False
        self._thread = threading.Thread(target=self._run, daemon=True)

    @property
    def connections(self) -> int:
        return len(self._peers) // 2

    def __enter__(self) -> FlakyRelay:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._is_closed = True
        self._thread.join(60)
        for sock in self._sockets:
            sock.close()

    def _run(self) -> None:
        while not self._is_closed:
            for sock in wait([self._listener, *self._peers], 0.05):
                if sock is self._listener:
                    self._accept()
                elif sock in self._peers:
                    self._forward(sock)

    def _accept(self) -> None:
        near, far = self._listener.accept()[0], socket.socket()
        self._sockets += [near, far]
        if (self.failed_s and self.stays_down) or far.connect_ex(self._target):
            near.close()
            far.close()
            return
        for sock in (near, far):
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._peers |= {near: far, far: near}

    def _forward(self, sock: socket.socket) -> None:
        data = b""
        with contextlib.suppress(OSError):
            data = sock.recv(1 << 20)
        if not data:
            for end in (self._peers[sock], sock):
                self._peers.pop(end).close()
        elif self._is_lost(data):
            for end in () if self._silent else self._peers:
                end.close()
            self._peers = {}
        else:
            with contextlib.suppress(OSError):
                self._peers[sock].sendall(data)

    def _is_lost(self, data: bytes) -> bool:
        if not self.faults:
            return False
        kind, passing = self.faults[0]
        if msgspec.msgpack.encode({"type": kind.__struct_config__.tag})[1:] not in data:
            return False
        if not passing:
            self.failed_s = time.time()
        self.faults[:1] = [(kind, passing - 1)] if passing else []
        if not passing and self.delay_until is not None:
            wait_for(self.delay_until)
            return False
        return not passing
