"""Build the snapshot of an ordinary or split run from its logs."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from itertools import pairwise
from statistics import fmean

from paceline.artifacts.events.event_log import Event
from paceline.artifacts.report.pipeline_timeline import to_timeline
from paceline.artifacts.report.summary import KINDS
from paceline.artifacts.watch.curves import averaged, slopes
from paceline.artifacts.watch.diagnosis import diagnose
from paceline.artifacts.watch.sampled_log import SampledLog
from paceline.artifacts.watch.snapshot import Chart, Mark, Points, ServerState, Snapshot, WorkerState

WINDOW_S = 60.0
WINDOW_STEPS = 20
MAX_CURVES = 8

Clock = Callable[[Event], float]


def describe(logs: Mapping[str, SampledLog], now_s: float) -> Snapshot:
    """`logs` is keyed by process name, and includes the launcher and server 0."""
    launcher, coordinator = logs["launcher"], logs["server-0"]
    workers, servers = _numbered(logs, "worker-"), _numbered(logs, "server-")
    job, updates = launcher.last("job"), coordinator.history("update")
    steps = {rank: log.history("step") for rank, log in workers.items()}
    losses = {rank: [e for e in log.history("log") if "loss" in e["values"]] for rank, log in workers.items()}
    recent = {rank: _recent_steps(log) for rank, log in workers.items()}
    clock = _clock(steps, coordinator.rare["resume"], now_s)
    seconds = clock(updates[-1]) if updates else 0.0
    run = Snapshot(settings=_settings(job, len(workers)), status="running" if any(steps.values()) else "starting")
    newest_s = max((log.tail[-1]["t"] for log in logs.values() if log.tail), default=now_s)
    if (end := launcher.last("job", "resume", "end")).get("kind") == "end":
        run.status, run.error = "finished" if end["status"] == "ok" else end["status"], end.get("error") or ""
    elif now_s - newest_s > max(WINDOW_S, 3 * job.get("lease_s", 0)):
        run.status = "silent"

    run.workers = [
        _worker(rank, log, recent[rank] or steps[rank][-1:], losses[rank], _status(rank, log, coordinator, run))
        for rank, log in workers.items()
    ]
    until_s = max((each[-1]["t"] for each in recent.values() if each), default=0.0)
    active = {
        w.worker: each
        for w, each in zip(run.workers, recent.values(), strict=True)
        if w.status not in ("lost", "failed", "finished") or (each and each[-1]["t"] > until_s - WINDOW_S)
    }
    from_s = min((each[0]["t"] for each in active.values() if each), default=0.0)
    run.servers = [_server(index, log, from_s, until_s, seconds) for index, log in servers.items() if log.tail]
    if (findings := diagnose(active, run.servers, job)) is not None:
        run.findings, run.verdict = findings, "" if findings else "No bottleneck was found in the recent steps."

    examples = _examples(updates, clock)
    run.timeline = sorted(_timeline(logs, clock), key=lambda mark: mark.at)
    run.figures = {
        "training_seconds": seconds,
        "updates": sum({e.get("part", 0): e["version"] for e in updates}.values()),
        "examples_per_second": _rate(examples, None if run.is_over else clock({"t": now_s})),
        "staleness": fmean([e["staleness"] for each in active.values() for e in each] or [0]),
        "sent_bytes": sum(w.bytes_out for w in run.workers),
        "received_bytes": sum(w.bytes_in for w in run.workers),
        "checkpoints": coordinator.counts["cut"] - coordinator.counts["cut_failed"],
        "failures": sum(mark.kind == "failure" for mark in run.timeline),
    }
    if last := [w.loss for w in run.workers if w.loss is not None and w.worker in active]:
        run.figures["loss"] = sum(last) / len(last)
    loss = [(clock(e), y) for each in losses.values() for e in each if (y := e["values"]["loss"]) is not None]
    run.charts = [
        Chart("Loss", {"loss": averaged(loss)}),
        Chart("Throughput, examples/s", {"all workers": slopes(examples)}),
        *_worker_charts(run.workers, steps, clock),
        Chart("Server load, %", {f"server {i}": _load(log, clock, seconds) for i, log in servers.items()}),
    ]
    if any(log.is_sampled for log in logs.values()):
        run.notes.append("The curves of this long run are estimated from evenly spaced samples.")
    if len(workers) > MAX_CURVES:
        run.notes.append(f"The charts by worker show the {MAX_CURVES} workers that compute longest.")
    return run


def _numbered(logs: Mapping[str, SampledLog], prefix: str) -> dict[int, SampledLog]:
    numbers = {int(rest): log for name, log in logs.items() if (rest := name.removeprefix(prefix)).isdecimal()}
    return dict(sorted(numbers.items()))


def _settings(job: Event, workers: int) -> str:
    policy = "auto" if job.get("autotune") else job.get("when", {}).get("kind", "unknown policy")
    return f"{policy} via {job.get('via', 'servers')}, {workers} worker{'s' * (workers != 1)}"


def _clock(steps: Mapping[int, list[Event]], resumes: list[Event], now_s: float) -> Clock:
    """Return a function that gives an event's time since the first step, without the downtime before resumes."""
    starts = (each[0]["t"] - sum(each[0][key] for key in KINDS.values()) for each in steps.values() if each)
    start_s = min(starts, default=now_s)
    pauses = [(max(start_s, e["t"] - e["pause_s"]), e["t"]) for e in resumes]

    def clock(event: Event) -> float:
        at_s = event["t"] - start_s
        for from_s, until_s in pauses:
            at_s -= max(0.0, min(event["t"], until_s) - from_s)
        return max(0.0, at_s)

    return clock


def _recent_steps(log: SampledLog) -> list[Event]:
    """Return the current process's last minute of steps, or more if that has few steps or no whole local round."""
    steps: list[Event] = []
    versions: set[int] = set()
    for event in reversed(log.tail):
        if event["kind"] in ("start", "resume"):
            break
        if event["kind"] == "step":
            if len(steps) >= WINDOW_STEPS and len(versions) > 2 and steps[0]["t"] - event["t"] > WINDOW_S:
                break
            steps.append(event)
            versions.add(event["version"])
    return steps[::-1]


def _status(rank: int, log: SampledLog, coordinator: SampledLog, run: Snapshot) -> str:
    if log.last("start", "error").get("kind") == "error":
        return "failed"
    if log.last("start", "end").get("kind") == "end":
        return "finished"
    changes = (e for kind in ("join", "leave") for e in coordinator.rare[kind] if e["worker"] == rank)
    if reason := max(changes, key=lambda e: e["t"], default={}).get("reason"):
        return "finished" if reason == "finished" else "lost"
    if run.is_over or run.status == "silent":
        return "stopped" if run.is_over else "silent"
    doing = log.last("start", "now").get("doing", "starting")
    return "loading data" if doing == "data" else doing


def _worker(rank: int, log: SampledLog, steps: list[Event], losses: list[Event], status: str) -> WorkerState:
    state = WorkerState(rank, status, shares=dict.fromkeys(KINDS, 0.0))
    if losses:
        state.loss = math.nan if (loss := losses[-1]["values"]["loss"]) is None else loss
    if steps:
        steps = steps[1:] or steps  # A process's first step includes warm-up.
        means_s = {kind: fmean([e[key] for e in steps]) for kind, key in KINDS.items()}
        state.steps, state.step_s = steps[-1]["step"] + 1, sum(means_s.values())
        state.shares = {kind: time_s / (state.step_s or 1) for kind, time_s in means_s.items()}
        state.staleness = fmean([e["staleness"] for e in steps])
        totals = log.last("step", "end") or steps[-1]
        state.bytes_in, state.bytes_out = totals.get("bytes_in", 0), totals.get("bytes_out", 0)
    if (event := log.last("pipeline")) and (timeline := to_timeline(rank, event)):
        state.bubble = timeline.bubble
    return state


def _server(index: int, log: SampledLog, from_s: float, until_s: float, seconds: float) -> ServerState:
    loads, totals = log.history("load"), log.last("load", "end")
    totals = totals or (loads[-1] if loads else {})
    # A fast run's recent steps span less than one load event, so the latest event stands in for them.
    shares = [e["busy"] for e in loads if from_s <= e["t"] - e["seconds"] and e["t"] <= until_s]
    shares = (
        shares or [e["busy"] for e in loads if until_s - seconds <= e["t"] - e["seconds"] and e["t"] <= until_s][-1:]
    )
    if not shares and seconds and "apply_s" in totals:  # Older and very short runs have only this lower bound.
        shares = [min(1.0, totals["apply_s"] / seconds)]
    return ServerState(index, fmean(shares) if shares else None, totals.get("bytes_in", 0), totals.get("bytes_out", 0))


def _load(log: SampledLog, clock: Clock, seconds: float) -> Points:
    return averaged([(at, 100 * e["busy"]) for e in log.history("load") if e["seconds"] <= (at := clock(e)) <= seconds])


def _examples(updates: list[Event], clock: Clock) -> Points:
    """Accumulate the examples of the optimizer group with the most. Versions reveal the updates between samples."""
    groups: defaultdict[int, list[Event]] = defaultdict(list)
    for event in updates:
        groups[event.get("part", 0)].append(event)
    curves: list[Points] = []
    for events in groups.values():
        curves.append(curve := [(0.0, 0.0)])
        for before, event in pairwise([events[0], *events]):
            count = max(1, event["version"] - before["version"])
            curve.append((clock(event), curve[-1][1] + count * sum(part[2] for part in event["parts"])))
    return max(curves, key=lambda curve: curve[-1][1], default=[])


def _rate(examples: Points, now: float | None) -> float:
    """Return a finished run's mean throughput, or a live run's recent one, which falls if updates stop."""
    if not examples:
        return 0.0
    (start, before), (end, total) = examples[0], examples[-1]
    if now is not None:
        start, before = next((point for point in reversed(examples) if point[0] < end - 10), examples[0])
        end = now if now - end > max(5.0, 2 * (end - examples[-2][0])) else end
    return (total - before) / (end - start) if end > start else 0.0


def _worker_charts(workers: list[WorkerState], steps: Mapping[int, list[Event]], clock: Clock) -> list[Chart]:
    slowest = sorted(workers, key=lambda w: -w.step_s * w.shares["computing"])[:MAX_CURVES]
    compute, staleness, traffic = {}, {}, {}
    for rank in sorted(w.worker for w in slowest):
        name, timed = f"worker {rank}", [(clock(e), e) for e in steps[rank][1:]]
        compute[name] = averaged([(at, 1000 * e["compute_s"]) for at, e in timed])
        staleness[name] = averaged([(at, e["staleness"]) for at, e in timed])
        traffic[name] = slopes([(at, (e["bytes_in"] + e["bytes_out"]) / 1e6) for at, e in timed if "bytes_in" in e])
    return [
        Chart("Compute per step, ms", compute),
        Chart("Staleness, updates", staleness),
        Chart("Traffic, MB/s", traffic),
    ]


def _timeline(logs: Mapping[str, SampledLog], clock: Clock) -> Iterator[Mark]:
    rare = logs["server-0"].rare
    failed = {e["cut"] for e in rare["cut_failed"]}
    yield from (Mark(clock(e), "checkpoint", f"Checkpoint {e['cut']}") for e in rare["cut"] if e["cut"] not in failed)
    yield from (Mark(clock(e), "failure", e["text"]) for e in rare["cut_failed"])
    yield from (Mark(clock(e), "info", e["text"]) for e in rare["notice"])
    yield from (Mark(clock(e), "info", "The run resumed") for e in rare["resume"])
    yield from (Mark(clock(e), "info", f"Worker {e['worker']} joined") for e in rare["join"] if clock(e) > 0)
    for e in rare["leave"]:
        if e["reason"] != "finished":
            yield Mark(clock(e), "failure", f"Worker {e['worker']} left: {e['reason']}")
    for name, log in logs.items():
        yield from (Mark(clock(e), "failure", f"{name}: {e['message']}") for e in log.rare["error"])
        yield from (Mark(clock(e), "failure", f"{e['lost']}; restarting {e['how']}") for e in log.rare["again"])
