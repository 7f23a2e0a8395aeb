"""Build the snapshot of a federated run from its server's log."""

import math
from collections.abc import Iterator, Sequence

from paceline.monitor.watch.curves import BINS, averaged, binned
from paceline.monitor.watch.diagnosis import diagnose_clients
from paceline.monitor.watch.metrics import metric_chart, ordered
from paceline.monitor.watch.sampled_log import SampledLog
from paceline.monitor.watch.snapshot import FIGURES, MAX_METRICS, Chart, Mark, Points, Snapshot
from paceline.store.events import event_types as ev
from paceline.store.events.time_left import LoopClock, estimate_run

SILENT_S = 600.0
MAX_NAMES = 4
BUDGET_ERROR = "BudgetError"
STATUSES = {"completed": "finished", "stopped early": "finished", "privacy budget spent": "stopped"}
"""The reasons for a run's end that have another name as its status."""


def describe(log: SampledLog, algorithm: str, now_s: float) -> Snapshot:
    """Figures of the latest round come from the log's tail, so that ε is current while older rounds are being read."""
    rounds = log.rare(ev.Round)
    last = log.last(ev.Round) or ev.Round(0.0)
    start = log.last(ev.Start, ev.Resume)
    planned = start.rounds if isinstance(start, ev.Start | ev.Resume) else 0
    run = Snapshot(axis="round", status="running" if last.round else "starting")
    run.settings = f"federated, {algorithm}" + (f", {planned} rounds planned" if planned else "")
    end = log.last(ev.Start, ev.Resume, ev.Finish)
    applied = ev.applied_rounds([*rounds, last], max(last.closed, getattr(end, "round", 0)))
    if isinstance(end, ev.Finish):
        status = end.status(applied >= planned)
        run.status = STATUSES.get(status, status)
        run.error = end.failure or ""
        if status == "incomplete":
            run.error = f"Only {applied:,} of the {planned:,} planned rounds were applied."
        elif end.failing_sites:
            run.notes.append(f"Sites that failed in most of their rounds: {end.failing_sites:,}.")
        elif status == "paused":
            run.notes.append("Remove the cause of the pause, and resume the run. `paceline show` prints the command.")
    elif log.tail and now_s - log.tail[-1].t > max(SILENT_S, 3 * last.seconds):
        run.status = "silent"
    clock = LoopClock()
    if planned and start is not None:
        known = [*rounds, *([last] if last.round else [])]
        for event in [*(e for e in known if e.t < start.t), start, *(e for e in known if e.t >= start.t)]:
            clock.add(event)
            if isinstance(event, ev.Round):
                clock.advance(event.t, ev.Position("round", event.closed, planned))
    run.progress = estimate_run([clock] if run.status == "running" else [], [clock])
    run.figures = {
        "rounds": applied,
        "sent_bytes": sum(e.bytes_up for e in rounds),
        "received_bytes": sum(e.bytes_down for e in rounds),
        "failures": log.counts[ev.Dropout] + log.counts[ev.Rejected],
    }
    if "loss" in last.metrics:
        run.figures["loss"] = math.nan if (loss := last.metrics["loss"]) is None else loss
    privacy = (log.last(ev.Round, ev.Finish) or last).privacy
    run.figures |= {key: math.inf if privacy[key] is None else privacy[key] for key in ev.EPSILONS if key in privacy}
    if "delta" in privacy:
        run.notes.append(
            f"ε is stated at δ = {privacy['delta']}. It does not cover {', '.join(privacy['not_covered'])}."
        )
    if "withdrawn" in privacy:
        run.notes.append(f"The example-level ε is withdrawn: {privacy['withdrawn']}")
    closed = [e for e in log.tail if isinstance(e, ev.ClientUpdate) and e.round <= last.round]
    if algorithm.startswith("fedbuff"):
        run.verdict = "Asynchronous rounds do not wait for stragglers."
    elif (findings := diagnose_clients(closed)) is not None:
        run.findings = findings
        run.verdict = "" if findings else "No straggler delays the recent rounds."
    last_attempts = list({e.round: e for e in rounds}.values())
    epsilons = [key for key in ev.EPSILONS if key in privacy]
    run.charts = list(_charts(_thinned(last_attempts), _thinned(log.rare(ev.Evaluation)), epsilons))
    run.timeline = _timeline(log)
    return run


def _thinned[E: ev.TypedEvent](events: list[E]) -> list[E]:
    return events[:: -(1 + len(events) // (10 * BINS))][::-1]


def _curve(events: list[ev.Round], key: str, scale: float = 1.0) -> Points:
    return averaged([(e.round, y * scale) for e in events if (y := e.fields.get(key)) is not None])


def _charts(rounds: list[ev.Round], evaluations: list[ev.Evaluation], epsilons: list[str]) -> Iterator[Chart]:
    phases: dict[str, Sequence[ev.Outcome]] = {"training": rounds, "evaluation": evaluations}
    names = {name for e in (*rounds, *evaluations) for name in e.metrics}
    for name in ordered(names)[:MAX_METRICS]:
        found = {phase: [e for e in events if name in e.metrics] for phase, events in phases.items()}
        chart = metric_chart(name, (found["evaluation"] or found["training"])[-1].metrics[name])
        for phase, events in found.items():
            chart.series[phase] = binned([e.round for e in events], [e.metrics[name] for e in events])
            chart.has_gaps |= any(e.metrics[name] is None for e in events)
        yield chart
    yield Chart("Privacy spent, ε", {FIGURES[key]: _curve(rounds, key) for key in epsilons})
    yield Chart("Clients", {key: _curve(rounds, key) for key in ("sampled", "updates", "dropouts", "rejected")})
    yield Chart("Round time, s", {"round": _curve(rounds, "seconds")})
    yield Chart("Traffic per round, MB", {way: _curve(rounds, f"bytes_{way}", 1e-6) for way in ("up", "down")})


def _timeline(log: SampledLog) -> list[Mark]:
    kinds: list[type[ev.TypedEvent]] = [ev.Initial, ev.Check, ev.Statistics, ev.Dropout, ev.Rejected, ev.RefusedMetric]
    kinds += [ev.Revoked, ev.Resume, ev.Finish]
    events = [e for kind in kinds for e in log.rare(kind)]
    events += [*log.rare(ev.Round)[-BINS:], *[e for e in log.rare(ev.Evaluation) if e.is_best][-1:]]
    marks = []
    at = 0
    for event in sorted(events, key=lambda e: (e.t, isinstance(e, ev.Finish))):
        at = max(at, getattr(event, "round", 0))  # A pause has the number of the round before its failed attempts.
        marks.append(Mark(at, *_mark(event, log)))
    return marks


def _mark(e: ev.TypedEvent, log: SampledLog) -> tuple[str, str]:
    """Return the kind and the text of an event's entry in the timeline."""
    match e:
        case ev.Initial():
            return "info", f"Client {e.client} supplied the initial model"
        case ev.Check(passed=True):
            return "info", f"The check of {len(e.clients):,} clients passed"
        case ev.Check() if e.differences and all(row[2].startswith(BUDGET_ERROR) for row in e.differences):
            return "info", "The check found too little privacy budget"
        case ev.Dropout() if e.reason == BUDGET_ERROR:
            return "info", f"Client {e.client} has spent its privacy budget"
        case ev.Check():
            subjects = "; ".join(f"{row[1]}: {row[0]}" for row in e.differences[:MAX_NAMES])
            return "failure", "The check failed" + (subjects and f" ({subjects})")
        case ev.Statistics():
            return "info", f"Pooled the statistics {e.name!r} of {e.clients:,} clients, without noise"
        case ev.Dropout() | ev.Rejected():
            verb = "dropped out" if isinstance(e, ev.Dropout) else "was rejected"
            return "failure", f"Client {e.client} {verb}: {e.reason}"
        case ev.RefusedMetric():
            return "failure", f"The metric {e.metric!r} of client {e.client} was refused: {e.reason}"
        case ev.Revoked():
            return "info", f"Client {e.client} was revoked"
        case ev.Round():
            names = e.offline or []
            offline = f"; offline: {', '.join(names[:MAX_NAMES])}{', …' * (len(names) > MAX_NAMES)}" if names else ""
            if e.status == "applied":
                return "checkpoint", f"Applied {e.updates} updates and saved a checkpoint{offline}"
            subject = "The round" if e.attempt is None else f"Attempt {e.attempt + 1}"
            return "failure", f"{subject} was not applied: {e.reason or e.status}{offline}"
        case ev.Evaluation():
            return "info", "This round has the best model so far"
        case ev.Finish():
            status = e.status(ev.applied_rounds(log.rare(ev.Round), e.round) == e.round)
            kind = "failure" if status in ("paused", "failed", "incomplete") else "info"
            return kind, "The run paused" if status == "paused" else f"The run ended: {status}"
    return "info", "The run resumed"
