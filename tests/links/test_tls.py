"""TLS links deliver payloads intact, and reject bad peers without disturbing others."""

import os
import socket
import threading
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from paceline.errors import AuthError, JobError
from paceline.job import job
from paceline.links import transport
from paceline.links.transport import link as link_module
from paceline.links.transport import tls
from paceline.links.transport.address import parse
from tests.links.test_transport import DECODER, TOKEN, Echo, Ping, Pong, raw, talk
from tests.support.models import HANGS_S, wait_for


@pytest.fixture
def echo() -> Iterator[Echo]:
    server = Echo("tls:127.0.0.1:0")
    yield server
    server.stop()


def still_serves(echo: Echo) -> bool:
    return talk(echo.address, [(Ping(1), [b"x"])]) == [(Pong(1), b"x")]


def refused(echo: Echo) -> str:
    """Whom the server has refused, once it has; others are served as before."""
    said = str(wait_for(lambda: echo.loop.refused and echo.loop.refused.popleft()))
    assert still_serves(echo)
    return said


# What goes through ----------------------------------------------------------------------------------------------------


def test_payloads_of_all_sizes_arrive_whole(echo: Echo) -> None:
    """Around the sizes of records, of what is read at once, and of a link's turn."""
    edges = [0, 1, 1 << 14, 1 << 16, 1 << 20, 4 << 20]
    sizes = sorted({max(0, edge + more) for edge in edges for more in (-29, -1, 0, 1)} | {9_999_999})
    sent = [(Ping(size), [os.urandom(size)]) for size in sizes]
    assert talk(echo.address, sent) == [(Pong(ping.number), payload[0]) for ping, payload in sent]


def test_data_buffered_by_tls_is_read_in_the_next_turn(echo: Echo, monkeypatch: pytest.MonkeyPatch) -> None:
    """The last bytes are taken from the kernel together with those before them, and nothing comes after."""
    monkeypatch.setattr(link_module, "TURN_BYTES", 100)
    monkeypatch.setattr("paceline.links.transport.frames.SCRATCH_BYTES", 50)
    assert talk(echo.address, [(Ping(i, "x" * 20), []) for i in range(300)])[-1][0] == Pong(299)


def test_small_buffers_share_records() -> None:
    parts = [b"a" * size for size in (30, 20_000, 1, 16_384, 0, 5, 70_000, 16_383, 9, 9)]
    chunks = [bytes(chunk) for chunk in tls.coalesce(parts)]
    assert b"".join(chunks) == b"".join(parts)
    assert [len(chunk) for chunk in chunks] == [30, 20_000, 1, 16_384, 5, 70_000, 16_392, 9]


def test_partial_writes_arrive_intact(echo: Echo) -> None:
    """Frames of all sizes are queued while the peer reads nothing; what could not go is offered again, with more."""
    sizes = [3, 700, 9, 20_000, 0, 16_383, 5, 1_000_000] * 40
    data, loop, got, reads = os.urandom(max(sizes)), transport.EventLoop(), list[bytes](), threading.Event()
    sock = transport.connect(echo.address, TOKEN, HANGS_S)
    link = loop.attach(sock, DECODER, lambda _, pong, payload: got.append(bytes(payload or b"")), lambda *_: None)
    echo.loop.call_soon(reads.wait)
    for number, size in enumerate(sizes):
        link.send(Ping(number), [data[:size]])
        link.push_on()
    assert link.pending_bytes > 0
    reads.set()
    loop.drive(lambda: len(got) == len(sizes))
    assert got == [data[:size] for size in sizes]


# Who is let in --------------------------------------------------------------------------------------------------------


def test_a_wrong_fingerprint_is_refused_and_none_is_fine(echo: Echo) -> None:
    place, _, known = echo.address.partition("#")
    other = tls.fingerprint(tls.make_identity().certificate)
    with pytest.raises(AuthError, match=f"showed another certificate, {known}; .* intercepted"):
        transport.connect(f"{place}#{other}", TOKEN, HANGS_S)
    assert talk(place, [(Ping(1), [])])[0][0] == Pong(1)


def test_a_wrong_token_is_refused(echo: Echo) -> None:
    with pytest.raises(AuthError, match="it closed the link"):
        transport.connect(echo.address, b"wrong", HANGS_S)
    assert "did not prove that it knows the job token" in refused(echo)


class Between:
    """Listens, and passes on what it hears to `address` and back: as it is, or (with `identity`) having deciphered it
    with a certificate of its own. `heard` is what the client said."""

    def __init__(self, address: str, identity: tls.Identity | None) -> None:
        self.heard = b""
        self._address = address
        self._identity = identity
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"tls:127.0.0.1:{self._listener.getsockname()[1]}"
        threading.Thread(target=self._serve, daemon=True).start()

    def _serve(self) -> None:
        here, _ = self._listener.accept()
        self._listener.close()
        there = raw(self._address)
        if self._identity is not None:
            here = tls.server_context(self._identity).wrap_socket(here, server_side=True)
            there, _ = tls.encrypt(there, self._address, "")
        back = threading.Thread(target=self._pass_on, args=(there, here, lambda _: None), daemon=True)
        back.start()
        self._pass_on(here, there, self._hear)

    def _hear(self, data: bytes) -> None:
        self.heard += data

    @staticmethod
    def _pass_on(source: socket.socket, target: socket.socket, hear: Callable[[bytes], None]) -> None:
        try:
            while data := source.recv(65536):
                hear(data)
                target.sendall(data)
            target.shutdown(socket.SHUT_WR)
        except OSError:
            source.close()
            target.close()


def test_an_intermediary_is_rejected_without_a_fingerprint(echo: Echo) -> None:
    with pytest.raises(AuthError, match="did not accept this process"):
        transport.connect(Between(echo.address, tls.make_identity()).address, TOKEN, HANGS_S)
    assert "did not prove that it knows the job token" in refused(echo)


def test_a_replayed_connection_is_refused(echo: Echo) -> None:
    between = Between(echo.address, None)
    transport.connect(between.address, TOKEN, HANGS_S).close()
    with raw(echo.address) as sock:
        sock.sendall(between.heard)
        assert "aborted the TLS handshake" in refused(echo)


def test_a_replayed_proof_is_refused_without_tls_too() -> None:
    server = Echo("tcp:127.0.0.1:0")
    between = Between(server.address, None)
    transport.connect(between.address.replace("tls:", "tcp:"), TOKEN, HANGS_S).close()
    with raw(server.address) as sock:
        sock.sendall(between.heard)
        assert "did not prove that it knows the job token" in refused(server)
    server.stop()


def test_a_client_without_tls_is_told_so(echo: Echo) -> None:
    with pytest.raises(AuthError, match='it speaks TLS: use "tls:HOST:PORT"'):
        transport.connect(echo.address.replace("tls:", "tcp:").partition("#")[0], TOKEN, HANGS_S)
    assert "connected without TLS" in refused(echo)


def test_a_client_with_tls_is_told_that_the_server_has_none() -> None:
    server = Echo("tcp:127.0.0.1:0")
    with pytest.raises(AuthError, match=r'did not answer with TLS 1.3: .*an address starting with "tcp:"'):
        transport.connect(server.address.replace("tcp:", "tls:"), TOKEN, HANGS_S)
    assert "speaks TLS, and this address does not" in refused(server)
    server.stop()


@pytest.mark.parametrize(
    ("said", "name"),
    [
        (b"", "did not prove within"),
        (b"\x16", "did not prove within"),
        (b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03", "did not prove within"),
        (b"\x16\x03\x01\x00\x05garbage" + bytes(100), "aborted the TLS handshake"),
        (b"GET / HTTP/1.1\r\n\r\n", "connected without TLS"),
        (bytes(100_000), "connected without TLS"),
    ],
    ids=["silence", "one byte", "half a hello", "garbage in TLS", "HTTP", "zeros"],
)
def test_silence_garbage_and_half_handshakes_are_refused_while_others_are_served(
    said: bytes, name: str, echo: Echo, monkeypatch: pytest.MonkeyPatch
) -> None:
    limits = iter([0.5])
    monkeypatch.setattr(
        "paceline.links.transport.event_loop.PendingConnection", _limited(lambda: next(limits, HANGS_S))
    )
    with raw(echo.address) as sock:
        sock.sendall(said)
        assert still_serves(echo)
        assert name in refused(echo)


def _limited(limit_s: Callable[[], float]) -> Callable[..., Any]:
    """Newcomers that have so many seconds."""
    from paceline.links.transport.pending_connection import PendingConnection

    return lambda loop, sock, token, on_peer, _timeout_s, *rest: PendingConnection(
        loop, sock, token, on_peer, limit_s(), *rest
    )


# What a job says ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("host", "setting", "kind"),
    [
        ("127.0.0.1", "auto", "tcp"),
        ("127.3.2.1", "auto", "tcp"),
        ("localhost", "auto", "tcp"),
        ("::1", "auto", "tcp"),
        ("0.0.0.0", "auto", "tls"),
        ("10.0.0.1", "auto", "tls"),
        ("fd00::1", "auto", "tls"),
        ("node3", "auto", "tls"),
        ("10.0.0.1", "off", "tcp"),
        ("127.0.0.1", "on", "tls"),
    ],
)
def test_links_are_encrypted_where_they_may_leave_the_host(host: str, setting: str, kind: str) -> None:
    address = transport.network_address(host, 7000, setting)
    assert address.startswith(f"{kind}:")
    assert parse(address)[1] == (host, 7000)


def test_required_encryption_rejects_plaintext_backends() -> None:
    with pytest.raises(JobError, match=r"torch.distributed encrypts nothing; use via = \"allreduce:links\""):
        job(via="allreduce:torch", link="tcp", tls="on")


def test_a_private_key_is_not_shown() -> None:
    identity = tls.make_identity()
    assert b"PRIVATE KEY" in identity.key
    assert "KEY" not in repr(identity)
