"""State the conclusion of a comparison in words."""

import math
from collections.abc import Iterator
from operator import attrgetter

from paceline.monitor.report.comparison import Baseline, Comparison, Row
from paceline.monitor.report.summary_tables import in_bytes, in_seconds, times
from paceline.utils.phrases import plural, with_and

TIE = 0.05
"""Two figures that differ by less than this share are called equal."""

NO_GAIN = "More workers did not help here."
LOCAL_LOSS = (
    "With local steps, the loss is that of each worker's own model. To judge the shared model, log a held-out metric "
    "under worker.evaluate()."
)


def conclusion(comparison: Comparison) -> str:
    """Return the conclusion: how the single-worker baseline did, if there is one, and then how the methods rank."""
    has_local_loss = any(row.has_local_steps and row.loss is not None for row in comparison.rows)
    return _findings(comparison) + (f" {LOCAL_LOSS}" if has_local_loss else "")


def _findings(comparison: Comparison) -> str:
    if (baseline := comparison.baseline) is None:
        return _ranking(comparison)
    alone = next(row for row in comparison.rows if row.label == baseline.label)
    others = [row for row in comparison.rows if row is not alone]
    ranking = _ranking(Comparison(comparison.target, others))
    if alone.status != "ok":
        return f"{ranking} The baseline of one worker alone failed."
    sentences = [_verdict(comparison.target, alone, others), *_caveats(baseline, alone, others[0])]
    if len(others) > 1 or others[0].ended or others[0].not_finite:
        sentences.append(f"Without the baseline: {ranking}")
    return " ".join(sentences)


def _verdict(target: float | None, alone: Row, others: list[Row]) -> str:
    """Compare the baseline with the fastest method: by time to the target, or by total time if no run reached it."""
    done = [row for row in others if row.status == "ok"]
    if not done:
        return "Only one worker alone finished."
    is_timed = any(row.to_target_s is not None for row in (alone, *done))
    key, did = ("to_target_s", f"reached a loss of {target:.3g}") if is_timed else ("seconds", "finished")
    lead = "One worker alone" if is_timed else "No run reached a target loss. By training time, one worker alone"
    alone_s = getattr(alone, key)
    best = min((row for row in done if getattr(row, key) is not None), key=attrgetter(key), default=None)
    if best is None:
        return f"{lead} wins: it {did} in {in_seconds(alone_s)}, and no distributed method did."
    best_s = getattr(best, key)
    if alone_s is None:
        ended = f"the one worker ended after {in_seconds(alone.seconds)} without reaching it"
        return f"{lead} misses the target: {best.label} {did} in {in_seconds(best_s)}, and {ended}."
    if ties(alone, best, key):
        return f"{lead} ties with {best.label}: both {did} in about {in_seconds(alone_s)}. {NO_GAIN}"
    fast_s, slow_s = sorted((alone_s, best_s))
    margin = f"{did} in {in_seconds(fast_s)}, {slow_s / max(fast_s, 1e-9):.2f} times as fast as"
    if alone_s < best_s:
        return f"{lead} wins: it {margin} {best.label} ({in_seconds(slow_s)}). {NO_GAIN}"
    return f"{lead} loses: {best.label} {margin} one worker ({in_seconds(slow_s)})."


def _caveats(baseline: Baseline, alone: Row, first: Row) -> Iterator[str]:
    if not baseline.is_same_batch:
        yield "The baseline kept the script's own batch size, so its global batch may be smaller."
    elif first.status == "ok" and not ties(alone, first, "examples"):
        yield f"The baseline trained on {alone.examples:.0f} examples, and {first.label} on {first.examples:.0f}."
    if alone.not_finite:
        yield f"The baseline logged a NaN or infinite loss {times(alone.not_finite)}."


def _ranking(comparison: Comparison) -> str:
    """Return one sentence with the fastest method, its margin, its costs and any failures."""
    rows = [row for row in comparison.rows if row.status == "ok"]
    timed = sorted((row for row in rows if row.to_target_s is not None), key=_to_target_s)
    clauses = [_result(comparison.target, rows, timed)]
    if timed and (never := [row.label for row in rows if row.to_target_s is None]):
        clauses.append(f"{with_and(never)} did not reach it")
    clauses += [f"{r.label} logged a NaN or infinite loss {times(r.not_finite)}" for r in rows if r.not_finite]
    if failed := [row.label for row in comparison.rows if row.status != "ok"]:
        clauses.append(f"{with_and(failed)} failed")
    clauses += [f"{len(r.ended)} of {len(r.folders)} runs of {r.label} failed" for r in rows if r.ended]
    return "; ".join(clauses) + "."


def ties(row: Row, other: Row, key: str) -> bool:
    """Return whether two methods' values are within `TIE`, or their ranges over the seeds overlap."""
    mine = getattr(row, key)
    theirs = getattr(other, key)
    if mine is None or theirs is None:
        return mine is theirs
    least, greatest = row.range_of(key)
    their_least, their_greatest = other.range_of(key)
    is_little = abs(mine - theirs) <= TIE * min(abs(mine), abs(theirs))
    return is_little or (least <= their_greatest and their_least <= greatest)


def _result(target: float | None, rows: list[Row], timed: list[Row]) -> str:
    if not rows:
        return "No run finished, so there is no time to compare"
    if not timed:
        ended = [(row.loss, row.label) for row in rows if row.loss is not None]
        if target is None or not ended:
            return "No run reached a target loss, so there is no time to compare"
        nearest = min(ended)
        return f"No run reached a loss of {target:.3g}: {nearest[1]} came nearest, ending at {nearest[0]:.3g}"
    what = f"a loss of {target:.3g}"
    best = timed[0]
    last = timed[-1]
    best_s = _to_target_s(best)
    last_s = _to_target_s(last)
    first = [row for row in timed if ties(row, best, "to_target_s")]
    names = with_and([row.label for row in first])
    seeds = min(len(row.folders) for row in first)
    if len(timed) == 1:
        alone, paid = (" alone", _costs(best, rows)) if len(rows) > 1 else ("", "")
        return f"{names}{alone} reached {what} in {in_seconds(best_s)}{paid}"
    if len(first) == len(timed):
        within = f", within the spread of {seeds} seeds" if seeds > 1 else ""
        return f"{names} reached {what} in about the same time, {in_seconds(best_s)}{within}"
    waited = f", whose workers spent {100 * last.shares['waiting']:.0f}% of their time waiting"
    waited = waited if last.shares["waiting"] > best.shares["waiting"] else ""
    faster = f"{last_s / max(best_s, 1e-9):.1f} times as fast as {last.label}{waited}"
    if len(first) == 1:
        return f"{names} reached {what} first, in {in_seconds(best_s)}: {faster}{_costs(best, rows)}"
    within = f", tied within the spread of {seeds} seeds" if seeds > 1 else ""
    prices = "".join(f"; {row.label}{_costs(row, rows).removeprefix(',')}" for row in first)
    return f"{names} reached {what} first, in about {in_seconds(best_s)}{within}: {faster}{prices}"


def _costs(row: Row, rows: list[Row]) -> str:
    """Describe a method's staleness, discarded gradients, and excess loss and traffic."""
    paid = []
    if row.max_staleness:
        paid.append(f"gradients that were {row.mean_staleness:.1f} updates old on average")
    if row.discarded:
        paid.append(plural(row.discarded, "discarded gradient"))
    lowest = min(rows, key=lambda other: math.inf if other.loss is None else other.loss)
    if row.loss is not None and lowest.loss is not None and not ties(row, lowest, "loss"):
        paid.append(f"a final loss of {row.loss:.3g}, where {lowest.label} reached {lowest.loss:.3g}")
    least = min(rows, key=lambda other: math.inf if other.sent_bytes is None else other.sent_bytes)
    if row.sent_bytes and least.sent_bytes and not ties(row, least, "sent_bytes"):
        paid.append(f"{in_bytes(row.sent_bytes)} sent, where {least.label} sent {in_bytes(least.sent_bytes)}")
    return f", at the cost of {with_and(paid)}" if paid else ", with no stale or discarded gradients"


def _to_target_s(row: Row) -> float:
    return row.to_target_s or 0.0
