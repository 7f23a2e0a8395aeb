"""Audit a pipeline's calls, and probe them again when the model no longer does what the first probe has seen.

A pipeline cannot repeat a pass, because its first stage does not wait for the others. A new hook or attribute shows
before a pass. A new path shows only in it, so the ranks tell each other at the step, and check the pass after that.
"""

from __future__ import annotations

import time
from collections.abc import Hashable, Iterable
from typing import NamedTuple

from paceline.errors import ModelError
from paceline.log import notice
from paceline.parallel.audit.gradients import find_mismatch
from paceline.parallel.blocks import all_modules, describe_hooks
from paceline.parallel.pipeline.plan import Plan
from paceline.parallel.pipeline.probe import Probe
from paceline.parallel.pipeline.rehearsal import PipelineRehearsal
from paceline.parallel.pipeline.stages import Path
from paceline.parallel.sharing.audit_schedule import Schedule
from paceline.parallel.sharing.delays import count_hooks
from paceline.parallel.sharing.micro_batches import Workload
from paceline.parallel.sharing.shared_model import SharedModel


class StepFindings(NamedTuple):
    """What one rank has noticed during a step.

    Attributes:
        has_new_path: Whether a stage has taken a path, or has attributes, that no check has covered.
        buffers: The buffers to which its stages have written, although no trial has shown that.
    """

    has_new_path: bool = False
    buffers: tuple[str, ...] = ()


class CallReview(Schedule):
    """The checks of one kind of call.

    Attributes:
        allows_parts: False once its micro-batches have failed an audit.
        follows_new_path: Whether any rank has taken a new path since the latest check.
    """

    def __init__(self, shared: SharedModel, probe: Probe) -> None:
        super().__init__(shared.audit_budget)
        self.allows_parts = True
        self.follows_new_path = False
        self._shared = shared
        self._probe = probe
        self._needs_probe = False
        self._paths: set[Path] = set()
        self._hooks_registered = count_hooks()
        self._known_hooks = {self._describe_hooks()}

    @property
    def has_changed(self) -> bool:
        return self.follows_new_path or super().has_changed

    def on_change(self) -> None:
        super().on_change()
        self._needs_probe = True

    def before_pass(self, work: Workload, plan: Plan) -> Plan | None:
        """Make the checks that are due, on all ranks. Return the pass's plan, or None if it must not be divided."""
        shared = self._shared
        is_due = self.is_due
        if is_due:
            began_s = time.monotonic()
            mismatch = ""
            with shared.audit_budget.outside_the_step():
                if len(work.parts) > 1 and plan.is_repeatable:
                    mismatch = find_mismatch(PipelineRehearsal(shared, work, plan), shared)
                if self._needs_probe and not mismatch:
                    plan = self._probe_again(work, plan)
            self.on_audit(time.monotonic() - began_s)
            self.remember_attributes(shared.model)
            self._needs_probe = False
            self.follows_new_path = False
            if mismatch:
                self.allows_parts = False
                self.report(f"the pipeline must run without micro-batches, which is slower: {mismatch}")
                return None
        self.on_pass(shared.steps() + 1, is_audited=is_due)
        return plan

    def before_evaluation(self, work: Workload, plan: Plan) -> Plan:
        """Like `before_pass`, without gradients. Raises ModelError if micro-batches now change the output."""
        shared = self._shared
        is_due = self.is_due
        if is_due:
            began_s = time.monotonic()
            try:
                if plan.has_run:  # Otherwise, it has just been probed.
                    with shared.audit_budget.outside_the_step(), shared.gradients.paused():
                        new = self._probe.plan(work)
                    plan = plan if new == plan else new
            except ModelError as error:
                if self.has_unaudited:
                    notice(f"earlier calls without gradients may differ from one process, because now {error.what}")
                raise
            self.on_audit(time.monotonic() - began_s)
            self.remember_attributes(shared.model)
            self.follows_new_path = False
        self.on_pass(shared.steps() + 1, is_audited=is_due)
        return plan

    def _probe_again(self, work: Workload, plan: Plan) -> Plan:
        """Return the plan for a model that has changed. A failure only warns, because a new hook may merely log."""
        try:
            with self._shared.gradients.paused():
                new = self._probe.plan(work)
        except ModelError as error:
            notice(f"results may differ from one process since the model has changed: {error.what}; {error.fix}")
            return plan
        if self.follows_new_path and plan.has_self_contained_end and not new.has_self_contained_end:
            self.report("all stages must run the code after the last block, which now keeps some of its results")
        return plan if new == plan else new  # The forecasts of its output belong to the object.

    def take_new_hooks(self) -> bool:
        """Return whether the modules have a set of hooks that no earlier call of this method has seen."""
        if self._hooks_registered == count_hooks():
            return False
        self._hooks_registered = count_hooks()
        hooks = self._describe_hooks()
        is_new = hooks not in self._known_hooks
        self._known_hooks.add(hooks)
        return is_new

    def take_paths(self, paths: Iterable[Path]) -> bool:
        """Record the paths of one pass, and return whether one differs from all earlier ones in its place."""
        new = set(paths) - self._paths
        if not new:
            return False
        places = {each.place for each in self._paths}
        self._paths |= new
        return any(each.place in places for each in new)

    def _describe_hooks(self) -> Hashable:
        """The model's own hooks lie outside its stages."""
        return describe_hooks(all_modules(self._shared.model)[1:])
