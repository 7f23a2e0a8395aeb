"""The phases of a secure sum, and the training round in which the server sees only the sum of the updates."""

import warnings
from collections.abc import Callable
from typing import Any

import numpy as np
import torch

from paceline.errors import FrameError, SettingWarning
from paceline.federated import messages as m
from paceline.federated.secure_aggregation.fixed_point import HEADER_WORDS
from paceline.federated.secure_aggregation.server import MaskedSum
from paceline.federated.server.aggregation import Total
from paceline.federated.server.rounds import Context, Round, TrainingRound


class SecureSum:
    """Takes a round's cohort through the phases, and ends when fewer clients than the threshold complete one.

    Args:
        owner: The round, which tracks the requests. Each phase has its own deadline.
        size: The number of words.
        threshold: The fewest clients that must complete each phase.
        task: Builds the request for a client's masked words from its peers' shares.
        answer: The type of the answer to that request.
    """

    def __init__(
        self,
        owner: Round,
        size: int,
        threshold: int,
        task: Callable[[str, dict[int, bytes]], m.Task],
        answer: type[m.Message],
    ) -> None:
        self.phase = "keys"
        self._round = owner
        self._task = task
        self._sum = MaskedSum(size, threshold)
        answers: tuple[type[m.Message], ...] = (m.Keys, m.Shares, answer, m.Revealed)
        self._phases = zip(("keys", "shares", "train", "unmask"), answers, strict=True)
        self._positions: dict[str, int] = {}

    @property
    def survivors(self) -> list[str]:
        """The clients whose words are in the sum."""
        return [client for client in self._round.cohort if self._positions.get(client) in self._sum.survivors]

    def advance(self, now: float) -> None:
        """Begin the next phase, if there is one. A phase in which all clients drop out at once is the last."""
        if self._round.wants_check:  # The round will be repeated, and two sums must not differ by one site.
            return
        if len(remaining := self._remaining()) >= self._sum.threshold and (phase := next(self._phases, None)):
            self.phase = phase[0]
            self._round.answers = (phase[1],)
            if isinstance(self._round, TrainingRound):
                self._round.phase = self.phase
            for client in remaining:
                self._round.ask(client, self._request(client), now)

    def receive(self, client: str, message: Any) -> None:
        """Take the answer of the current phase. Raises FrameError."""
        if self.phase == "keys":
            self._positions[client] = self._sum.add_keys(message.keys)
        elif self.phase == "shares":
            self._sum.add_shares(self._positions[client], message.shares)
        elif self.phase == "unmask":
            self._sum.add_revealed(self._positions[client], message.shares)
        elif message.words.dtype != torch.int64:
            raise FrameError(f"the masked update is {message.words.dtype}, not torch.int64")
        else:
            self._sum.add_masked(self._positions[client], message.words.numpy())

    def unmask(self) -> np.ndarray:
        """Return the survivors' sum. Raises FrameError."""
        if (count := len(self._remaining())) < self._sum.threshold:
            raise FrameError(f"{count} clients remain, but the threshold is {self._sum.threshold}")
        return self._sum.unmask()

    def _remaining(self) -> list[str]:
        return [client for client in self._round.cohort if client not in self._round.missing]

    def _request(self, client: str) -> m.Message:
        number = self._round.number
        if self.phase == "keys":
            return m.RequestKeys(number)
        if self.phase == "shares":
            return m.RequestShares(number, self._sum.keys, self._sum.threshold)
        if self.phase == "train":
            return self._task(client, self._sum.shares_for(self._positions[client]))
        return m.Unmask(number, self._sum.survivors)


class SecureRound(TrainingRound):
    """A training round over a `SecureSum`."""

    def __init__(self, context: Context, number: int, cohort: list[str], now: float) -> None:
        super().__init__(context, number, cohort, now)
        size = HEADER_WORDS + self.layout.size
        threshold = context.settings.threshold(len(cohort))
        self._sum = SecureSum(self, size, threshold, self._task, m.MaskedUpdate)

    def start(self, now: float) -> None:
        self.advance(now)

    def advance(self, now: float) -> None:
        self._sum.advance(now)

    def receive(self, client: str, message: Any, now: float) -> None:
        self._sum.receive(client, message)
        if self.phase == "train":
            seconds = now - self.pending[client].sent_s
            self.context.journal.write("update", round=self.number, client=client, seconds=seconds, metrics={})

    def on_dropout(self, client: str) -> None:
        """The secure sum reads `missing`."""

    def total(self) -> Total:
        try:
            total = self.context.settings.fixed_point(len(self.cohort) or 1).decode(self._sum.unmask())
        except FrameError as error:
            self.fields.update(status="aborted", reason=error.what)
            return Total(np.zeros(self.layout.size))
        self._report_saturation(total.saturated)
        clients = self._sum.survivors
        return Total(total.vector, total.weight, clients, empty=len(clients) - total.contributors)

    def _task(self, client: str, shares: dict[int, bytes]) -> m.Train:
        return self.train_task(client, len(self.cohort), shares=shares)

    def _report_saturation(self, count: int) -> None:
        self.fields["saturated"] = count
        if count:
            what = f"secure aggregation has cut off values at secure_range = {self.context.settings.secure_range:g}"
            warnings.warn(f"{what}. Raise it. Round events count them as `saturated`", SettingWarning, stacklevel=1)
