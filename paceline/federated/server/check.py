"""The check before round 1, in which sites dry-run their scripts, and the rounds that pool their statistics."""

import re
from typing import Any, cast

import msgspec
import numpy as np
import torch

from paceline.errors import FrameError
from paceline.federated import declaration
from paceline.federated import messages as m
from paceline.federated.boundary import is_out_of_budget
from paceline.federated.server import differences
from paceline.federated.server.differences import Difference
from paceline.federated.server.pauses import BUDGET_FIX, Pause, because_of
from paceline.federated.server.rounds import Context, Round
from paceline.federated.server.secure_round import SecureSum
from paceline.federated.statistics import sums

DRY_RUN = "dry run"
FIXES = {
    DRY_RUN: "a failed site's log has the error",
    "setting": "or correct the server's setting, by adding its flag to the resume",
    "script": "same_script = false allows different scripts",
    "tensor": "load the same base model everywhere, and call torch.manual_seed() before building random frozen layers",
}


class CheckRound(Round):
    """Collects each site's description. A site that does not answer is compared later, with each of its tasks."""

    phase = "check"
    answers = (m.Description,)

    def start(self, now: float) -> None:
        self.descriptions: dict[str, m.Description] = {}
        settings = self.context.settings
        cohort = settings.clients_per_round or max(len(self.context.connected), settings.clients)
        for client in self.cohort:
            self.ask(client, self.context.task(m.Check, client, self.number, cohort=cohort), now)

    def receive(self, client: str, message: m.Description, now: float) -> None:
        if message.query is not None and (problem := sums.problem_of(message.query)):
            raise FrameError(f"its statistics have {problem}")
        self.descriptions[client] = message

    def differences(self, trained: declaration.Declaration) -> list[Difference]:
        """Return a row for each failure and each disagreement, also with the declaration of the initial weights."""
        rows = differences.compare(self.descriptions, self.context.settings.same_script is not False, trained)
        failures, passed = (self.failed, "no error") if self.descriptions else (self.failed or self.missing, "")
        return [Difference(DRY_RUN, site, cause, passed) for site, cause in sorted(failures.items())] + rows

    def pause(self, rows: list[Difference]) -> Pause:
        """Other sites learn who differs, but not what that site has declared."""
        sites = list(dict.fromkeys(row.site for row in rows))
        blamed = {site: "\n" + differences.table([row for row in rows if row.site == site]) for site in sites}
        kinds = {row.what for row in rows} | {
            "tensor" for row in rows if "frozen" in row.has and "frozen" in row.others
        }
        kinds |= {"setting" for row in rows if row.what == DRY_RUN and re.search("the server( sets|'s --)", row.has)}
        fix = "; ".join(["repair the cause at the named sites", *(fix for kind, fix in FIXES.items() if kind in kinds)])
        what = f"the check before round {self.number} has failed at {differences.listed(sites)}"
        if all(row.what == DRY_RUN and is_out_of_budget(row.has) for row in rows):
            what = f"too little privacy budget is left for round {self.number} at {differences.listed(sites)}"
            fix = BUDGET_FIX
        return Pause(what, fix, blamed, f":\n{differences.table(rows)}\nThe run has paused")


class StatisticsRound(Round):
    """Adds up one statistic. It needs every site of the cohort, so that no two sums differ by one site."""

    phase = "statistics"

    def __init__(self, context: Context, number: int, cohort: list[str], now: float, asked: m.Description) -> None:
        super().__init__(context, number, cohort, now)
        query = self.query = self._revealed = cast(m.Query, asked.query)
        self.answers = (m.Sums,)
        self._agreed = declaration.agreement(asked.declaration, "")  # A large simulation has checked only a sample.
        self._words = np.zeros(sums.size_of(query), np.int64)
        is_masked = context.settings.secure_aggregation
        self._secure = SecureSum(self, len(self._words), max(len(cohort), 2), self._task, m.Sums) if is_masked else None

    def start(self, now: float) -> None:
        if self._secure is None:
            for client in self.cohort:
                self.ask(client, self._task(client, {}), now)

    def advance(self, now: float) -> None:
        if self._secure is not None:
            self._secure.advance(now)

    def receive(self, client: str, message: Any, now: float) -> None:
        if isinstance(message, m.Sums):
            revealed = msgspec.structs.replace(self.query, edges=message.edges, digest="")
            if sums.problem_of(revealed) or sums.concealed(revealed) != self.query:
                raise FrameError("the statistics have other edges than in the check")
            self._revealed = revealed
        if self._secure is not None:
            self._secure.receive(client, message)
        elif message.words.dtype != torch.int64:
            raise FrameError(f"the statistics are {message.words.dtype}, not torch.int64")
        else:
            sums.decode(self.query, message.words.numpy(), 1)
            self._words += message.words.numpy()

    def result(self) -> m.Pooled | Pause:
        what = f"the statistics {self.query.name!r} cannot be pooled"
        if self.missing:
            return because_of(
                what, "repair the cause, which that site's log explains, or revoke the site", self.missing
            )
        try:
            return sums.decode(self._revealed, self._secure.unmask() if self._secure else self._words, len(self.cohort))
        except FrameError as error:
            return Pause(f"{what}: {error.what}", "check that enough sites are connected and run this release")

    def _task(self, client: str, shares: dict[int, bytes]) -> m.Summarize:
        fields = {"query": self.query, "cohort": len(self.cohort), "shares": shares, "agreed": self._agreed}
        return self.context.task(m.Summarize, client, self.number, **fields)
