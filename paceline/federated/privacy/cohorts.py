"""What a round of client-level privacy costs, given how its cohort is drawn."""

from paceline import codecs
from paceline.federated.privacy.accounting import Release
from paceline.federated.settings import Settings
from paceline.utils.log import notice


def round_release(settings: Settings, population: int, keeps_state: bool = False) -> Release:
    """Describe one round to the accountant, with credit for sampling only if the cohort stays secret."""
    # Whether a round reaches its threshold depends on the cohort, and shows in the weights.
    has_threshold = settings.min_clients > 1 or settings.secure_aggregation
    if 0 < settings.clients_per_round < population:
        if has_threshold or not settings.secret_sampling:
            notice("ε has no credit for sampling with min_clients, secure_aggregation or secret_sampling = false")
        elif settings.sampling == "poisson":
            return Release(settings.noise_multiplier, settings.sampling_rate)
        elif keeps_state or settings.local_layers or _has_error_feedback(settings.codec):
            # The state of the other clients would record whom the protected client has displaced in earlier rounds.
            notice('ε has no credit for "fixed" sampling with keep(), local_layers or error feedback: use "poisson"')
        else:
            return Release(settings.noise_multiplier, settings.clients_per_round / population, population)
    return Release(settings.noise_multiplier)


def _has_error_feedback(codec: str) -> bool:
    return codec != "none" and codecs.parse(codec).feedback
