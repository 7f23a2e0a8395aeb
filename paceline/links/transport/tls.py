"""TLS 1.3 for links between hosts. Each listener creates a self-signed, non-expiring certificate in memory. Clients
verify it by its fingerprint or through the token handshake (`auth.py`)."""

import base64
import contextlib
import datetime
import errno
import functools
import hashlib
import os
import socket
import ssl
from collections.abc import Iterable, Iterator
from typing import Any

from msgspec import Struct

from paceline.errors import AuthError

RECORD_BYTES = 1 << 14

TURN_BYTES = 1 << 20
"""The limit of one read, so that other links get their turn."""

HANDSHAKE = b"\x16"
"""The first byte of a TLS connection."""

ALERT = b"\x15\x03\x03\x00\x02\x02\x46"
"""The fatal `protocol_version` alert."""

WRONG_CERTIFICATE = "showed another certificate"
"""Marks the one handshake error that retrying cannot fix."""


class Identity(Struct, frozen=True):
    """A certificate (DER) and its private key (PEM). Together they allow impersonating the listener."""

    certificate: bytes
    key: bytes

    def __repr__(self) -> str:
        return f"Identity({fingerprint(self.certificate)})"


class Listener(socket.socket):
    """A listening socket with a TLS identity."""

    identity: Identity


def identity_of(sock: socket.socket) -> Identity | None:
    """Return a listening socket's TLS identity, which another process needs to accept on it. None without TLS."""
    return sock.identity if isinstance(sock, Listener) else None


def listener(file: int, identity: Identity | None) -> socket.socket:
    """Rebuild a listening socket from an inherited file descriptor."""
    if identity is None:
        return socket.socket(fileno=file)
    sock = Listener(fileno=file)
    sock.identity = identity
    return sock


def make_identity() -> Identity:
    from cryptography import x509
    from cryptography.hazmat.primitives import hashes, serialization
    from cryptography.hazmat.primitives.asymmetric import ec

    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "paceline")])
    certificate = (
        x509.CertificateBuilder(name, name, key.public_key(), x509.random_serial_number())
        .not_valid_before(datetime.datetime(2000, 1, 1))
        .not_valid_after(datetime.datetime(9999, 12, 31))
        .sign(key, hashes.SHA256())
    )
    plain = serialization.NoEncryption()
    pem = key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, plain)
    return Identity(certificate.public_bytes(serialization.Encoding.DER), pem)


def digest(certificate: bytes) -> bytes:
    return hashlib.sha256(certificate).digest()


def fingerprint(certificate: bytes) -> str:
    """Return the certificate's digest as URL-safe text."""
    return base64.urlsafe_b64encode(digest(certificate)).decode().rstrip("=")


class TlsSocket(ssl.SSLSocket):
    """An SSL socket that behaves like a plain non-blocking one: it has `sendmsg` and raises BlockingIOError."""

    _sslobj: Any  # called directly to avoid wrapper overhead: a gigabyte has 60,000 records

    def recv_into(self, buffer: Any, nbytes: int | None = None, flags: int = 0) -> int:
        """Read all available records, up to `TURN_BYTES`, because `select` does not report data buffered by TLS."""
        if self.gettimeout() != 0:
            return super().recv_into(buffer, nbytes, flags)
        view = memoryview(buffer)
        read = self._sslobj.read
        got = 0
        limit = min(len(view), TURN_BYTES)
        try:
            while got < limit and (count := read(RECORD_BYTES, view[got:])):
                got += count
        except OSError as error:
            if not got:  # otherwise the next call raises it
                if isinstance(error, ssl.SSLEOFError):
                    return 0
                raise _socket_error(error) from None
        return got

    def sendmsg(self, buffers: Iterable[Any]) -> int:  # type: ignore[override]
        """Send as much as possible. The next call must start with the unsent bytes."""
        write = self._sslobj.write
        sent = 0
        try:
            for chunk in coalesce(buffers):
                start = 0
                size = len(chunk)
                while start < size:
                    start += (count := write(chunk[start:]))
                    sent += count
        except OSError as error:
            if not sent:
                raise _socket_error(error) from None
        return sent

    def begins_with_tls(self) -> bool:
        """Peek at the first byte. Raises BlockingIOError before it arrives, and EOFError on disconnect."""
        if not (first := socket.socket.recv(self, 1, socket.MSG_PEEK)):
            raise EOFError
        return first == HANDSHAKE

    def refuse(self) -> None:
        """Send a TLS alert to a plaintext peer."""
        socket.socket.recv(self, RECORD_BYTES)  # closing with unread data would discard the alert
        socket.socket.send(self, ALERT)


def _socket_error(error: OSError) -> OSError:
    """Translate an SSL error to the one that a plain socket would raise."""
    waits = isinstance(error, ssl.SSLWantReadError | ssl.SSLWantWriteError)
    return BlockingIOError(errno.EAGAIN, "not now") if waits else error


def coalesce(buffers: Iterable[Any]) -> Iterator[memoryview]:
    """Concatenate adjacent small buffers, because each write takes at least one TLS record.

    >>> [len(chunk) for chunk in coalesce([b"head", b"tail", bytes(20_000), b"head"])]
    [8, 20000, 4]
    """
    small: list[Any] = []
    total = 0
    for buffer in buffers:
        if len(buffer) < RECORD_BYTES:
            small.append(buffer)
            total += len(buffer)
            if total < RECORD_BYTES:
                continue
        if small:
            yield memoryview(b"".join(small))
            small = []
            total = 0
        if len(buffer) >= RECORD_BYTES:
            yield memoryview(buffer)
    if small:
        yield memoryview(b"".join(small))


def server_context(identity: Identity) -> ssl.SSLContext:
    context = _context(ssl.PROTOCOL_TLS_SERVER)
    context.num_tickets = 0
    certificate = ssl.DER_cert_to_PEM_cert(identity.certificate).encode()
    with _memory_file(certificate) as certificate_file, _memory_file(identity.key) as key_file:
        context.load_cert_chain(certificate_file, key_file)
    return context


def encrypt(sock: socket.socket, address: str, expected: str, server_name: str = "") -> tuple[ssl.SSLSocket, bytes]:
    """Start TLS on a blocking client socket. Return the new socket and the digest of the server's certificate. Raises
    AuthError if the handshake fails, or the fingerprint differs from a non-empty `expected`."""
    try:
        secure = _client_context().wrap_socket(sock, server_hostname=server_name.rstrip(".") or None)
        certificate = secure.getpeercert(binary_form=True) or b""
    except (OSError, ValueError) as error:
        reason = "timed out" if isinstance(error, TimeoutError) else getattr(error, "reason", None) or error
        fix = 'check that a server of this job listens there; if it has no TLS, use an address starting with "tcp:"'
        raise AuthError(f"{address} did not answer with TLS 1.3: {reason}", fix) from None
    if expected and fingerprint(certificate) != expected:
        secure.close()
        what = f"{address} {WRONG_CERTIFICATE}, {fingerprint(certificate)}"
        raise AuthError(what, "check whether the address is from an earlier run, or the connection is intercepted")
    return secure, digest(certificate)


@functools.cache
def _client_context() -> ssl.SSLContext:
    context = _context(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE  # certificates are verified by digest
    return context


def _context(protocol: int) -> ssl.SSLContext:
    context = ssl.SSLContext(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.sslsocket_class = TlsSocket
    return context


@contextlib.contextmanager
def _memory_file(data: bytes) -> Iterator[str]:
    """Yield the path of a pipe that holds `data`, because `ssl` loads certificates and keys only from paths."""
    reader, writer = os.pipe()
    try:
        os.write(writer, data)
        os.close(writer)
        yield f"/dev/fd/{reader}"
    finally:
        os.close(reader)
