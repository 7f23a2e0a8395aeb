"""Audit a pipeline's calls, and probe them again when the model no longer does what the first probe has seen.

A pipeline cannot repeat a pass, because its first stage does not wait for the others. A new hook or attribute shows
before a pass. A new path shows only in it, so the ranks tell each other at the step. They then audit that pass, and
check the next one before it runs.
"""

import dataclasses
import time
from collections.abc import Callable, Hashable, Iterable
from operator import attrgetter
from typing import NamedTuple

from paceline.errors import ModelError
from paceline.model.passes.blocks import all_modules, describe_hooks
from paceline.model.passes.micro_batches import Workload
from paceline.protocol.findings import Finding, Precaution
from paceline.split.audit.gradients import Unauditable, find_mismatch
from paceline.split.closing_audits import CallModes
from paceline.split.pipeline.plan import Plan
from paceline.split.pipeline.probe import Probe
from paceline.split.pipeline.rehearsal import PipelineRehearsal
from paceline.split.pipeline.stages import Path
from paceline.split.sharing.audit_schedule import Schedule
from paceline.split.sharing.delays import count_hooks
from paceline.split.sharing.shared_model import SharedModel

NO_PARTS = "the pipeline must run without micro-batches, which is slower"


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
        self.allows_parts = Precaution.WHOLE_BATCHES not in shared.mesh.circumstances.precautions
        self.follows_new_path = False
        self._has_new_hooks = False
        self._is_audited = False
        """Whether the latest pass has had its audit."""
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
        """Make the checks that are due, on all ranks. Return the pass's plan, or None if it must not be divided.

        Raises:
            CheckFailed: Earlier passes are suspect, or no pipeline can run this one.
        """
        shared = self._shared
        self._is_audited = self.is_due
        if self._is_audited:
            began_s = time.monotonic()
            shared.mesh.closing_audits.drop(self)
            with shared.audit_budget.outside_the_step():
                checked = self._check(work, plan)
            self._on_checked(work, time.monotonic() - began_s)
            if checked is None:
                self.allows_parts = False
                return None
            plan = checked
        elif len(work.parts) > 1 and plan.is_repeatable:
            self._keep_for_closing(dataclasses.replace(work), plan)
        self.on_pass(shared.steps() + 1, self._is_audited)
        return plan

    def before_evaluation(self, work: Workload, plan: Plan) -> Plan:
        """Like `before_pass`, without gradients. Raises ModelError if micro-batches now change the output."""
        shared = self._shared
        is_due = self.is_due
        if is_due:
            began_s = time.monotonic()
            try:
                if plan.has_run:  # Otherwise, it has just been probed.
                    with shared.audit_budget.outside_the_step():
                        plan = self._probe_again(work, plan)
            except ModelError as error:
                if self.has_unaudited:
                    finding = f"calls without gradients must run without micro-batches: {error.what}"
                    self.report(finding, self._last_right_step(lambda: self._passes_probe(work)))
                raise
            self._on_checked(work, time.monotonic() - began_s)
        # A checkpoint after the same step as this call may already hold what it has led to.
        self.on_pass(max(1, shared.steps()), is_audited=is_due)
        return plan

    def _check(self, work: Workload, plan: Plan) -> Plan | None:
        """Audit the micro-batches, and probe a model that has changed. Return None if whole batches must take over."""
        try:
            mismatch = self._find_mismatch(work, plan)
        except Unauditable as error:
            self._shared.mesh.on_finding(Finding(f"{NO_PARTS}: {error.what}", "", last_right_step=None))
            return None
        if mismatch:
            self.report(f"{NO_PARTS}: {mismatch}", self._last_right_step(lambda: self._passes_audit(work, plan)))
            return None
        if not self._needs_probe:
            return plan
        try:
            new = self._probe_again(work, plan)
        except ModelError as error:
            last_right_step = self._last_right_step(lambda: self._passes_probe(work))
            whole = dataclasses.replace(work, parts=[slice(0, work.parts[-1].stop)])
            if len(work.parts) == 1 or not self._passes_probe(whole):
                self._leave_pipeline(error.what, error.fix, last_right_step)
            self.report(f"{NO_PARTS}: {error.what}", last_right_step)
            return None
        if new.flaw is not None and plan.flaw is None:
            last_right_step = self._last_right_step(lambda: self._passes_probe(work))
            if last_right_step is not None:  # Otherwise, the pipeline deals with it as in a first pass.
                self._leave_pipeline(new.flaw.cause, new.flaw.fix, last_right_step)
        if self.follows_new_path and plan.has_self_contained_end and not new.has_self_contained_end:
            last_right_step = self.last_right_step(is_explained=True)
            if last_right_step is not None:
                cause = "the code after the last block has begun to keep results, which only the last stage had"
                self._leave_pipeline(cause, "keep them in every pass, or return them", last_right_step)
        return new

    def _on_checked(self, work: Workload, seconds: float) -> None:
        self.on_audit(seconds)
        self.remember_settings(self._shared.model, work.function)
        self._needs_probe = False
        self._has_new_hooks = False
        self.follows_new_path = False

    def _last_right_step(self, passes: Callable[[], bool]) -> int | None:
        """Return `last_right_step` after a failed check. `passes` repeats that check."""
        has_new_hooks = any(self._shared.mesh.all_gather("the cause of a mismatch", self._has_new_hooks))
        return self.last_right_step(self.follows_new_path or has_new_hooks or self.is_explained_by_settings(passes))

    def _leave_pipeline(self, cause: str, fix: str, last_right_step: int | None) -> None:
        """Raise CheckFailed. Only a restart can bring all stages to one machine."""
        step = self._shared.steps() if last_right_step is None else last_right_step
        self._shared.mesh.on_finding(Finding(f"the model has changed, and now {cause}", fix, step))

    def _find_mismatch(self, work: Workload, plan: Plan) -> str:
        is_comparable = len(work.parts) > 1 and plan.is_repeatable
        return find_mismatch(PipelineRehearsal(self._shared, work, plan), self._shared) if is_comparable else ""

    def _passes_audit(self, work: Workload, plan: Plan) -> bool:
        try:
            return not self._find_mismatch(work, plan)
        except Unauditable:
            return False

    def _probe_again(self, work: Workload, plan: Plan) -> Plan:
        """Return the plan for a model that may have changed. Raises ModelError if there is none."""
        with self._shared.gradients.paused():
            new = self._probe.plan(work)
        return plan if new == plan else new  # The forecasts of its output belong to the object.

    def _passes_probe(self, work: Workload) -> bool:
        try:
            with self._shared.gradients.paused():
                return self._probe.plan(work).flaw is None
        except ModelError:
            return False

    def _keep_for_closing(self, work: Workload, plan: Plan) -> None:
        """Keep a pass's inputs, in case it takes a new path, or is the last one before the weights are saved."""
        shared = self._shared

        def find_late_mismatch() -> str:
            try:
                with shared.audit_budget.outside_the_step():
                    return self._find_mismatch(work, plan)
            except Unauditable:  # The script may have taken the model apart after training.
                return ""

        def audit() -> None:
            if not self.follows_new_path:
                self.audit_latest_pass("the pipeline", find_late_mismatch)
            elif mismatch := find_late_mismatch():
                last_right_step = self.last_right_step(is_explained=True)
                self.report(f"{NO_PARTS}: {mismatch}", last_right_step or 0)

        modules = all_modules(shared.model)
        modes = CallModes.of(modules, bytes(map(attrgetter("training"), modules)), shared.mesh.device)
        shared.mesh.closing_audits.keep(self, modes, audit)

    def take_new_hooks(self) -> bool:
        """Return whether the modules have a set of hooks that no earlier call of this method has seen."""
        if self._hooks_registered == count_hooks():
            return False
        self._hooks_registered = count_hooks()
        hooks = self._describe_hooks()
        is_new = hooks not in self._known_hooks
        self._known_hooks.add(hooks)
        self._has_new_hooks |= is_new
        return is_new

    def take_paths(self, paths: Iterable[Path]) -> bool:
        """Record the paths of one pass, and return whether one differs from all earlier ones in its place."""
        new = set(paths) - self._paths
        if not new:
            return False
        places = {each.place for each in self._paths}
        self._paths |= new
        is_new = any(each.place in places for each in new)
        if is_new and not self._is_audited:
            self.on_unaudited_change(self._shared.steps() + 1)
        return is_new

    def _describe_hooks(self) -> Hashable:
        """The model's own hooks lie outside its stages."""
        return describe_hooks(all_modules(self._shared.model)[1:])
