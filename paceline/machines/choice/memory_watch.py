"""Test the machines' memory before they take a way, and compare later batches with the one that they have measured."""

import math
from collections.abc import Iterable

import torch
from msgspec.structs import replace
from torch import nn
from torch.utils.hooks import RemovableHandle

from paceline.machines.choice import memory_limits, prediction
from paceline.machines.choice.ways import Prediction, Profile, Way
from paceline.model import trees
from paceline.model.allocator import trim_heap
from paceline.model.free_memory import host_peak_bytes
from paceline.model.out_of_memory import is_out_of_memory, missing_bytes
from paceline.model.passes.micro_batches import Workload
from paceline.split.link_mesh import LinkMesh
from paceline.split.sharing.memory import MemoryPlan
from paceline.split.sharing.resumable import Resumable, Steps
from paceline.utils.log import notice

LARGER = 1.05
"""A batch counts as larger than the measured one from this factor."""


MAX_UNMEASURED_LOAD = 0.7
"""A first step on a CPU gives up at this share of its memory, because the kernel would kill it without an error."""


class MemoryWatch:
    """Keeps `mesh.first_failure.memory` up to date, which turns a failed allocation into the run's error."""

    def __init__(self, mesh: LinkMesh, plan: MemoryPlan) -> None:
        self._mesh = mesh
        self._plan = plan
        self._failures = mesh.first_failure.memory
        self._sizes: dict[object, int] = {}
        """By caller, the elements of the measured batch."""
        self._checked_growth = LARGER
        self._shortage = ""
        self._original: Profile | None = None
        """The first profile, with the limits from before any restart."""
        self._has_started_unmeasured = False
        self._unguarded: list[nn.Module] = []
        self._guards: list[RemovableHandle] = []

    @property
    def has_restarted(self) -> bool:
        return self._failures.restarts > 0

    def start_unmeasured(self, units: Iterable[nn.Module]) -> bool:
        """Let a step that runs out of memory restart the run with trials. Return False if that has happened."""
        self._has_started_unmeasured = True
        if self.has_restarted:
            return False
        self._failures.has_smaller_way = lambda: True
        if self._mesh.device.type == "cpu":
            self._unguarded = [each for each in units if not isinstance(each, torch.jit.ScriptModule)]
        return True

    def add_guards(self) -> None:
        """Watch a CPU's memory until the first gradients are complete. A snapshot from before stays valid then."""
        while self._unguarded:
            self._guards.append(self._unguarded.pop().register_forward_hook(self._check_room))

    def _check_room(self, *_: object) -> None:
        if (
            not torch.compiler.is_compiling()
            and self._plan.used_bytes() > MAX_UNMEASURED_LOAD * self._plan.limits[self._mesh.rank]
        ):
            raise MemoryError("the activations of a whole pass leave too little room")

    def guarded(self, call: Resumable, step: int) -> Resumable:
        """Restart even if the script catches the error of a pass that does not fit, since it would skip every batch."""

        def steps() -> Steps:
            try:
                return (yield from call.steps)
            except Exception as error:
                if is_out_of_memory(error) and not self.has_restarted and self._failures.has_smaller_way():
                    machine = self._mesh.machines[self._mesh.rank]
                    self._mesh.report_failure(self._failures.explain(error, machine, step, may_restart=True))
                raise

        return call._replace(steps=steps())

    def remove_guards(self) -> None:
        while self._guards:
            self._guards.pop().remove()

    def on_measured(self, profile: Profile, work: Workload, caller: object) -> Profile:
        """Return the profile from which to choose."""
        self._sizes[caller] = _elements(work)
        self._original = self._original or profile
        self._failures.has_smaller_way = lambda: True
        if self._has_started_unmeasured and self._failures.restarts == 1:  # No prediction has proved too low yet.
            return profile
        return memory_limits.after_restarts(profile, self._failures.restarts)

    def lowers_limits(self, profile: Profile, chosen: Prediction) -> bool:
        """Return whether a machine cannot allocate a way's peak, and put its real limit into the profile.

        The free memory does not show every limit, such as a GPU's share for this process, and a grant may be too high.
        """
        mesh = self._mesh
        untested = replace(profile, machines=[replace(x, trial_bytes=0) for x in profile.machines])
        peak = min(prediction.peaks(untested, chosen.way)[mesh.rank], profile.machines[mesh.rank].memory_bytes)
        missing = missing_bytes(peak - self._plan.used_bytes(), mesh.device)
        limits = mesh.all_gather("a test allocation", max(1.0, peak - missing) if missing else None)
        for machine, limit in zip(profile.machines, limits, strict=True):
            if limit:
                machine.memory_bytes = limit
                machine.is_memory_given = False
        return any(limits)

    def on_chosen(self, profile: Profile, chosen: Prediction) -> None:
        """Warn if the way does not fit."""
        if (original := self._original) is not None:
            self._failures.has_smaller_way = lambda: memory_limits.has_smaller_way(original, chosen.way)
        self._shortage = self._failures.detail = self._describe(profile, chosen)
        if self._shortage and self._mesh.is_leader:
            notice(f"{self._shortage}. No way needs less, so the run tries it; if it fails, {memory_limits.FIX}")

    def end_restarts(self) -> None:
        """From now on, running out of memory ends the run, because a restart would lose updates."""
        self._original = None
        self._failures.has_smaller_way = lambda: False

    def on_pass(self, profile: Profile, way: Way, work: Workload, caller: object) -> None:
        """Warn once about a batch that may not fit, because the kernel would end the process without a message."""
        growth = _elements(work) / (self._sizes.get(caller) or math.inf)
        larger = f"this batch is {growth:.1f} times as large as the first, for which the machines chose their way"
        self._failures.detail = larger if growth > LARGER else self._shortage
        if growth > self._checked_growth and self._mesh.is_leader and not self._shortage:
            self._checked_growth = growth
            profile = replace(profile, rows=math.ceil(growth * profile.rows))
            if shortage := self._describe(profile, prediction.predict(profile, way)):
                self._checked_growth = math.inf
                notice(f"{larger}, and {shortage}; if the run fails, limit the rows' length or start with the longest")

    def after_passes(self) -> None:
        """Let the host's allocator keep freed tensors only if the real peak so far leaves ample room.

        Otherwise, the holes that small activations leave in its heap would add to the optimizer's temporaries.
        """
        self.remove_guards()
        if self._plan.is_ample or self._mesh.device.type != "cpu":
            return
        if not self._sizes and 2 * host_peak_bytes() < self._plan.limits[self._mesh.rank]:  # Trials decide otherwise.
            self._plan.set_ample()
        else:
            trim_heap()

    def _describe(self, profile: Profile, way: Prediction) -> str:
        missing, needs = memory_limits.shortage(profile, way, self._mesh.machines)
        return f"the machines lack {missing} of memory for the predicted peak: {needs}" if missing > 0 else ""


def _elements(work: Workload) -> int:
    return sum(each.numel() for each in trees.dense_tensors(work.batch))
