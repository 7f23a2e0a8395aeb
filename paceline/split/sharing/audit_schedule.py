"""Decide when a kind of call is audited, and remember the updates that no audit has covered."""

import contextlib
import operator
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from torch import nn

from paceline.model.passes.model_state import ModelState
from paceline.protocol.findings import Finding, Precaution
from paceline.split.link_mesh import LinkMesh
from paceline.split.mesh import RankMesh

TIME_SHARE = 0.01
"""Audits after the first wait until they are at most this share of the time."""

MIN_RUN_S = 200.0
"""A younger run may already spend the share of this time, so that a cheap audit need not wait."""

INDEPENDENT_ROWS = "compute what combines the examples of a batch in the loss, outside the model's blocks"

_SETTINGS = frozenset({bool, int, float, str})

_CURRENT_HOOK = "_current_fx_name"
"""Lightning stores the running hook's name in this attribute, so it differs between any forward and backward pass."""


class Budget:
    """The time that one rank spends on the trials and audits of all ways.

    Attributes:
        total_s: All of that time. It is no part of any step, and counts as waiting in the mesh.
    """

    def __init__(self, mesh: RankMesh) -> None:
        self.total_s = 0.0
        self.mesh = mesh
        self._began_s = time.monotonic()
        self._scheduled_s = 0.0

    def allows(self, seconds: float) -> bool:
        """Return whether a scheduled audit may take so long now. The ranks must use one rank's answer."""
        run_s = max(MIN_RUN_S, time.monotonic() - self._began_s)
        return self._scheduled_s + seconds <= TIME_SHARE * run_s

    def spend(self, seconds: float) -> None:
        """Count a scheduled audit."""
        self._scheduled_s += seconds

    def pay_for_next(self) -> contextlib.AbstractContextManager[None] | None:
        """Return a scope that spends its time, or None if the leader has none left. All ranks call this."""
        return self._spending() if self.mesh.broadcast(self.allows(0.0), name="the time for an audit") else None

    @contextlib.contextmanager
    def _spending(self) -> Iterator[None]:
        began_s = time.monotonic()
        yield
        self.spend(time.monotonic() - began_s)

    @contextlib.contextmanager
    def outside_the_step(self) -> Iterator[None]:
        """Surround a trial or an audit, so that the machines' choice does not take it for a slow step."""
        mesh = self.mesh
        began_s = time.perf_counter()
        waited_s = mesh.waited_s if isinstance(mesh, LinkMesh) else 0.0
        try:
            yield
        finally:
            seconds = time.perf_counter() - began_s
            self.total_s += seconds
            if isinstance(mesh, LinkMesh):
                mesh.waited_s = waited_s + seconds


class Schedule:
    """The audits of one kind of call. The interval between them doubles, and they wait for the budget.

    A change in a *setting* calls for a further audit, because a warm-up often switches a term on that way. Settings are
    the numbers, flags and strings in the modules' attributes, and in the script's variables that their code names.

    Args:
        first_passes: So many passes are audited whatever that costs.

    Attributes:
        passes: The number of passes so far.
        has_time: Whether the budget allows another audit. All ranks must set it to one rank's `is_affordable`.
        has_unaudited: Whether any pass has had no audit.
    """

    def __init__(self, budget: Budget, first_passes: int = 1) -> None:
        self.passes = 0
        self.has_time = True
        self.has_unaudited = False
        self._budget = budget
        self._first_passes = first_passes
        self._next_pass = 0
        self._interval = 0
        self._audit_s = 0.0
        self._first_changed_update: int | None = None
        """The first update with a pass that had no audit, although something was new in it."""
        self._settings = _Settings(None)
        self._has_changed_before = False

    @property
    def is_due(self) -> bool:
        """Whether the coming pass must be audited first."""
        return self.passes < self._first_passes or (self.passes >= self._next_pass and self.has_time)

    @property
    def is_affordable(self) -> bool:
        """Whether this rank's budget allows an audit as long as the longest so far."""
        return self._budget.allows(self._audit_s)

    @property
    def has_changed(self) -> bool:
        """Whether a setting has changed since the last audit."""
        return self._settings.has_changed

    @property
    def wants_audit(self) -> bool:
        """Whether this rank wants an audit because of such a change.

        The first change is audited whatever that costs. Later ones may come from a counter, in every pass.
        """
        return (not self._has_changed_before or self.is_affordable) and self.has_changed

    def remember_settings(self, module: nn.Module, function: object) -> None:
        """Note the settings with which a whole audit of this call has passed."""
        self._settings = _Settings(ModelState(module, [function], follows_backward=True))

    def on_change(self) -> None:
        """Make an audit due. All ranks call this if one `wants_audit`."""
        self._has_changed_before = True
        self.has_time = True
        self._next_pass = self.passes

    def on_audit(self, seconds: float, is_scheduled: bool = True) -> None:
        """Count an audit. One that a new path through the code has caused uses no budget, and moves no later one."""
        self._audit_s = max(self._audit_s, seconds)
        if not is_scheduled:
            return
        if self.passes >= self._first_passes:
            self._budget.spend(seconds)
        self._interval = min(2 * self._interval or 1, self.passes + 1)
        self._next_pass = self.passes + self._interval

    def on_pass(self, update: int, is_audited: bool) -> None:
        """Count a pass of this update."""
        self.passes += 1
        if not is_audited:
            self.has_unaudited = True
            if self._first_changed_update is None and self._settings.has_changed:
                self.on_unaudited_change(update)

    def on_unaudited_change(self, update: int) -> None:
        """Note that this rank has seen something new in a pass of this update, which had no audit."""
        self._first_changed_update = self._first_changed_update or update

    # After a mismatch -------------------------------------------------------------------------------------------------

    def is_explained_by_settings(self, passes_audit: Callable[[], bool]) -> bool:
        """Return whether a failed audit passes with the settings of the last one that did. All ranks call this."""
        has_changed = self._budget.mesh.all_gather("the cause of a mismatch", self._settings.has_changed)
        if not (self.has_unaudited and any(has_changed)):
            return False
        with self._settings.restored():
            return passes_audit()

    def last_right_step(self, is_explained: bool) -> int | None:
        """Return the steps that a fault cannot have affected, or None if it has affected no pass.

        Args:
            is_explained: Whether a visible change has caused the fault, so that the passes before that were right. Any
                other fault may come and go with the data, so even the passes between earlier audits are suspect. With
                True, all ranks must call this.
        """
        if not is_explained:
            return 0 if self.has_unaudited else None
        by_rank = self._budget.mesh.all_gather("the first suspect update", self._first_changed_update)
        return min((update - 1 for update in by_rank if update is not None), default=None)

    def report(self, finding: str, last_right_step: int | None) -> None:
        """Act on a mismatch between parts and the whole batch. It returns only if no earlier pass is suspect."""
        cause = f"an audit found that {finding}"
        self._budget.mesh.on_finding(Finding(cause, INDEPENDENT_ROWS, last_right_step, Precaution.WHOLE_BATCHES))

    def audit_latest_pass(self, name: str, find_mismatch: Callable[[], str]) -> None:
        """Audit a pass after its update. All ranks call this.

        A mismatch that only a later change of the settings causes is left to the audit of the next pass.
        """
        if mismatch := find_mismatch():
            last_right_step = self.last_right_step(self.is_explained_by_settings(lambda: not find_mismatch()))
            if last_right_step is not None:
                self.report(f"{name} needs whole batches: {mismatch}", last_right_step)


class _Settings:
    """The numbers, flags and strings in a state of the model. Every pass compares them, so that loops in C."""

    def __init__(self, state: ModelState | None) -> None:
        entries = [
            (table, key)
            for table in ([] if state is None else state.tables())
            for key, value in dict.items(table)
            if type(value) in _SETTINGS and key != _CURRENT_HOOK
        ]
        variables = [] if state is None else [each for each in state.variables() if type(each[0]()) in _SETTINGS]
        self._tables = [table for table, _ in entries]
        self._keys = [key for _, key in entries]
        self._readers = [read for read, _ in variables]
        self._writers = [write for _, write in variables]
        self._values = self._read()

    @property
    def has_changed(self) -> bool:
        values = self._read()
        return not (all(map(operator.is_, values, self._values)) or all(map(_is_equal, values, self._values)))

    @contextlib.contextmanager
    def restored(self) -> Iterator[None]:
        """Give the settings their earlier values for a while."""
        current = self._read()
        self._write(self._values)
        try:
            yield
        finally:
            self._write(current)

    def _read(self) -> list[Any]:
        return [*map(dict.get, self._tables, self._keys), *map(operator.call, self._readers)]

    def _write(self, values: Sequence[Any]) -> None:
        for table, key, value in zip(self._tables, self._keys, values, strict=False):
            if key in table:
                dict.__setitem__(table, key, value)
        for write, value in zip(self._writers, values[len(self._keys) :], strict=True):
            write(value)


def _is_equal(now: object, before: object) -> bool:
    return now is before or (type(now) is type(before) and now == before)
