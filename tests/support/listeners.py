"""Loopback ports on which no paceline server answers."""

import contextlib
import socket
import threading
from collections.abc import Iterator

from paceline.links.endpoints import Endpoint


@contextlib.contextmanager
def closed_port() -> Iterator[Endpoint]:
    """Reserve a port that refuses connections."""
    with socket.socket() as sock:
        sock.bind(("127.0.0.1", 0))
        yield Endpoint(*sock.getsockname())


@contextlib.contextmanager
def dropping_port(port: int = 0) -> Iterator[Endpoint]:
    """Fill a listener's backlog, so that Linux drops further packets as a firewall would."""
    with socket.create_server(("127.0.0.1", port), backlog=0) as sock, socket.create_connection(sock.getsockname()):
        yield Endpoint(*sock.getsockname())


@contextlib.contextmanager
def other_service(reply: bytes) -> Iterator[Endpoint]:
    """Send `reply` to every client, and keep the connections open."""

    def serve() -> None:
        with contextlib.ExitStack() as clients:
            while not is_over.is_set():
                with contextlib.suppress(OSError):
                    clients.enter_context(listener.accept()[0]).sendall(reply)

    is_over = threading.Event()
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(0.02)
        (thread := threading.Thread(target=serve, daemon=True)).start()
        try:
            yield Endpoint(*listener.getsockname())
        finally:
            is_over.set()
            thread.join()
