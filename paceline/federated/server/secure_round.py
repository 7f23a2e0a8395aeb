"""A training round in which the server sees only the sum of the updates."""

from __future__ import annotations

import warnings
from typing import Any

import numpy as np
import torch

from paceline.errors import FrameError, SettingWarning
from paceline.federated import messages as m
from paceline.federated.secure_aggregation.fixed_point import HEADER_WORDS
from paceline.federated.secure_aggregation.server import MaskedSum
from paceline.federated.server.aggregation import Total
from paceline.federated.server.rounds import Context, TrainingRound

PHASES: dict[str, type[m.Message]] = {"keys": m.Keys, "shares": m.Shares, "train": m.MaskedUpdate, "unmask": m.Revealed}
"""The phases in order, with their answers. Each has its own deadline."""


class SecureRound(TrainingRound):
    """Takes the cohort through the phases, and aborts when fewer clients than the threshold complete one."""

    def __init__(self, context: Context, number: int, cohort: list[str], now: float) -> None:
        super().__init__(context, number, cohort, now)
        self._sum = MaskedSum(HEADER_WORDS + self.layout.size, context.settings.threshold(len(cohort)))
        self._phases = iter(PHASES)
        self._remaining = list(cohort)
        self._positions: dict[str, int] = {}

    def start(self, now: float) -> None:
        self.advance(now)

    def advance(self, now: float) -> None:
        if len(self._remaining) >= self._sum.threshold and (phase := next(self._phases, None)):
            self.phase, self.answers = phase, (PHASES[phase],)
            for client in list(self._remaining):
                self.ask(client, self._request(client), now)

    def _request(self, client: str) -> m.Message:
        if self.phase == "keys":
            return m.RequestKeys(self.number)
        if self.phase == "shares":
            return m.RequestShares(self.number, self._sum.keys, self._sum.threshold)
        if self.phase == "train":
            return self.train_task(client, len(self.cohort), shares=self._sum.shares_for(self._positions[client]))
        return m.Unmask(self.number, self._sum.survivors)

    def receive(self, client: str, message: Any, now: float) -> None:
        if self.phase == "keys":
            self._positions[client] = self._sum.add_keys(message.keys)
        elif self.phase == "shares":
            self._sum.add_shares(self._positions[client], message.shares)
        elif self.phase == "train":
            if message.words.dtype != torch.int64:
                raise FrameError(f"the masked update is {message.words.dtype}, not torch.int64")
            self._sum.add_masked(self._positions[client], message.words.numpy())
            self.context.mechanism.note_epsilon(client, message.epsilon)
            seconds = now - self.pending[client].sent_s
            self.context.journal.write("update", round=self.number, client=client, seconds=seconds, metrics={})
        else:
            self._sum.add_revealed(self._positions[client], message.shares)

    def on_dropout(self, client: str) -> None:
        self._remaining.remove(client)

    def total(self) -> Total:
        settings, threshold = self.context.settings, self._sum.threshold
        if len(self._remaining) < threshold:
            return self._abort(f"{len(self._remaining)} clients remain, but the threshold is {threshold}")
        try:
            total = settings.fixed_point(len(self.cohort)).decode(self._sum.unmask())
        except FrameError as error:
            return self._abort(error.what)
        self._report_saturation(total.saturated)
        clients = [client for client in self.cohort if self._positions.get(client) in self._sum.survivors]
        return Total(total.vector, total.weight, clients, empty=len(clients) - total.contributors)

    def _report_saturation(self, count: int) -> None:
        self.fields["saturated"] = count
        if count:
            what = f"secure aggregation has cut off values at secure_range = {self.context.settings.secure_range:g}"
            warnings.warn(f"{what}. Raise it. Round events count them as `saturated`", SettingWarning, stacklevel=1)

    def _abort(self, reason: str) -> Total:
        self.fields.update(status="aborted", reason=reason)
        self.problem = f"an aborted secure sum: {reason}" + (f" ({self.problem})" if self.problem else "")
        return Total(np.zeros(self.layout.size))
