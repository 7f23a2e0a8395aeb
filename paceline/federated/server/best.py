"""Keep the best model by a chosen metric, and count the evaluations since."""

from __future__ import annotations

from paceline.federated.server.state import Best, State
from paceline.federated.settings import Settings


def current(state: State, settings: Settings) -> Best | None:
    """Return the best round, unless a resume has chosen another metric."""
    best = state.best
    return best if best and (best.metric, best.is_maximum) == (settings.best_metric, bool(settings.maximize)) else None


def consider(state: State, settings: Settings, value: float | None, clients: int) -> bool:
    """Take the metric of the current weights, which rests on `clients` sites, and return whether they are the best.

    Values from different sites are not comparable, so an evaluation with more sites always wins. One with fewer only
    counts against `patience`. If evaluations are sampled, `clients` is the size of the sample.
    """
    best = current(state, settings)
    if value is not None and (
        best is None or (clients, _score(value, best)) > (best.clients, _score(best.value, best))
    ):
        state.best = Best(settings.best_metric, bool(settings.maximize), state.round, value, clients, state.round)
        state.best_weights, state.best_accepted = state.weights, dict(state.accepted)
    elif best is not None and best.last_round < state.round:
        best.last_round, best.evaluations_since = state.round, best.evaluations_since + 1
    return (best := current(state, settings)) is not None and best.round == state.round


def is_out_of_patience(state: State, settings: Settings) -> bool:
    return (best := current(state, settings)) is not None and 0 < settings.patience <= best.evaluations_since


def _score(value: float, best: Best) -> float:
    return value if best.is_maximum else -value
