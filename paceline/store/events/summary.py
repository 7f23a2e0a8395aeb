"""Compute `metrics.json` from a run's events: throughput, time breakdown, staleness and data usage."""

import math
from pathlib import Path
from typing import Any

import msgspec
from msgspec import Struct

from paceline.store.events import event_types as ev
from paceline.store.events.best_effort_file import best_effort, to_json
from paceline.store.events.event_log import paths
from paceline.store.events.logged_status import has_ended_early
from paceline.store.events.pipeline_timeline import Timeline, to_timeline
from paceline.store.events.prediction_error import Calibration, calibrate
from paceline.store.events.reader import numbered, replay
from paceline.store.events.totals import ProcessTotals, RunTotals, per_second
from paceline.utils.atomic_files import atomic_write

SUMMARISED = (
    *(ev.Job, ev.Hosts, ev.End, ev.Error, ev.Step, ev.Log, ev.Pipeline),
    *(ev.Update, ev.Discard, ev.Leave, ev.Epoch, ev.Plan, ev.MissingData, ev.MachineTraffic),
)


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
    weight: float | None = None
    weight_per_s: float | None = None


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
    weight: float | None = None
    """Like `examples`, in the unit that batches were weighted by, such as tokens. Older runs have None."""
    weight_per_s: float | None = None
    machines: int = 1
    fewest_machines: int = 0
    """The minimum, if `machines` is the maximum of a range."""
    machine_bytes: int = 0
    """The bytes that the machines have sent to each other."""
    has_ended_early: bool = False
    """Whether Ctrl-C on the last joined worker has ended the run before its script was done."""


def summarise(folder: Path) -> Summary:
    """Summarise a run's events in constant memory, including those of processes that died."""
    files = paths(Path(folder))
    start_s = training_start_s(files)
    totals = RunTotals(math.inf if start_s is None else start_s)
    for name, path in files.items():
        for event in replay(path, *SUMMARISED):
            totals.add(name, event)
    processes = {name: totals.processes[name] for name in files}
    workers = numbered(processes, "worker")
    end = _last_end(totals.processes["launcher"])
    staleness = totals.staleness
    count = staleness.total()
    return Summary(
        run=str(folder),
        status=end.status,
        error=end.error,
        policy=_policy(totals),
        seconds=round(totals.applied.seconds, 3),
        updates=totals.updates,
        examples=sum(totals.used.values()),
        examples_per_s=_rounded_rate(totals.applied.mean()),
        weight=sum(totals.weights.values()),
        weight_per_s=_rounded_rate(totals.applied_weight.mean()),
        mean_staleness=round(sum(tau * n for tau, n in staleness.items()) / count, 3) if count else 0.0,
        max_staleness=max(staleness, default=0),
        staleness=dict(sorted(staleness.items())),
        discarded=dict(totals.discarded),
        workers=[_worker(rank, worker, totals) for rank, worker in workers.items()],
        servers=[_server(index, server) for index, server in numbered(processes, "server").items()],
        epochs=[EpochRow(e.epoch, e.examples, e.used, e.skipped) for e in totals.epochs],
        missing_data=sorted(totals.missing_data),
        has_local_steps=str((totals.plan or totals.job).every) != "1" or bool(totals.plan and totals.plan.stays_local),
        machines=totals.job.machines,
        fewest_machines=totals.job.fewest_machines,
        machine_bytes=totals.machine_bytes,
        has_ended_early=has_ended_early(Path(folder)),
        stolen=end.stolen,
        network=totals.network,
        calibration=calibrate(files),
        pipelines=[found for rank, worker in workers.items() if (found := to_timeline(rank, worker.pipeline))],
    )


def load_summary(folder: Path) -> Summary:
    """Read `metrics.json`, or summarise the events if it is missing or damaged."""
    try:
        return msgspec.json.decode((Path(folder) / "metrics.json").read_bytes(), type=Summary)
    except OSError, msgspec.DecodeError:
        return summarise(folder)


def write_metrics(folder: Path) -> Summary:
    """Write the summary to `metrics.json`, where that is possible, and return it."""
    summary = summarise(folder)
    with best_effort(Path(folder)), atomic_write(Path(folder) / "metrics.json") as temporary:
        temporary.write_text(to_json(summary) + "\n", "utf-8")
    return summary


def shares(rows: list[WorkerRow]) -> dict[str, float]:
    """Return the fraction of these workers' time spent on each activity."""
    spent_s = {kind: sum(getattr(row, key) for row in rows) for kind, key in ev.ACTIVITIES.items()}
    total_s = sum(spent_s.values())
    return {kind: time_s / total_s if total_s else 0.0 for kind, time_s in spent_s.items()}


def training_start_s(files: dict[str, Path]) -> float | None:
    """Return the Unix time at which the earliest step started."""
    firsts = (next(replay(path, ev.Step), None) for path in numbered(files, "worker").values())
    return min((step.t - step.seconds for step in firsts if step), default=None)


def _rounded_rate(per_s: float) -> float:
    return round(per_s, 1) if per_s >= 1 else float(f"{per_s:.2g}")


def _policy(totals: RunTotals) -> str:
    when = totals.job.when
    if totals.job.autotune:
        when = {"kind": "auto"} | ({"every": plan.every, "codec": plan.codec} if (plan := totals.plan) else {})
    settings = ", ".join(f"{key}={value}" for key, value in when.items() if key != "kind")
    return when.get("kind", "unknown policy") + (f"({settings})" if settings else "")


def _last_end(process: ProcessTotals) -> ev.End:
    return process.ends[-1] if process.ends else ev.End(0.0)


def _status(process: ProcessTotals, left: ev.Leave | None = None) -> str:
    if process.error is not None:
        return f"{process.error.outcome}: {process.error.message}"
    if process.ends:
        return "finished"
    return "did not finish" if left is None or left.outcome == "finished" else f"{left.outcome}: {left.reason}"


def _worker(rank: int, worker: ProcessTotals, totals: RunTotals) -> WorkerRow:
    examples = totals.used.get(rank, 0.0)
    weight = totals.weights.get(rank, 0.0)
    spent_s: dict[str, Any] = {key: round(time_s, 6) for key, time_s in worker.spent_s.items()}
    row = WorkerRow(
        worker=rank,
        status=_status(worker, totals.left.get(rank)),
        steps=worker.steps,
        examples=examples,
        examples_per_s=_rounded_rate(per_second(examples, sum(spent_s.values()))),
        weight=weight,
        weight_per_s=_rounded_rate(per_second(weight, sum(spent_s.values()))),
        discarded=totals.discards[rank],
        loss=worker.loss,
        not_finite=worker.not_finite,
        bytes_in=sum(end.bytes_in for end in worker.ends),
        bytes_out=sum(end.bytes_out for end in worker.ends),
        **spent_s,
    )
    row.shares = shares([row])
    return row


def _server(index: int, server: ProcessTotals) -> ServerRow:
    end = _last_end(server)
    return ServerRow(index, _status(server), end.updates, end.apply_s, end.idle_s, end.bytes_in, end.bytes_out)
