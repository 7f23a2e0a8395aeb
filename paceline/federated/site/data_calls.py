"""The script's calls about its data: `declare`, `statistics` and `class_counts`."""

import hashlib
from collections.abc import Iterator

import numpy as np

from paceline.errors import DataError, ScriptError, Stopped
from paceline.federated import declaration
from paceline.federated import messages as m
from paceline.federated.boundary import MismatchError
from paceline.federated.statistics import Statistics, sums
from paceline.federated.statistics.result import from_pooled
from paceline.utils.log import notice


class CheckWanted(BaseException):
    """Ends the train function at its first call that needs the check. `except Exception` does not catch it."""


class DataCalls:
    """The calls of one task. The script stops at a statistic that the server has not pooled yet.

    Attributes:
        query: That statistic.
        words: The site's share of it, unless the task needs only the query.
        digests: The hash of the site's share of that statistic. A check after the start has those of all statistics.
    """

    def __init__(self, task: m.Task, min_count: int) -> None:
        self._task = task
        self._min_count = min_count
        self.declaration = declaration.Declaration()
        self.query: m.Query | None = None
        self.words: np.ndarray | None = None
        self.digests: dict[str, str] = {}
        self._names: set[str] = set()
        self._may_declare = True

    def declare(self, declared: declaration.Declaration) -> None:
        if not self._may_declare:
            raise ScriptError("declare() came too late", "call it once, before statistics() and prepare()")
        self._require_check()
        self.declaration = declared
        self._may_declare = False

    def verify(self, adapter: str | None = None) -> None:
        """Raise MismatchError unless the declaration, and the adapter if it is known, are those of the check."""
        self._may_declare = False
        agreed = self._task.agreed
        own = declaration.agreement(self.declaration, adapter or "") if agreed else {}
        has_adapter = adapter is not None and not isinstance(self._task, m.Summarize)
        for part in ("columns", "labels", "units", *["adapter"] * has_adapter):
            if own.get(part) != agreed.get(part):
                fix = f"compare its data file and its call of declare() with the {part} in the server's statistics.json"
                raise MismatchError(f"this site differs from the federation in its {part}", fix)

    def statistics(self, query: m.Query, batches: Iterator[np.ndarray]) -> Statistics:
        task = self._task
        self._require_check()
        self.verify()
        if query.name in self._names:
            raise DataError(f"the statistics {query.name!r} were asked for twice", "give each call its own name")
        self._names.add(query.name)
        if (pooled := task.statistics.get(query.name)) is not None and pooled.query == query:
            if pooled.withheld:
                what = f"{pooled.withheld} of {pooled.clients} sites have left small counts out of {query.name!r}"
                notice(f"{what}, because of their min_count")
            if isinstance(task, m.Check) and task.weights:
                self._encode(query, batches)
            return from_pooled(pooled)
        if not (isinstance(task, m.Check) or (isinstance(task, m.Summarize) and task.query == sums.concealed(query))):
            fix = "do not turn `check` off, and make the same calls before prepare() at every site and in every round"
            raise MismatchError("the script asks for statistics that the federation has not pooled", fix)
        self.words = self._encode(query, batches)  # The check finds bad values, and sends none.
        self.query = query
        raise Stopped

    def _require_check(self) -> None:
        if self._task.can_opt_in and not isinstance(self._task, m.Finish):
            raise CheckWanted

    def _encode(self, query: m.Query, batches: Iterator[np.ndarray]) -> np.ndarray:
        words = sums.encode(query, batches, self._min_count)
        self.digests[query.name] = hashlib.sha256(words.tobytes()).hexdigest()
        return words
