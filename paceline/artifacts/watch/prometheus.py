"""Write a snapshot in Prometheus's text format. Totals are gauges, because a resume rolls them back."""

from __future__ import annotations

from collections.abc import Iterator

from paceline.artifacts.watch.snapshot import FIGURES, Snapshot

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"
BOTTLENECKS = ("straggler", "network", "server", "data", "staleness")
ESCAPES = str.maketrans({"\\": r"\\", '"': r"\"", "\n": r"\n"})
NOT_FINITE = {"nan": "NaN", "inf": "+Inf", "-inf": "-Inf"}


def exposition(run: Snapshot) -> str:
    """Return the body of /metrics."""
    families: dict[str, list[str]] = {}
    for suffix, meaning, labels, value in _samples(run):
        if value is not None:
            name, text = f"paceline_{suffix}", repr(float(value))
            pairs = ",".join(f'{k}="{str(v).translate(ESCAPES)}"' for k, v in {"run": run.name, **labels}.items())
            lines = families.setdefault(name, [f"# HELP {name} {meaning}", f"# TYPE {name} gauge"])
            lines.append(f"{name}{{{pairs}}} {NOT_FINITE.get(text, text)}")
    return "".join(f"{line}\n" for lines in families.values() for line in lines)


def _samples(run: Snapshot) -> Iterator[tuple[str, str, dict[str, object], float | None]]:
    yield "status", "The run's status, in the label", {"status": run.status}, 1
    for key, value in run.figures.items():
        yield key, FIGURES[key], {}, value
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
