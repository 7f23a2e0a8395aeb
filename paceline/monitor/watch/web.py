"""Serve the page, its data and Prometheus metrics. No request names a file or changes anything."""

import contextlib
import ipaddress
import socket
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler
from importlib.resources import files
from socketserver import ThreadingTCPServer
from typing import Any
from urllib.parse import urlsplit

import msgspec

from paceline.errors import JobError
from paceline.monitor.watch.formatting import headline, number, pipeline_tables, tables
from paceline.monitor.watch.monitor import Monitor
from paceline.monitor.watch.snapshot import FIGURES, Snapshot

ASSETS = {"/": ("page.html", "html"), "/page.css": ("page.css", "css"), "/page.js": ("page.js", "javascript")}
HEADERS = {
    "Content-Security-Policy": "default-src 'self'; img-src data:; base-uri 'none'; frame-ancestors 'none'",
    "X-Content-Type-Options": "nosniff",
    "Cache-Control": "no-store",
}

PROMETHEUS_TYPE = "text/plain; version=0.0.4; charset=utf-8"
BOTTLENECKS = ("straggler", "network", "server", "data", "staleness", "bubble")
ESCAPES = str.maketrans({"\\": r"\\", '"': r"\"", "\n": r"\n"})
NOT_FINITE = {"nan": "NaN", "inf": "+Inf", "-inf": "-Inf"}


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
            self._send(files("paceline.monitor.watch").joinpath(name).read_bytes(), f"text/{kind}; charset=utf-8")
        elif path == "/state":
            self._send(msgspec.json.encode(_page_state(self.server.monitor.latest())), "application/json")
        elif path == "/metrics":
            run = self.server.monitor.latest()
            run = self.server.monitor.complete() if run.scanning else run
            self._send(prometheus_metrics(run).encode(), PROMETHEUS_TYPE)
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


def _page_state(run: Snapshot) -> dict[str, object]:
    """Return the snapshot with its figures as text, so that the page formats them as the terminal does."""
    return {
        "run": run,
        "progress": run.progress.phrases() if run.progress else [],
        "headline": headline(run),
        "last": ["" if chart.last is None else number(chart.last) for chart in run.charts],
        "tables": tables(run),
        "pipelines": pipeline_tables(run),
    }


def _names_loopback(host: str) -> bool:
    try:
        name = urlsplit(f"//{host}").hostname or ""
        return name == "localhost" or ipaddress.ip_address(name).is_loopback
    except ValueError:
        return False


def prometheus_metrics(run: Snapshot) -> str:
    """Return the body of /metrics, in Prometheus's text format. Totals are gauges, because a resume rolls them back."""
    families: dict[str, list[str]] = {}
    for suffix, meaning, labels, value in _samples(run):
        if value is not None:
            name = f"paceline_{suffix}"
            text = repr(float(value))
            pairs = ",".join(f'{k}="{str(v).translate(ESCAPES)}"' for k, v in {"run": run.name, **labels}.items())
            lines = families.setdefault(name, [f"# HELP {name} {meaning}", f"# TYPE {name} gauge"])
            lines.append(f"{name}{{{pairs}}} {NOT_FINITE.get(text, text)}")
    return "".join(f"{line}\n" for lines in families.values() for line in lines)


def _samples(run: Snapshot) -> Iterator[tuple[str, str, dict[str, object], float | None]]:
    yield "state", "What the run is doing, in the label", {"state": run.state}, 1
    yield "status", "The run's status, in the label", {"status": run.status}, 1
    for key, value in run.figures.items():
        yield key, FIGURES[key], {}, value
    if (progress := run.progress) is not None:
        yield "progress_ratio", "Completed share of the run or the epoch", {"scope": progress.scope}, progress.ratio
        yield "remaining_seconds", "Estimated time left", {"scope": progress.scope}, progress.seconds_left
    for name, value in run.metrics.items():
        yield "metric", "Last logged value", {"name": name}, value
    for kind in BOTTLENECKS:
        yield "bottleneck", "1 if diagnosed", {"kind": kind}, any(found.kind == kind for found in run.findings)
    for w in run.workers:
        labels: dict[str, object] = {"worker": w.worker}
        yield "worker_steps", "Optimizer steps", labels, w.steps
        yield "worker_loss", "Last logged loss", labels, w.loss
        yield "worker_step_seconds", "Mean time of recent steps", labels, w.step_s
        yield "worker_staleness", "Mean staleness of recent steps", labels, w.staleness
        yield "worker_sent_bytes", "Bytes sent", labels, w.bytes_out
        yield "worker_received_bytes", "Bytes received", labels, w.bytes_in
        yield "worker_bubble_ratio", "Idle share of the pipeline", labels, w.bubble
        for kind, share in w.shares.items():
            yield "worker_time_ratio", "Share of recent time", {**labels, "kind": kind}, share
    for s in run.servers:
        yield "server_busy_ratio", "Busy share of recent time", {"server": s.server}, s.busy
    for each in run.memory:
        labels = {"process": each.process, "host": each.host}
        yield "memory_resident_bytes", "Resident memory of the process", labels, each.resident_bytes
        yield "memory_available_bytes", "Host memory that the process can still get", labels, each.available_bytes
        yield "memory_total_bytes", "Memory of the host", labels, each.total_bytes
        for device in each.devices:
            of_device = {**labels, "device": device.name}
            yield "device_used_bytes", "Device memory that the process holds", of_device, device.used_bytes
            yield "device_total_bytes", "Memory of the device", of_device, device.total_bytes
    for pipeline in run.pipelines:
        for index, stage in enumerate(pipeline.stages):
            labels = {"worker": pipeline.worker, "stage": index}
            yield "stage_idle_ratio", "Idle share of the last sampled step", labels, stage.idle
