"""What a round of client-level privacy costs, given how its cohort is drawn."""

from __future__ import annotations

from paceline import codecs
from paceline.federated.privacy.accounting import Release
from paceline.federated.settings import Settings
from paceline.log import notice


def round_release(settings: Settings, population: int) -> Release:
    """Describe one round to the accountant, with credit for sampling only if the cohort stays secret."""
    # Whether a round reaches its threshold depends on the cohort, and shows in the weights.
    has_threshold = settings.min_clients > 1 or settings.secure_aggregation
    if 0 < settings.clients_per_round < population:
        if has_threshold or not settings.secret_sampling:
            notice("ε has no credit for sampling with min_clients, secure_aggregation or secret_sampling = false")
        elif settings.sampling == "poisson":
            return Release(settings.noise_multiplier, settings.sampling_rate)
        elif settings.local_layers or (settings.codec != "none" and codecs.parse(settings.codec).feedback):
            # The state of the other clients would record whom the protected client has displaced in earlier rounds.
            notice('ε has no credit for "fixed" sampling with local_layers or error feedback: use sampling = "poisson"')
        else:
            return Release(settings.noise_multiplier, settings.clients_per_round / population, population)
    return Release(settings.noise_multiplier)


def assumes_no_state(settings: Settings) -> bool:
    """Return whether the run's ε may hold only for stateless clients. Sites can be added beyond `clients`."""
    return bool(settings.noise_multiplier and round_release(settings, settings.clients + 1).population)
