"""Compute `metrics.json` from a run's events: throughput, time breakdown, staleness and data usage."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

import msgspec
from msgspec import Struct

from paceline.artifacts.events.best_effort_file import best_effort, to_json
from paceline.artifacts.events.event_log import Event, paths, read, stream
from paceline.artifacts.report.pipeline_timeline import Timeline, last_timeline
from paceline.artifacts.report.prediction_error import Calibration, calibrate
from paceline.atomic_files import atomic_write

KINDS = {"computing": "compute_s", "sending": "send_s", "waiting": "wait_s", "no data": "idle_s"}
"""Maps each activity to the field of `step` events that holds its duration."""


class WorkerRow(Struct):
    """One worker's totals. `shares` gives each time as a fraction of their sum. `loss` is the last logged loss, or None
    if it was NaN or infinite; `not_finite` counts those. Byte counts are 0 if the worker did not finish."""

    worker: int
    status: str
    steps: int = 0
    examples: float = 0.0
    examples_per_s: float = 0.0
    compute_s: float = 0.0
    send_s: float = 0.0
    wait_s: float = 0.0
    idle_s: float = 0.0
    discarded: int = 0
    loss: float | None = None
    not_finite: int = 0
    bytes_in: int = 0
    bytes_out: int = 0
    shares: dict[str, float] = {}


class ServerRow(Struct):
    """One server's totals, which are all 0 if it did not finish."""

    server: int
    status: str
    updates: int = 0
    apply_s: float = 0.0
    idle_s: float = 0.0
    bytes_in: int = 0
    bytes_out: int = 0


class EpochRow(Struct):
    """How many of an epoch's examples were used in an update, and how many were skipped."""

    epoch: int
    examples: int
    used: int
    skipped: int


class Summary(Struct):
    """A run's totals. `seconds` spans the first step to the last update. `staleness` is a histogram of contributions,
    `discarded` counts them by reason, and `stolen` is the share of CPU steal time."""

    run: str
    status: str
    error: str | None
    policy: str
    seconds: float
    updates: int
    examples: float
    examples_per_s: float
    mean_staleness: float
    max_staleness: int
    staleness: dict[int, int]
    discarded: dict[str, int]
    workers: list[WorkerRow]
    servers: list[ServerRow]
    epochs: list[EpochRow]
    stolen: float = 0.0
    network: str = ""
    """The emulated network, and whether it throttled interfaces or connections."""
    calibration: Calibration | None = None
    """The predicted and measured step, if a hardware profile existed."""
    pipelines: list[Timeline] = []
    """The last recorded step of each worker that has a pipeline."""
    missing_data: list[int] = []
    """The failed workers whose own data the run left out."""
    has_local_steps: bool = False
    """Whether workers stepped their own models between exchanges."""


@dataclass
class UpdateTotals:
    """Totals of the coordinator's events. `by_part` counts examples by optimizer group and worker, `discards` counts
    unused contributions by worker, and `left` holds each worker's reason for leaving."""

    updates: int = 0
    last_s: float = 0.0
    by_part: defaultdict[int, defaultdict[int, float]] = field(
        default_factory=lambda: defaultdict(lambda: defaultdict(float))
    )
    staleness: Counter[int] = field(default_factory=Counter)
    discarded: Counter[str] = field(default_factory=Counter)
    discards: Counter[int] = field(default_factory=Counter)
    left: dict[int, str] = field(default_factory=dict)
    epochs: list[EpochRow] = field(default_factory=list)
    missing_data: set[int] = field(default_factory=set)
    plan: Event = field(default_factory=dict)

    @property
    def used(self) -> Mapping[int, float]:
        """Examples by worker, in the optimizer group with the most, so that shared examples count once."""
        return max(self.by_part.values(), key=lambda used: sum(used.values()), default={})

    def add(self, event: Event) -> None:
        match event["kind"]:
            case "update":
                self.updates += 1
                self.last_s = event["t"]
                used = self.by_part[event.get("part", 0)]
                for worker, _, weight, staleness in event["parts"]:
                    used[worker] += weight
                    self.staleness[staleness] += 1
            case "discard":
                self.discarded[event["reason"]] += 1
                self.discards[event["worker"]] += 1
            case "plan":
                self.plan = {key: event[key] for key in ("every", "codec")}
            case "missing_data":
                self.missing_data.add(event["worker"])
            case "leave":
                self.left[event["worker"]] = event["reason"]
            case "epoch":
                self.epochs.append(EpochRow(event["epoch"], event["examples"], event["used"], event["skipped"]))


def summarise(folder: Path) -> Summary:
    """Summarise a run's events in constant memory, including those of processes that died."""
    files = paths(Path(folder))
    launcher = read(files["launcher"]) if "launcher" in files else []
    job = next((e for e in reversed(launcher) if e["kind"] == "job"), {})
    end = next((e for e in reversed(launcher) if e["kind"] == "end"), {})
    totals = UpdateTotals()
    kinds = ("update", "discard", "leave", "epoch", "plan", "missing_data")
    for event in stream(files["server-0"], *kinds) if "server-0" in files else ():
        totals.add(event)
    start_s = training_start_s(files)
    seconds = max(0.0, totals.last_s - start_s) if totals.updates and start_s is not None else 0.0
    examples = sum(totals.used.values())
    staleness = totals.staleness
    count = staleness.total()
    when = {"kind": "auto", **totals.plan} if job.get("autotune") else job.get("when", {})
    settings = ", ".join(f"{key}={value}" for key, value in when.items() if key != "kind")
    policy = when.get("kind", "unknown policy") + (f"({settings})" if settings else "")
    return Summary(
        run=str(folder),
        status=end.get("status", "unknown"),
        error=end.get("error"),
        policy=policy,
        seconds=round(seconds, 3),
        updates=totals.updates,
        examples=examples,
        examples_per_s=round(examples / seconds, 1) if seconds else 0.0,
        mean_staleness=round(sum(tau * n for tau, n in staleness.items()) / count, 3) if count else 0.0,
        max_staleness=max(staleness, default=0),
        staleness=dict(sorted(staleness.items())),
        discarded=dict(totals.discarded),
        workers=[_worker(index, path, totals) for index, path in _numbered(files, "worker-")],
        servers=[_server(index, path) for index, path in _numbered(files, "server-")],
        epochs=totals.epochs,
        missing_data=sorted(totals.missing_data),
        has_local_steps=str(totals.plan.get("every", job.get("every", 1))) != "1",
        stolen=end.get("stolen", 0.0),
        network=next((e["network"] for e in launcher if e["kind"] == "hosts"), ""),
        calibration=calibrate(launcher, files),
        pipelines=[found for index, path in _numbered(files, "worker-") if (found := last_timeline(index, path))],
    )


def load_summary(folder: Path) -> Summary:
    """Read `metrics.json`, or summarise the events if it is missing or damaged."""
    try:
        return msgspec.json.decode((Path(folder) / "metrics.json").read_bytes(), type=Summary)
    except (OSError, msgspec.DecodeError):
        return summarise(folder)


def write_metrics(folder: Path) -> Summary:
    """Write the summary to `metrics.json`, where that is possible, and return it."""
    summary = summarise(folder)
    with best_effort(Path(folder)), atomic_write(Path(folder) / "metrics.json") as temporary:
        temporary.write_text(to_json(summary) + "\n", "utf-8")
    return summary


def shares(rows: list[WorkerRow]) -> dict[str, float]:
    """Return the fraction of these workers' time spent on each activity."""
    spent_s = {kind: sum(getattr(row, key) for row in rows) for kind, key in KINDS.items()}
    total_s = sum(spent_s.values())
    return {kind: time_s / total_s if total_s else 0.0 for kind, time_s in spent_s.items()}


def training_start_s(files: dict[str, Path]) -> float | None:
    """Return the Unix time at which the earliest step started."""
    firsts = (next(stream(path, "step"), None) for name, path in files.items() if name.startswith("worker-"))
    return min((e["t"] - sum(e[key] for key in KINDS.values()) for e in firsts if e is not None), default=None)


def _numbered(files: dict[str, Path], prefix: str) -> list[tuple[int, Path]]:
    return sorted((int(name.removeprefix(prefix)), path) for name, path in files.items() if name.startswith(prefix))


def _worker(rank: int, path: Path, totals: UpdateTotals) -> WorkerRow:
    row = WorkerRow(rank, "did not finish", examples=totals.used.get(rank, 0.0), discarded=totals.discards[rank])
    left = totals.left.get(rank, "finished")
    failed = None
    for event in stream(path, "step", "log", "end", "error"):
        match event["kind"]:
            case "step":
                row.steps += 1
                row.compute_s += event["compute_s"]
                row.send_s += event["send_s"]
                row.wait_s += event["wait_s"]
                row.idle_s += event["idle_s"]
            case "log" if "loss" in event["values"]:
                row.loss = event["values"]["loss"]
                row.not_finite += row.loss is None
            case "end":
                row.status = "finished"
                row.bytes_in += event["bytes_in"]
                row.bytes_out += event["bytes_out"]
            case "error":
                failed = failed or event["message"]
    if failed is not None:
        row.status = f"failed: {failed}"
    elif row.status != "finished" and left != "finished":
        row.status = f"lost: {left}"
    for key in KINDS.values():
        setattr(row, key, round(getattr(row, key), 6))
    spent_s = sum(getattr(row, key) for key in KINDS.values())
    row.examples_per_s = round(row.examples / spent_s, 1) if spent_s else 0.0
    row.shares = shares([row])
    return row


def _server(index: int, path: Path) -> ServerRow:
    last = list(stream(path, "end", "error"))
    end = next((e for e in reversed(last) if e["kind"] == "end"), None)
    failed = next((e["message"] for e in last if e["kind"] == "error"), None)
    if end is None:
        return ServerRow(index, "did not finish" if failed is None else f"failed: {failed}")
    status = "finished" if failed is None else f"failed: {failed}"
    return ServerRow(index, status, end["updates"], end["apply_s"], end["idle_s"], end["bytes_in"], end["bytes_out"])
