"""Decide when a kind of call is audited, and remember the updates that no audit has covered."""

from __future__ import annotations

import contextlib
import operator
import time
from collections.abc import Iterable, Iterator

from torch import nn

from paceline.log import notice
from paceline.parallel.blocks import all_modules
from paceline.parallel.link_mesh import LinkMesh
from paceline.parallel.mesh import RankMesh

TIME_SHARE = 0.01
"""Audits after the first wait until they are at most this share of the time."""

MIN_RUN_S = 200.0
"""A younger run may already spend the share of this time, so that a cheap audit need not wait."""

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
        self._mesh = mesh
        self._began_s = time.monotonic()
        self._scheduled_s = 0.0

    def allows(self, seconds: float) -> bool:
        """Return whether a scheduled audit may take so long now. The ranks must use one rank's answer."""
        run_s = max(MIN_RUN_S, time.monotonic() - self._began_s)
        return self._scheduled_s + seconds <= TIME_SHARE * run_s

    def spend(self, seconds: float) -> None:
        """Count a scheduled audit."""
        self._scheduled_s += seconds

    @contextlib.contextmanager
    def outside_the_step(self) -> Iterator[None]:
        """Surround a trial or an audit, so that the machines' choice does not take it for a slow step."""
        mesh = self._mesh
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

    A change in the module's attributes calls for a further audit, because a warm-up often switches a term on that way.

    Args:
        first_passes: So many passes are audited whatever that costs.

    Attributes:
        passes: The number of passes so far.
        has_time: Whether the budget allows another audit. All ranks must set it to one rank's `is_affordable`.
    """

    def __init__(self, budget: Budget, first_passes: int = 1) -> None:
        self.passes = 0
        self.has_time = True
        self._budget = budget
        self._first_passes = first_passes
        self._next_pass = 0
        self._interval = 0
        self._audit_s = 0.0
        self._unaudited: tuple[int, int] | None = None
        """The first and the last update with a pass that no audit has covered."""
        self._attributes = _Attributes(())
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
        """Whether a number or a flag of the module has changed since the last audit."""
        return self._attributes.has_changed

    @property
    def wants_audit(self) -> bool:
        """Whether this rank wants an audit because of such a change.

        The first change is audited whatever that costs. Later ones may come from a counter, in every pass.
        """
        return (not self._has_changed_before or self.is_affordable) and self.has_changed

    def remember_attributes(self, module: nn.Module) -> None:
        """Note the attributes with which a whole audit has passed."""
        self._attributes = _Attributes(all_modules(module))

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
            first = update if self._unaudited is None else self._unaudited[0]
            self._unaudited = first, update

    @property
    def has_unaudited(self) -> bool:
        """Whether a fault that an audit finds now may have affected earlier passes."""
        return self._unaudited is not None

    def report(self, finding: str) -> None:
        """Warn of what an audit has found, and name the updates that it may have affected."""
        if self._unaudited is None:
            notice(f"an audit found that {finding}. No update was affected")
            return
        first, last = self._unaudited
        which = f"updates {first} to {last}" if first < last else f"update {first}"
        notice(f"an audit found that {finding}. Later passes are right, but {which} may differ from one process")


class _Attributes:
    """The numbers, flags and strings among some modules' attributes. It keeps no tensor alive, and compares in C."""

    def __init__(self, modules: Iterable[nn.Module]) -> None:
        tables = map(vars, modules)
        found = [
            (table, key)
            for table in tables
            for key, value in table.items()
            if type(value) in _SETTINGS and key != _CURRENT_HOOK
        ]
        self._tables = [table for table, _ in found]
        self._keys = [key for _, key in found]
        self._values = [table[key] for table, key in found]

    @property
    def has_changed(self) -> bool:
        return not all(map(operator.is_, map(dict.get, self._tables, self._keys), self._values))
