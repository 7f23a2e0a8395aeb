"""Distant links send keep-warm frames after a burst, and deliver their last message although such frames arrive."""

import contextlib
import queue
import socket
import threading
from collections.abc import Callable, Iterator
from typing import Any

import msgspec
import pytest

from paceline.links import transport
from paceline.links.emulation import namespaces
from paceline.links.transport import distant
from paceline.links.transport.frames import DISTANT, KEEP_WARM_FRAME, encode_head
from tests.support.models import HANGS_S, wait_for

DECODER = msgspec.msgpack.Decoder(str)
TOKEN = b"a token for the tests of distant links"
BURST = bytes(distant.BURST_BYTES)


def frame(text: str, flags: int, payload: bytes = b"") -> bytes:
    return encode_head(msgspec.msgpack.encode(text), len(payload), flags) + payload


@contextlib.contextmanager
def running(loop: transport.EventLoop) -> Iterator[None]:
    thread = threading.Thread(target=loop.run, daemon=True)
    thread.start()
    try:
        yield
    finally:
        loop.stop()
        thread.join(HANGS_S)
        assert not thread.is_alive()


class Connection:
    """A link over loopback, whose other end is the blocking socket `peer`."""

    def __init__(self) -> None:
        with socket.create_server(("127.0.0.1", 0)) as listener:
            self.peer = socket.create_connection(listener.getsockname(), HANGS_S)
            sock = listener.accept()[0]
        self.loop = transport.EventLoop()
        self.drains = 0
        self._messages: queue.SimpleQueue[str] = queue.SimpleQueue()
        self.link = self.loop.attach(sock, DECODER, self._on_message, lambda *_: None, on_drained=self._on_drained)

    def _on_message(self, _link: transport.Link, message: str, _payload: memoryview | None) -> None:
        self._messages.put(message)

    def _on_drained(self, _link: transport.Link) -> None:
        self.drains += 1

    def greet(self, flags: int) -> None:
        self.peer.sendall(frame("hello", flags))
        assert self._messages.get(timeout=HANGS_S) == "hello"

    def expect(self, expected: bytes) -> None:
        """Assert that the peer receives exactly these bytes next."""
        received = b""
        while len(received) < len(expected) and (part := self.peer.recv(len(expected) - len(received))):
            received += part
        assert received == expected


@pytest.fixture
def connection(monkeypatch: pytest.MonkeyPatch) -> Iterator[Connection]:
    """Its loop never calls `keep_warm` in time, so that a test decides when a period ends."""
    monkeypatch.setattr(distant, "KEEP_WARM_PERIOD_S", 3600.0)
    monkeypatch.setattr(distant, "QUIET_S", HANGS_S)
    made = Connection()
    with running(made.loop), made.peer:
        yield made


@pytest.mark.parametrize(
    ("flags", "payload", "frames"),
    [(DISTANT, BURST, 2), (DISTANT, b"small", 0), (0, BURST, 0)],
    ids=["a burst to a distant peer", "a small message", "a near or older peer"],
)
def test_only_a_burst_to_a_distant_peer_starts_the_frames(
    connection: Connection, flags: int, payload: bytes, frames: int
) -> None:
    connection.greet(flags)
    connection.loop.call(connection.link.send, "data", [payload])
    connection.expect(frame("data", flags, payload))
    for _ in range(2):
        connection.loop.call(connection.link.keep_warm)
    assert connection.drains == 1
    connection.loop.call(connection.link.send, "end")
    connection.expect(frames * KEEP_WARM_FRAME + frame("end", flags))


def test_the_frames_stop_on_an_idle_link(connection: Connection, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(distant, "KEEP_WARM_S", 0.01)
    connection.greet(DISTANT)
    connection.loop.call(connection.link.send, "data", [BURST])
    connection.expect(frame("data", DISTANT, BURST))

    def stays_silent() -> bool:
        before = connection.link.bytes_out
        connection.loop.call(connection.link.keep_warm)
        return connection.link.bytes_out == before

    assert not stays_silent()
    wait_for(stays_silent)


def test_bbr_gets_no_frames(monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest) -> None:
    monkeypatch.setattr(distant, "is_distant", lambda _: True)
    monkeypatch.setattr(distant, "uses_bbr", lambda _: True)
    connection: Connection = request.getfixturevalue("connection")
    connection.greet(DISTANT)
    connection.loop.call(connection.link.send, "data", [BURST])
    connection.expect(frame("data", DISTANT, BURST))
    connection.loop.call(connection.link.keep_warm)
    connection.loop.call(connection.link.send, "end")
    connection.expect(frame("end", DISTANT))


def test_a_reader_skips_keep_warm_frames() -> None:
    reader = transport.FrameReader(DECODER)
    messages = []
    for byte in KEEP_WARM_FRAME + frame("one", 0) + 2 * KEEP_WARM_FRAME + frame("two", DISTANT):
        reader.buffer()[0] = byte
        messages += [message for message, _ in reader.received(1)]
    reader.close()
    assert messages == ["one", "two"]


@pytest.mark.parametrize("ending", ["the link closes", "the loop stops"])
def test_a_late_frame_does_not_cut_off_the_last_message(connection: Connection, ending: str) -> None:
    connection.greet(DISTANT)
    # This exceeds the peer's receive window, so that its end waits in the sender's kernel.
    payload = bytes(200_000)
    connection.link._sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 2 * len(payload))
    connection.loop.call(connection.link.send, "last", [payload])
    wait_for(lambda: not connection.link.pending_bytes)
    if ending == "the link closes":
        connection.loop.call(connection.link.close)
    else:
        connection.loop.stop()
    wait_for(lambda: connection.link._sock.fileno() < 0)
    connection.peer.sendall(KEEP_WARM_FRAME)
    connection.expect(frame("last", DISTANT, payload))
    assert connection.peer.recv(1) == b""


@pytest.mark.skipif(bool(namespaces.why_unavailable()), reason=namespaces.why_unavailable())
@pytest.mark.parametrize("scheme", ["tcp", "tls"])
def test_both_ends_of_a_long_path_keep_it_warm_while_a_handler_blocks(scheme: str) -> None:
    loop = transport.EventLoop()
    is_blocked = threading.Event()
    may_continue = threading.Event()

    def attach(sock: socket.socket, on_message: Callable[..., None]) -> transport.Link:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"reno")  # The host's default may be BBR.
        return loop.attach(sock, DECODER, on_message, lambda *_: None)

    def answer(link: transport.Link, *_: Any) -> None:
        link.send("weights", [BURST])

    def block(*_: Any) -> None:
        is_blocked.set()
        loop.run_blocking(may_continue.wait, HANGS_S)

    with namespaces.star(2, 1e8, [distant.DISTANT_S] * 2) as hosts:
        with namespaces.inside(hosts[0]):
            listener, address = transport.bind(f"{scheme}:{namespaces.address(0)}:0")
        loop.listen(listener, TOKEN, lambda sock: attach(sock, answer))
        with running(loop):
            with namespaces.inside(hosts[1]):
                sock = transport.connect(address, TOKEN, HANGS_S)
            loop.call_soon(lambda: attach(sock, block).send("gradients", [BURST]))
            assert is_blocked.wait(HANGS_S)
            before = {link: link.bytes_out for link in loop._links}
            assert len(before) == 2
            wait_for(lambda: all(link.bytes_out >= sent + 2 * len(KEEP_WARM_FRAME) for link, sent in before.items()))
            may_continue.set()
