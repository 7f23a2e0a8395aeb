"""Mutual challenge-response authentication with the job token, before any frame is read.

Both sides send a nonce. The client then sends an HMAC-SHA256 of both nonces and the server's certificate, if any, and
the server replies with its own. Including the certificate defeats a man in the middle, and including the role defeats
reflection. All messages have a fixed size.
"""

import hmac
import secrets
import socket
import time

from paceline.errors import AuthError
from paceline.links.transport.tls import ALERT, HANDSHAKE

MAGIC = b"paceline/2\n"
NONCE_BYTES = 32
GREETING_BYTES = len(MAGIC) + NONCE_BYTES
PROOF_BYTES = 32
AUTH_TIMEOUT_S = 5.0

FIX = "all processes of a job must have its token; is another job listening on this address?"


def proof(token: bytes, role: bytes, server_nonce: bytes, client_nonce: bytes, certificate: bytes = b"") -> bytes:
    """Return one side's HMAC. `certificate` is the digest of the server's certificate, or b"" without TLS."""
    return hmac.digest(token, role + server_nonce + client_nonce + certificate, "sha256")


class ServerHandshake:
    """The server's side, without I/O: send `greeting`, `feed` the received bytes, and send the reply."""

    def __init__(self, token: bytes, peer: str = "a peer", certificate: bytes = b"") -> None:
        self._token = token
        self._peer = peer
        self._certificate = certificate
        self._nonce = secrets.token_bytes(NONCE_BYTES)
        self._received = b""
        self.greeting = MAGIC + self._nonce

    @property
    def missing(self) -> int:
        """The number of bytes still expected. The caller must not read more."""
        return GREETING_BYTES + PROOF_BYTES - len(self._received)

    def feed(self, data: bytes) -> bytes | None:
        """Return the reply, or None if more bytes are needed. Raises AuthError for a wrong greeting or proof."""
        self._received += data
        if self._received.startswith(HANDSHAKE):
            raise AuthError(f"{self._peer} speaks TLS, and this address does not", 'use "tcp:HOST:PORT"')
        if not self._received.startswith(MAGIC[: len(self._received)]):
            raise AuthError(f"{self._peer} is not a paceline process of this version", FIX)
        if self.missing > 0:
            return None
        nonce = self._received[len(MAGIC) : GREETING_BYTES]
        given = self._received[GREETING_BYTES:]
        if not hmac.compare_digest(given, proof(self._token, b"client", self._nonce, nonce, self._certificate)):
            raise AuthError(f"{self._peer} did not prove that it knows the job token", FIX)
        return proof(self._token, b"server", self._nonce, nonce, self._certificate)


def authenticate(sock: socket.socket, token: bytes, address: str, deadline_s: float, certificate: bytes = b"") -> None:
    """Run the client's side on a blocking socket, until `deadline_s` of `time.monotonic`. Raises AuthError."""
    nonce = secrets.token_bytes(NONCE_BYTES)
    try:
        sock.sendall(MAGIC + nonce)
        greeting = _read(sock, GREETING_BYTES, deadline_s)
        if not greeting.startswith(MAGIC):
            raise AuthError(f"{address} is not a paceline server of this version", FIX)
        server_nonce = greeting[len(MAGIC) :]
        sock.sendall(proof(token, b"client", server_nonce, nonce, certificate))
        reply = _read(sock, PROOF_BYTES, deadline_s)
    except (EOFError, OSError) as error:
        raise AuthError(f"{address} did not accept this process: {error}", FIX) from None
    if not hmac.compare_digest(reply, proof(token, b"server", server_nonce, nonce, certificate)):
        raise AuthError(f"{address} did not prove that it knows the job token", FIX)


def _read(sock: socket.socket, size: int, deadline_s: float) -> bytes:
    data = b""
    while len(data) < size:
        sock.settimeout(max(0.001, deadline_s - time.monotonic()))
        chunk = sock.recv(size - len(data))
        if not chunk:
            raise EOFError('it speaks TLS: use "tls:HOST:PORT"' if data == ALERT else "it closed the link")
        data += chunk
    return data
