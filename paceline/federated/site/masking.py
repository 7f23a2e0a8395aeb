"""Answer the requests of secure aggregation at a site."""

import numpy as np
import torch

from paceline.errors import FrameError, NonFiniteError, PacelineError
from paceline.federated import messages as m
from paceline.federated.privacy.clipping import clip
from paceline.federated.secure_aggregation.client import MaskingClient
from paceline.federated.settings import Settings
from paceline.federated.update_layout import UpdateLayout
from paceline.utils.log import notice


class NoSecretsError(PacelineError):
    """The client has restarted during a round of secure aggregation, or has already completed it."""


class Masking:
    """Holds the secrets of the current round. They stay in memory, so a restarted client is a dropout."""

    def __init__(self) -> None:
        self._by_round: dict[int, MaskingClient] = {}

    def answer(self, request: m.SecureRequest) -> m.Message:
        """Answer one of the phases that do not run the script."""
        number = request.round
        if isinstance(request, m.RequestKeys):
            self._by_round = {number: MaskingClient()}
            return m.Keys(number, self._client(number).keys)
        client = self._client(number)
        if isinstance(request, m.RequestShares):
            return m.Shares(number, client.share(request.keys, request.threshold))
        self._by_round.clear()
        return m.Revealed(number, client.reveal(request.survivors))

    def mask(self, task: m.Train, settings: Settings, update: m.Update) -> m.MaskedUpdate:
        """Validate, clip, encode and mask an update. The server cannot check the values, so the site does."""
        layout = UpdateLayout(task.weights, update.buffers, settings.method)
        try:
            vector = layout.flatten(update.delta, update.extras, update.buffers)
        except FrameError as error:
            raise NonFiniteError(error.what, "check this site's data and learning rate") from None
        vector = clip(vector, layout, settings)
        words, saturated = settings.fixed_point(task.cohort).encode(vector, update.weight, layout.extras_start)
        if saturated:
            notice(f"an update has values beyond secure_range = {settings.secure_range:g}, and they were cut off")
        if update.metrics:
            notice("with secure aggregation, worker.report sends metrics only during evaluation")
        masked = self._client(task.round).mask(words, task.shares)
        return m.MaskedUpdate(task.round, torch.from_numpy(masked), update.epsilon, update.ledgers, update.traits)

    def mask_words(self, task: m.Summarize, words: np.ndarray) -> np.ndarray:
        return self._client(task.round).mask(words, task.shares)

    def _client(self, number: int) -> MaskingClient:
        if number not in self._by_round:
            raise NoSecretsError(f"this site has no secrets for round {number}", "it takes part in the next round")
        return self._by_round[number]
