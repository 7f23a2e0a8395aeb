"""Keep the best model by a chosen metric, and count the evaluations since."""

import math
from typing import Any

from paceline.federated.messages import Metrics
from paceline.federated.server.aggregation import refusals
from paceline.federated.server.rounds import EvaluationRound
from paceline.federated.server.state import Best, State
from paceline.federated.settings import Settings


def current(state: State, settings: Settings) -> Best | None:
    """Return the best round, unless a resume has chosen another metric."""
    best = state.best
    return best if best and (best.metric, best.is_maximum) == (settings.best_metric, bool(settings.maximize)) else None


def consider(state: State, settings: Settings, closed: EvaluationRound, results: dict[str, Any]) -> bool:
    """Take the evaluation of the current weights, and return whether they have become the best."""
    name = settings.best_metric
    best = current(state, settings)
    if best is not None and best.last_round >= state.round:  # A resume has repeated the evaluation.
        return False
    sites = {
        site: (own[name], results["weights"][site][name]) for site, own in results["clients"].items() if name in own
    }
    failures = sum(name in refusals(metrics) for metrics in closed.metrics.values()) + len(closed.failed)
    if (value := results["metrics"].get(name)) is not None:
        sites = {} if settings.evaluate_clients else sites  # Samples are compared as they are.
        new = Best(name, bool(settings.maximize), state.round, value, sites, failures, state.round)
        if best is None or _is_better(new, best):
            state.best = new
            state.best_weights = state.weights
            state.best_accepted = dict(state.accepted)
            return True
    if best is not None:
        best.last_round = state.round
        # A site's lasting error must not end a run whose model still improves.
        best.evaluations_since += bool(closed.metrics) and len(closed.failed) <= best.failures
    return False


def is_out_of_patience(state: State, settings: Settings) -> bool:
    return (best := current(state, settings)) is not None and 0 < settings.patience <= best.evaluations_since


def _is_better(new: Best, best: Best) -> bool:
    """A model that makes sites fail, as with NaN, is worse. If others are absent, only the sites in both count."""
    if new.failures != best.failures:
        return new.failures < best.failures
    now = new.value
    before = best.value
    if new.sites.keys() != best.sites.keys() and (common := new.sites.keys() & best.sites.keys()):
        now, before = (_mean({site: each.sites[site] for site in common}) for each in (new, best))
    return now > before if best.is_maximum else now < before


def _mean(sites: Metrics) -> float:
    return math.fsum(value * weight for value, weight in sites.values()) / math.fsum(w for _, w in sites.values())
