"""Take one machine's times in the real steps."""

import time
from pathlib import Path

from paceline.machines.choice.real_steps import PassTime
from paceline.machines.choice.step_watch import StepTimes
from paceline.model.passes.trials import read_clock
from paceline.split.sharing.shared_model import SharedModel


class StepClock:
    """Keeps running totals, and hands out their growth at each step. It never communicates.

    Attributes:
        whole_passes: The passes that this machine has computed whole, while the machines had not chosen yet.
    """

    def __init__(self, shared: SharedModel) -> None:
        self.whole_passes: list[PassTime] = []
        self._shared = shared
        self._gradients = shared.gradients
        self._deliveries = shared.deliveries
        self._mesh = shared.link_mesh
        self._audit_budget = shared.audit_budget
        self._passes = self._size = 0
        self._loss_s = 0.0
        self._forward_s: float | None = None
        """The script's clock at the first forward pass since the last backward pass."""
        self._whole_began_s = 0.0
        self._whole_sizes: list[int] = []
        self._marks = self._read_totals()
        self._gradients.after_backward.append(self._end_pass)

    def begin_pass(self, size: int, is_whole: bool = False) -> None:
        """Count a training pass. If it `is_whole`, time it up to the end of the script's next backward pass."""
        self._passes += 1
        self._size += size
        if self._forward_s is None:
            self._forward_s = self._gradients.read_script_clock()
        if is_whole:
            if not self._whole_sizes:
                self._whole_began_s = read_clock(self._mesh.device) - self._mesh.waited_s
            self._whole_sizes.append(size)

    def _end_pass(self) -> None:
        if self._forward_s is not None and not self._gradients.is_timed:
            self._loss_s += self._gradients.read_script_clock() - self._forward_s
        self._forward_s = None
        if self._whole_sizes:  # One backward pass may cover several calls.
            seconds = read_clock(self._mesh.device) - self._mesh.waited_s - self._whole_began_s
            self.whole_passes.append(PassTime(seconds / len(self._whole_sizes), self._whole_sizes[0]))
            self._whole_sizes = []

    def restart(self) -> None:
        """Leave the time so far out of this step, because a choice has taken it."""
        now = self._read_totals()
        self._marks = self._marks._replace(
            step_s=now.step_s,
            model_s=now.model_s,
            waited_s=now.waited_s,
            overhead_s=now.overhead_s,
            sharing_s=now.sharing_s,
        )

    def take(self) -> StepTimes:
        """Return the times since the previous call."""
        self._end_pass()  # The script may have taken its gradients without backward().
        before = self._marks
        self._marks = self._read_totals()
        return StepTimes(*(now - then for now, then in zip(self._marks, before, strict=True)))

    def _read_totals(self) -> StepTimes:
        gradients = self._gradients
        audit_s = self._audit_budget.total_s
        return StepTimes(
            step_s=time.perf_counter() - audit_s,
            model_s=gradients.model_s,
            waited_s=self._mesh.waited_s - audit_s,
            passes=self._passes,
            fetched_bytes=self._deliveries.fetched_bytes,
            sums=gradients.sums,
            early_reads=self._deliveries.waits,
            overhead_s=gradients.overhead_s,
            loss_s=self._loss_s,
            size=self._size,
            undisturbed_s=gradients.undisturbed_s,
            undisturbed_size=gradients.undisturbed_size,
            sharing_s=gradients.sharing_s,
            repeating_s=gradients.repeating_s,
            delayed_s=_read_delay_s(),
            skipped_s=self._shared.skipped_s,
        )


def _read_delay_s() -> float:
    """Return how long this thread has waited for a core so far. Only Linux tells that."""
    try:
        return int(Path("/proc/thread-self/schedstat").read_bytes().split()[1]) / 1e9
    except OSError:
        return 0.0
