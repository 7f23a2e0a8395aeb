"""Build the snapshot of an ordinary or split run from its logs."""

import math
from collections.abc import Iterator, Mapping
from itertools import pairwise
from statistics import fmean

import msgspec

from paceline.monitor.report.machines import choice_lines
from paceline.monitor.watch import machines, metrics
from paceline.monitor.watch.curves import Axes, averaged, slopes
from paceline.monitor.watch.diagnosis import diagnose
from paceline.monitor.watch.formatting import process_name
from paceline.monitor.watch.sampled_log import SampledLog
from paceline.monitor.watch.snapshot import MAX_CURVES, Chart, Mark, Points, ServerState, Snapshot, WorkerState
from paceline.protocol.actions import LEFT_ON_REQUEST
from paceline.store.events import event_types as ev
from paceline.store.events.logged_status import RELEVANT, logged_status
from paceline.store.events.reader import numbered
from paceline.store.events.time_left import LoopClock, estimate_run
from paceline.store.events.totals import DEPARTED, Throughput, describe_machines, is_pooled_run
from paceline.utils.phrases import plural

WINDOW_S = 60.0
WINDOW_STEPS = 20
HELD_UP = ("starting", "paused", "restarting")
"""The states in which the recent steps say nothing about the present."""


def describe(logs: Mapping[str, SampledLog], now_s: float) -> Snapshot:
    """`logs` is keyed by process name, and includes the launcher and server 0."""
    launcher = logs["launcher"]
    coordinator = logs["server-0"]
    workers = numbered(logs, "worker")
    servers = numbered(logs, "server")
    job = launcher.last(ev.Job) or ev.Job(0.0)
    if job.via == "auto":
        job = msgspec.structs.replace(job, via=chosen.via if (chosen := coordinator.last(ev.Backend)) else "servers")
    steps = {rank: log.history(ev.Step) for rank, log in workers.items()}
    logged = {rank: log.history(ev.Log) for rank, log in workers.items()}
    recent = {rank: _recent_steps(log) for rank, log in workers.items()}
    axes = Axes(steps, coordinator.rare(ev.Resume), now_s)
    updates, applied, examples = _applied(coordinator.history(ev.Update), axes)
    seconds = applied.seconds
    run = Snapshot(settings=_settings(job, workers), status="running" if any(steps.values()) else "starting")
    run.is_pooled = is_pooled_run(job.machines, len(workers))
    newest_s = max((log.tail[-1].t for log in logs.values() if log.tail), default=now_s)
    if isinstance(end := launcher.last(ev.Job, ev.Resume, ev.End), ev.End):
        run.status = "finished" if end.status == "ok" else end.status
        run.error = end.error or ""
        if end.status == "ok" and coordinator.current(ev.EndedEarly):
            run.status = "interrupted"
    elif now_s - newest_s > max(WINDOW_S, 3 * (job.lease_s or 0)):
        run.status = "silent"
    elif coordinator.last(ev.Status) or launcher.last(ev.Status):
        status = logged_status(*(logs[name].last(*kinds) for name, kinds in RELEVANT.items()))
        run.state = status.state
        run.detail = status.detail

    run.workers = [
        _worker(rank, log, recent[rank] or steps[rank][-1:], logged[rank], _status(rank, log, coordinator, run))
        for rank, log in workers.items()
    ]
    until_s = max((each[-1].t for each in recent.values() if each), default=0.0)
    active = {
        w.worker: each
        for w, each in zip(run.workers, recent.values(), strict=True)
        if w.status not in DEPARTED or (each and each[-1].t > until_s - WINDOW_S)
    }
    from_s = min((each[0].t for each in active.values() if each), default=0.0)
    run.servers = [_server(index, log, from_s, until_s, seconds) for index, log in servers.items() if log.tail]
    for worker in run.workers:
        if pipeline := machines.pipeline_state(worker.worker, workers[worker.worker]):
            worker.bubble = pipeline.bubble
            run.pipelines.append(pipeline)
    if run.state in HELD_UP:
        run.verdict = "There is no diagnosis while the run is not training."
    elif (findings := diagnose(active, run.servers, job, [p for p in run.pipelines if p.worker in active])) is not None:
        run.findings = findings
        run.verdict = "" if findings else "No bottleneck was found in the recent steps."

    run.timeline = sorted([*_timeline(run, logs, axes), *_pauses(coordinator, job, axes)], key=lambda mark: mark.at)
    for mark in run.timeline:
        mark.step = axes.step(mark.at)
    clocks = {rank: _loop_clock(log, steps[rank]) for rank, log in workers.items()}
    is_training = run.status == "running" and run.state in ("", "starting", "training")
    training = [w.worker for w in run.workers if is_training and w.status not in DEPARTED]
    run.progress = estimate_run([clocks[rank] for rank in training], clocks.values())
    if 0 in workers and workers[0].current(ev.Arrangement):
        run.choice = choice_lines(workers[0].rare(ev.Arrangement))
    memory = machines.memory_history(workers, servers)
    run.memory = [machines.memory_state(name, samples[-1]) for name, samples in memory.items()]
    run.figures = {
        "training_seconds": seconds,
        "updates": updates,
        "examples_per_second": applied.mean() if run.is_over else applied.recent(axes.seconds(now_s)),
        "staleness": fmean([e.staleness for each in active.values() for e in each] or [0]),
        "sent_bytes": sum(w.bytes_out for w in run.workers),
        "received_bytes": sum(w.bytes_in for w in run.workers),
        "checkpoints": coordinator.counts[ev.Cut] - coordinator.counts[ev.CutFailed],
        "failures": sum(mark.kind == "failure" for mark in run.timeline),
    }
    if run.state in HELD_UP:
        run.figures["examples_per_second"] = 0.0
    if traffic := coordinator.last(ev.MachineTraffic):
        run.figures["machine_bytes"] = traffic.nbytes
    stayed = [rank for rank in active if _departure(rank, coordinator) in ("", "finished")] or list(active)
    run.charts = list(metrics.logged_charts(logged, stayed, axes))
    rates = metrics.learning_rate_chart(steps, axes)
    if rates.last is not None:
        run.figures["learning_rate"] = rates.last
    run.charts.insert(sum("loss" in chart.metric.lower() for chart in run.charts[:2]), rates)
    system = [
        Chart("Throughput, examples/s", {"all machines" if run.is_pooled else "all workers": slopes(examples)}),
        *machines.memory_charts(memory, axes, seconds),
        *_worker_charts(run, steps, axes),
    ]
    if not run.is_pooled:
        loads = {f"server {index}": _load(log, axes, seconds) for index, log in servers.items()}
        system.append(Chart("Server load, %", loads))
    for chart in system:
        chart.series = {process_name(run, name): points for name, points in chart.series.items()}
        chart.by_step = {name: axes.by_step(points) for name, points in chart.series.items()}
    run.charts += system
    if any(log.is_sampled for log in logs.values()):
        run.notes.append("The curves of this long run are estimated from evenly spaced samples.")
    if len(workers) > MAX_CURVES:
        run.notes.append(f"The charts by worker show the {MAX_CURVES} workers that compute longest.")
    return run


def _settings(job: ev.Job, workers: Mapping[int, SampledLog]) -> str:
    policy = "auto" if job.autotune else job.when.get("kind", "unknown policy")
    text = f"{policy} via {job.via}, {plural(len(workers), 'worker')}"
    ways = dict.fromkeys(chosen.way for log in workers.values() if (chosen := log.current(ev.Arrangement)))
    if job.machines > 1:  # One worker has no policy or backend to speak of.
        text = (f"{text} of " if len(workers) > 1 else "") + describe_machines(job.machines, job.fewest_machines)
    return text + "".join(f"; {way}" for way in ways)


def _loop_clock(log: SampledLog, steps: list[ev.Step]) -> LoopClock:
    clock = LoopClock()
    began = log.last(ev.Start, ev.Resume)
    ends = log.rare(ev.Progress) + [event for event in log.tail if isinstance(event, ev.Progress)]
    for event in sorted([*steps, *ends, *([began] if began else [])], key=lambda event: event.t):
        clock.add(event)
    return clock


def _recent_steps(log: SampledLog) -> list[ev.Step]:
    """Return the current process's last minute of steps, or more if that has few steps or no whole local round."""
    steps: list[ev.Step] = []
    versions: set[int] = set()
    for event in reversed(log.tail):
        if isinstance(event, ev.Start | ev.Resume):
            break
        if isinstance(event, ev.Step):
            if len(steps) >= WINDOW_STEPS and len(versions) > 2 and steps[0].t - event.t > WINDOW_S:
                break
            steps.append(event)
            versions.add(event.version)
    return steps[::-1]


def _departure(rank: int, coordinator: SampledLog) -> str:
    """Return how a worker has left, or "" if it is in the run."""
    changes: list[ev.Join | ev.Leave] = [*coordinator.rare(ev.Join), *coordinator.rare(ev.Leave)]
    last = max((e for e in changes if e.worker == rank), key=lambda e: e.t, default=None)
    return last.outcome if isinstance(last, ev.Leave) else ""


def _status(rank: int, log: SampledLog, coordinator: SampledLog, run: Snapshot) -> str:
    if log.tail and isinstance(log.tail[-1], ev.Resume):
        return "absent"
    if isinstance(error := log.last(ev.Start, ev.Error), ev.Error):
        return error.outcome
    if isinstance(log.last(ev.Start, ev.End), ev.End):
        return "finished"
    if outcome := _departure(rank, coordinator):
        return outcome
    if run.is_over or run.status == "silent":
        return "stopped" if run.is_over else "silent"
    if run.state in ("paused", "restarting"):
        return run.state
    doing = now.doing if isinstance(now := log.last(ev.Start, ev.Now), ev.Now) else "starting"
    return "loading data" if doing == "data" else doing


def _worker(rank: int, log: SampledLog, steps: list[ev.Step], logged: list[ev.Log], status: str) -> WorkerState:
    state = WorkerState(rank, status, shares=dict.fromkeys(ev.ACTIVITIES, 0.0))
    if losses := [e for e in logged if "loss" in e.values]:
        state.loss = math.nan if (loss := losses[-1].values["loss"]) is None else loss
    if steps:
        steps = steps[1:] or steps  # A process's first step includes warm-up.
        means_s = {kind: fmean([getattr(e, key) for e in steps]) for kind, key in ev.ACTIVITIES.items()}
        state.steps = steps[-1].step + 1
        state.step_s = sum(means_s.values())
        state.shares = {kind: time_s / (state.step_s or 1) for kind, time_s in means_s.items()}
        state.staleness = fmean([e.staleness for e in steps])
        totals = log.last(ev.Step, ev.End) or steps[-1]
        state.bytes_in = totals.bytes_in
        state.bytes_out = totals.bytes_out
    return state


def _server(index: int, log: SampledLog, from_s: float, until_s: float, seconds: float) -> ServerState:
    loads = log.history(ev.Load)
    totals = log.last(ev.Load, ev.End) or (loads[-1] if loads else ev.Load(0.0))

    def busy_since(time_s: float) -> list[float]:
        return [e.busy for e in loads if time_s <= e.t - e.seconds and e.t <= until_s]

    # A fast run's recent steps span less than one load event, so the latest event stands in for them.
    shares = busy_since(from_s) or busy_since(until_s - seconds)[-1:]
    if not shares and seconds and isinstance(totals, ev.End):  # Older and very short runs have only this lower bound.
        shares = [min(1.0, totals.apply_s / seconds)]
    return ServerState(index, fmean(shares) if shares else None, totals.bytes_in, totals.bytes_out)


def _load(log: SampledLog, axes: Axes, seconds: float) -> Points:
    loads = [(axes.seconds(e.t), e) for e in log.history(ev.Load)]
    return averaged([(at, 100 * e.busy) for at, e in loads if e.seconds <= at <= seconds])


def _applied(samples: list[ev.Update], axes: Axes) -> tuple[int, Throughput, Points]:
    """Return the number of updates, their throughput and its curve. Versions reveal the updates between samples."""
    versions = dict[int, int]()
    applied = Throughput()
    curve = [(0.0, 0.0)]
    for e in samples:
        count = max(1, e.version - versions.get(e.optimizer_index, e.version))
        versions[e.optimizer_index] = e.version
        applied.add(axes.seconds(e.t), e.optimizer_index, count * sum(e.examples))
        curve.append((applied.seconds, applied.examples))
    return sum(versions.values()), applied, curve


def _worker_charts(run: Snapshot, steps: Mapping[int, list[ev.Step]], axes: Axes) -> list[Chart]:
    slowest = sorted(run.workers, key=lambda w: -w.step_s * w.shares["computing"])[:MAX_CURVES]
    compute = {}
    staleness = {}
    traffic = {}
    for rank in sorted(w.worker for w in slowest):
        name = f"worker {rank}"
        timed = [(axes.seconds(e.t), e) for e in steps[rank][1:]]
        compute[name] = averaged([(at, 1000 * e.compute_s) for at, e in timed])
        staleness[name] = averaged([(at, e.staleness) for at, e in timed])
        traffic[name] = slopes([(at, (e.bytes_in + e.bytes_out) / 1e6) for at, e in timed if e.bytes_out or e.bytes_in])
    exchange = [] if run.is_pooled else [Chart("Staleness, updates", staleness), Chart("Traffic, MB/s", traffic)]
    return [Chart("Compute per step, ms", compute), *exchange]


def _pauses(coordinator: SampledLog, job: ev.Job, axes: Axes) -> Iterator[Mark]:
    """A lost worker has its own mark as a failure, and a lost machine has only this one."""
    for before, e in pairwise(coordinator.rare(ev.Status)):
        if e.state == "paused" != before.state:
            yield Mark(axes.seconds(e.t), "failure" if job.machines > 1 else "info", f"The run paused, {e.detail}")


def _timeline(run: Snapshot, logs: Mapping[str, SampledLog], axes: Axes) -> Iterator[Mark]:
    rare = logs["server-0"].rare
    clock = axes.seconds
    failed = {e.cut for e in rare(ev.CutFailed)}
    yield from (Mark(clock(e.t), "checkpoint", f"Checkpoint {e.cut}") for e in rare(ev.Cut) if e.cut not in failed)
    yield from (Mark(clock(e.t), "failure", e.text) for e in rare(ev.CutFailed))
    yield from (Mark(clock(e.t), "info", e.text) for e in rare(ev.Notice))
    # A restart logs a resume just before its own event, whose mark says more.
    resumes = [e.t for e in logs["launcher"].rare(ev.Resume)]
    restarts = {max((t for t in resumes if t <= e.t), default=None) for e in logs["launcher"].rare(ev.Again)}
    yield from (Mark(clock(e.t), "info", "The run resumed") for e in rare(ev.Resume) if e.t not in restarts)
    who = "The machines" if run.is_pooled else "Worker {}"
    yield from (Mark(clock(e.t), "info", f"{who.format(e.worker)} joined") for e in rare(ev.Join) if clock(e.t) > 0)
    for e in rare(ev.Leave):
        if e.reason == LEFT_ON_REQUEST or e.outcome == "suspended":
            yield Mark(clock(e.t), "info", f"{who.format(e.worker)} left: {e.reason}")
        elif e.reason != "finished":
            yield Mark(clock(e.t), "failure", f"{who.format(e.worker)} left: {e.reason}")
    for name, log in logs.items():
        for error in log.rare(ev.Error):
            text = error.message if run.is_pooled else f"{name}: {error.message}"
            yield Mark(clock(error.t), "failure" if error.outcome == "failed" else "info", text)
        for again in log.rare(ev.Again):
            text = f"{again.lost}; restarting {again.how}"
            yield Mark(clock(again.t), "info" if again.type == "MachinesChanged" else "failure", text)
