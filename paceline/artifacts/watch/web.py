"""Serve the page, its data and Prometheus metrics. No request names a file or changes anything."""

from __future__ import annotations

import contextlib
import ipaddress
import socket
from http.server import BaseHTTPRequestHandler
from importlib.resources import files
from socketserver import ThreadingTCPServer
from typing import Any
from urllib.parse import urlsplit

import msgspec

from paceline.artifacts.watch import prometheus
from paceline.artifacts.watch.formatting import headline, tables
from paceline.artifacts.watch.monitor import Monitor
from paceline.errors import JobError

ASSETS = {"/": ("page.html", "html"), "/page.css": ("page.css", "css"), "/page.js": ("page.js", "javascript")}
HEADERS = {
    "Content-Security-Policy": "default-src 'self'; img-src data:; base-uri 'none'; frame-ancestors 'none'",
    "X-Content-Type-Options": "nosniff",
    "Cache-Control": "no-store",
}


class WebServer(ThreadingTCPServer):
    """Listens at `url`; call `serve_forever`. Raises JobError if the address is unavailable."""

    allow_reuse_address = daemon_threads = True

    def __init__(self, monitor: Monitor, host: str = "127.0.0.1", port: int = 0) -> None:
        self.monitor = monitor
        self.address_family = socket.AF_INET6 if ":" in host else socket.AF_INET
        try:
            super().__init__((host, port), Handler)
        except (OSError, OverflowError, TypeError) as error:
            fix = "choose another --host or --port; --port 0 picks a free port"
            raise JobError(f"cannot listen on {host}:{port}: {error}", fix) from None
        address, port = self.socket.getsockname()[:2]
        self.is_local = ipaddress.ip_address(address).is_loopback
        self.url = f"http://[{address}]:{port}/" if ":" in address else f"http://{address}:{port}/"


class Handler(BaseHTTPRequestHandler):
    """Answers GET requests. The base class rejects every other method."""

    server: WebServer
    timeout = 30

    def handle(self) -> None:
        with contextlib.suppress(ConnectionError):  # The browser's tab was closed.
            super().handle()

    def do_GET(self) -> None:
        path = self.path.partition("?")[0]
        if self.server.is_local and not _names_loopback(self.headers.get("Host", "")):
            self.send_error(403, "Open this page as localhost or 127.0.0.1")  # This prevents DNS rebinding.
        elif path in ASSETS:
            name, kind = ASSETS[path]
            self._send(files("paceline.artifacts.watch").joinpath(name).read_bytes(), f"text/{kind}; charset=utf-8")
        elif path == "/state":
            run = self.server.monitor.latest()
            state = {"run": run, "headline": headline(run), "tables": tables(run)}
            self._send(msgspec.json.encode(state), "application/json")
        elif path == "/metrics":
            run = self.server.monitor.latest()
            run = self.server.monitor.complete() if run.scanning else run
            self._send(prometheus.exposition(run).encode(), prometheus.CONTENT_TYPE)
        else:
            self.send_error(404)

    def _send(self, body: bytes, content_type: str) -> None:
        self.send_response(200)
        for name, value in {**HEADERS, "Content-Type": content_type, "Content-Length": str(len(body))}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: Any) -> None:
        """Stay quiet, because the page polls."""


def _names_loopback(host: str) -> bool:
    try:
        name = urlsplit(f"//{host}").hostname or ""
        return name == "localhost" or ipaddress.ip_address(name).is_loopback
    except ValueError:
        return False
