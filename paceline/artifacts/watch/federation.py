"""Build the snapshot of a federated run from its server's log."""

from __future__ import annotations

import math
from collections.abc import Iterator

from paceline.artifacts.events.event_log import Event
from paceline.artifacts.watch.curves import BINS, averaged
from paceline.artifacts.watch.diagnosis import diagnose_clients
from paceline.artifacts.watch.sampled_log import SampledLog
from paceline.artifacts.watch.snapshot import FIGURES, Chart, Mark, Points, Snapshot

EPSILONS = ("epsilon", "example_epsilon")
MAX_METRICS = 6
SILENT_S = 600.0


def describe(log: SampledLog, algorithm: str, now_s: float) -> Snapshot:
    """Figures of the latest round come from the log's tail, so that ε is current while older rounds are being read."""
    rounds, last = log.rare["round"], log.last("round")
    planned = log.last("start", "resume").get("rounds")
    run = Snapshot(axis="round", status="running" if last else "starting")
    run.settings = f"federated, {algorithm}" + (f", {planned} rounds planned" if planned else "")
    if (end := log.last("start", "resume", "finish")).get("kind") == "finish":
        run.error = str(end.get("failure") or "")
        run.status = "failed" if run.error or end["reason"] == "failed" else "finished"
    elif log.tail and now_s - log.tail[-1]["t"] > max(SILENT_S, 3 * last.get("seconds", 0)):
        run.status = "silent"
    run.figures = {
        "rounds": last.get("round", 0),
        "sent_bytes": sum(e.get("bytes_up", 0) for e in rounds),
        "received_bytes": sum(e.get("bytes_down", 0) for e in rounds),
        "failures": log.counts["dropout"] + log.counts["rejected"],
    }
    if "loss" in last.get("metrics", {}):
        run.figures["loss"] = math.nan if (loss := last["metrics"]["loss"]) is None else loss
    privacy = log.last("round", "finish")
    run.figures |= {key: math.inf if privacy[key] is None else privacy[key] for key in EPSILONS if key in privacy}
    if "delta" in privacy:
        run.notes.append(
            f"ε is stated at δ = {privacy['delta']}. It does not cover {', '.join(privacy['not_covered'])}."
        )
    closed = [e for e in log.tail if e["kind"] == "update" and e["round"] <= last.get("round", 0)]
    if algorithm.startswith("fedbuff"):
        run.verdict = "Asynchronous rounds do not wait for stragglers."
    elif (findings := diagnose_clients(closed)) is not None:
        run.findings, run.verdict = findings, "" if findings else "No straggler delays the recent rounds."
    run.charts = list(_charts(_thinned(rounds), _thinned(log.rare["evaluation"])))
    run.timeline = sorted(_timeline(log), key=lambda mark: mark.at)
    return run


def _thinned(events: list[Event]) -> list[Event]:
    return events[:: -(1 + len(events) // (10 * BINS))][::-1]


def _curve(events: list[Event], key: str, scale: float = 1.0) -> Points:
    return averaged([(e["round"], e[key] * scale) for e in events if e.get(key) is not None])


def _charts(rounds: list[Event], evaluations: list[Event]) -> Iterator[Chart]:
    phases = {"training": rounds, "evaluation": evaluations}
    names = {name for e in rounds + evaluations for name in e["metrics"]}
    for name in sorted(names, key=lambda name: (name != "loss", name))[:MAX_METRICS]:
        series = {
            phase: averaged([(e["round"], y) for e in events if (y := e["metrics"].get(name)) is not None])
            for phase, events in phases.items()
        }
        yield Chart("Loss" if name == "loss" else name, series)
    yield Chart("Privacy spent, ε", {FIGURES[key]: _curve(rounds, key) for key in EPSILONS})
    yield Chart("Clients", {key: _curve(rounds, key) for key in ("sampled", "updates", "dropouts", "rejected")})
    yield Chart("Round time, s", {"round": _curve(rounds, "seconds")})
    yield Chart("Traffic per round, MB", {way: _curve(rounds, f"bytes_{way}", 1e-6) for way in ("up", "down")})


def _timeline(log: SampledLog) -> Iterator[Mark]:
    for kind, verb in (("dropout", "dropped out"), ("rejected", "was rejected")):
        yield from (Mark(e["round"], "failure", f"Client {e['client']} {verb}: {e['reason']}") for e in log.rare[kind])
    for e in log.rare["round"][-BINS:]:
        if e["status"] == "applied":
            yield Mark(e["round"], "checkpoint", f"Applied {e['updates']} updates and saved a checkpoint")
        else:
            yield Mark(e["round"], "failure", f"The round was not applied: {e.get('reason', e['status'])}")
    yield from (Mark(e["round"], "info", f"Client {e['client']} was revoked") for e in log.rare["revoked"])
    yield from (Mark(e["round"], "info", "The run resumed") for e in log.rare["resume"])
    yield from (Mark(e["round"], "info", f"The run ended: {e['reason']}") for e in log.rare["finish"])
