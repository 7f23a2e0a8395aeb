"""Build the snapshot of a federated run from its server's log."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence

from paceline.artifacts.events import event_types as ev
from paceline.artifacts.events.reader import E
from paceline.artifacts.events.time_left import LoopClock, estimate_run
from paceline.artifacts.watch.curves import BINS, averaged, binned
from paceline.artifacts.watch.diagnosis import diagnose_clients
from paceline.artifacts.watch.metrics import metric_chart, ordered
from paceline.artifacts.watch.sampled_log import SampledLog
from paceline.artifacts.watch.snapshot import FIGURES, MAX_METRICS, Chart, Mark, Points, Snapshot

SILENT_S = 600.0


def describe(log: SampledLog, algorithm: str, now_s: float) -> Snapshot:
    """Figures of the latest round come from the log's tail, so that ε is current while older rounds are being read."""
    rounds, last = log.rare(ev.Round), log.last(ev.Round) or ev.Round(0.0)
    start = log.last(ev.Start, ev.Resume)
    planned = start.rounds if isinstance(start, ev.Start | ev.Resume) else 0
    run = Snapshot(axis="round", status="running" if last.round else "starting")
    run.settings = f"federated, {algorithm}" + (f", {planned} rounds planned" if planned else "")
    if isinstance(end := log.last(ev.Start, ev.Resume, ev.Finish), ev.Finish):
        run.error = end.failure or ""
        run.status = "failed" if run.error or end.reason == "failed" else "finished"
    elif log.tail and now_s - log.tail[-1].t > max(SILENT_S, 3 * last.seconds):
        run.status = "silent"
    clock = LoopClock()
    if planned and start is not None:
        known = [*rounds, *([last] if last.round else [])]
        for event in [*(e for e in known if e.t < start.t), start, *(e for e in known if e.t >= start.t)]:
            clock.add(event)
            if isinstance(event, ev.Round):
                clock.advance(event.t, ev.Position("round", event.round, planned))
    run.progress = estimate_run([clock] if run.status == "running" else [], [clock])
    run.figures = {
        "rounds": last.round,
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
    closed = [e for e in log.tail if isinstance(e, ev.ClientUpdate) and e.round <= last.round]
    if algorithm.startswith("fedbuff"):
        run.verdict = "Asynchronous rounds do not wait for stragglers."
    elif (findings := diagnose_clients(closed)) is not None:
        run.findings, run.verdict = findings, "" if findings else "No straggler delays the recent rounds."
    run.charts = list(_charts(_thinned(rounds), _thinned(log.rare(ev.Evaluation))))
    run.timeline = sorted(_timeline(log), key=lambda mark: mark.at)
    return run


def _thinned(events: list[E]) -> list[E]:
    return events[:: -(1 + len(events) // (10 * BINS))][::-1]


def _curve(events: list[ev.Round], key: str, scale: float = 1.0) -> Points:
    return averaged([(e.round, y * scale) for e in events if (y := e.fields.get(key)) is not None])


def _charts(rounds: list[ev.Round], evaluations: list[ev.Evaluation]) -> Iterator[Chart]:
    phases: dict[str, Sequence[ev.Outcome]] = {"training": rounds, "evaluation": evaluations}
    names = {name for e in (*rounds, *evaluations) for name in e.metrics}
    for name in ordered(names)[:MAX_METRICS]:
        found = {phase: [e for e in events if name in e.metrics] for phase, events in phases.items()}
        chart = metric_chart(name, (found["evaluation"] or found["training"])[-1].metrics[name])
        for phase, events in found.items():
            chart.series[phase] = binned([e.round for e in events], [e.metrics[name] for e in events])
            chart.has_gaps |= any(e.metrics[name] is None for e in events)
        yield chart
    yield Chart("Privacy spent, ε", {FIGURES[key]: _curve(rounds, key) for key in ev.EPSILONS})
    yield Chart("Clients", {key: _curve(rounds, key) for key in ("sampled", "updates", "dropouts", "rejected")})
    yield Chart("Round time, s", {"round": _curve(rounds, "seconds")})
    yield Chart("Traffic per round, MB", {way: _curve(rounds, f"bytes_{way}", 1e-6) for way in ("up", "down")})


def _timeline(log: SampledLog) -> Iterator[Mark]:
    for kind, verb in ((ev.Dropout, "dropped out"), (ev.Rejected, "was rejected")):
        yield from (Mark(e.round, "failure", f"Client {e.client} {verb}: {e.reason}") for e in log.rare(kind))
    for e in log.rare(ev.Round)[-BINS:]:
        if e.status == "applied":
            yield Mark(e.round, "checkpoint", f"Applied {e.updates} updates and saved a checkpoint")
        else:
            yield Mark(e.round, "failure", f"The round was not applied: {e.reason or e.status}")
    yield from (Mark(e.round, "info", f"Client {e.client} was revoked") for e in log.rare(ev.Revoked))
    yield from (Mark(e.round, "info", "The run resumed") for e in log.rare(ev.Resume))
    yield from (Mark(e.round, "info", f"The run ended: {e.reason}") for e in log.rare(ev.Finish))
