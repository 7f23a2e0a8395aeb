"""Time a worker's steps for `preset = "auto"`, and receive the plans that are made from those timings.

The *coordinator*, which directs the run, compares the workers' time for computing with their time for communicating.
It answers with *plans*, which say how often the workers exchange and with which compression. It may also give faster
workers larger batches, so each report says how large a batch should fit in memory. `autotuned.py` follows the plans.
"""

import time
from collections.abc import Sequence
from typing import NamedTuple

import torch

from paceline.client.connection import Client
from paceline.job import Job
from paceline.model.free_memory import free_bytes
from paceline.protocol import messages as m
from paceline.store.events.peak_memory import peak_bytes
from paceline.store.events.time_breakdown import Meter
from paceline.train.exchange.interfaces import Contribution

MEMORY_CHECK_S = 5.0
"""How often a worker estimates the largest batch that fits."""
USABLE_MEMORY = 0.7
"""The share of the free memory that a larger batch may take."""
MAX_GROWTH = 1000.0
"""The largest factor by which that estimate may exceed the current batch."""


class StepTiming(NamedTuple):
    """The time for which one step has computed, and its number of examples."""

    compute_s: float
    examples: float


class TunerClient:
    """Reports this worker's timings to the coordinator, and holds the newest `plan` that came back.

    Call `count_step` at every optimizer step, and `report` before every exchange.

    Args:
        job: The run's settings.
        client: The connection to the coordinator.
        meter: Adds up the time that this worker computes, sends and waits. Its `queue` is the GPU's queue of kernels,
            or None on a CPU.
    """

    def __init__(self, job: Job, client: Client, meter: Meter) -> None:
        self.plan = m.SyncPlan()
        self.can_switch = True
        """Whether this worker's backend can change to local steps."""
        self.optimizer_index: int | None = None
        """The optimizer that stepped first. If the script has several, only the steps of this one are counted."""
        self._has_plan = False
        self._client = client
        self._meter = meter
        self._has_several_devices = job.parallel.ranks > 1
        """Whether this worker's model is split over several devices."""
        self._steps: list[StepTiming] = []
        """The steps since the last report."""
        self._compute_s_at_last_step = 0.0
        self._blocked_s_at_last_report = 0.0
        self._max_examples = 0.0
        """The largest batch that should fit in memory. 0 tells the coordinator to keep the batch size."""
        self._next_memory_check_s = 0.0
        self._run_steps = 0
        """The length of the run, or 0 if it is unknown."""
        client.route(m.SyncPlan, self._on_plan, reset=lambda: None)  # The plan stays valid after a reconnection.
        meter.drains_queue = True  # A GPU runs asynchronously, so the meter must wait for it to time a step.

    def _on_plan(self, _server: int, plan: m.SyncPlan, _payload: memoryview) -> None:
        # This may run in the network thread. The flag comes last, because `count_step` waits for it.
        self.plan = plan
        self._has_plan = True

    def count_step(self, contribution: Contribution) -> bool:
        """Note a step's computation. The very first step is reported at once, and waits for the first plan.

        Returns:
            Whether the step was counted and has yet to be reported.
        """
        optimizer_index = contribution.part
        is_first = self.optimizer_index is None
        if is_first:
            self.optimizer_index = optimizer_index
        elif optimizer_index != self.optimizer_index:
            return False
        total_compute_s = self._meter.seconds("compute_s")
        # A gradient's `weight` counts its examples, unless they are given separately.
        examples = contribution.weight if contribution.examples is None else contribution.examples
        self._steps.append(StepTiming(total_compute_s - self._compute_s_at_last_step, examples))
        self._compute_s_at_last_step = total_compute_s
        self._run_steps = contribution.of  # As in "step 10 of 1000".
        if is_first:
            self.report(is_first=True)
            self._client.wait(lambda: self._has_plan)
        self._choose_gpu_timing()
        return not is_first

    def _choose_gpu_timing(self) -> None:
        """Wait for the GPU at each step only while that is necessary, because it slows the step down.

        Device events, like `torch.cuda.Event`, time a step without waiting, but give the result one step later. That is
        soon enough unless the next plan may switch to local steps.
        """
        queue = self._meter.queue
        lacks_events = queue is not None and not queue.has_events
        self._meter.drains_queue = self.plan.may_switch_next or lacks_events

    def report(self, exchange: m.ExchangeTiming | None = None, is_first: bool = False) -> None:
        """Send the times of the steps since the last report, and those of the last `exchange` of model deltas."""
        steps = self._steps
        self._steps = []
        if not steps:
            return
        compute_s, examples = _usual_totals(steps)
        total_blocked_s = self._meter.seconds("send_s", "wait_s")
        blocked_s = total_blocked_s - self._blocked_s_at_last_report
        self._blocked_s_at_last_report = total_blocked_s
        if not is_first and not self._has_several_devices:
            self._estimate_max_examples(examples, len(steps))
        timing = m.Timing(
            steps=len(steps),
            compute_s=max(compute_s, 1e-9),
            blocked_s=max(blocked_s, 0.0),
            run_steps=self._run_steps,
            examples=examples,
            max_examples=self._max_examples,
            exchange=exchange,
            is_first=is_first,
            on_cpu=self._meter.queue is None,
            can_switch=self.can_switch,
        )
        self._client.send(timing)

    def _estimate_max_examples(self, examples: float, steps: int) -> None:
        """Estimate from time to time how large a batch could be, since a faster worker may be given larger ones."""
        if time.monotonic() < self._next_memory_check_s:
            return
        self._max_examples = self._batch_growth() * examples / steps
        pause_s = MEMORY_CHECK_S if examples > 0 else 0.0  # Steps without examples give no estimate.
        self._next_memory_check_s = time.monotonic() + pause_s

    def _batch_growth(self) -> float:
        """Return the factor by which the batch can grow, even if all memory in use grew with it.

        With a peak of 2 GB and 10 GB free, that is 1 + 0.7 * 10 / 2 = 4.5.
        """
        queue = self._meter.queue
        devices = [torch.device("cpu")] if queue is None else queue.devices
        growth = MAX_GROWTH
        for device in devices:
            usable_bytes = USABLE_MEMORY * free_bytes(device)
            growth = min(growth, 1 + usable_bytes / max(_peak_bytes(device), 1))
        return growth


def _usual_totals(steps: Sequence[StepTiming]) -> tuple[float, float]:
    """Return the compute time and the examples of all these steps.

    Of three or more steps, the longest counts as an average one, because it may include an evaluation. For
    example, steps of 1, 1 and 10 seconds give 3 seconds.
    """
    usual = sorted(steps)
    if len(usual) > 2:
        usual.pop()
    compute_s = sum(step.compute_s for step in usual) * len(steps) / len(usual)
    examples = sum(step.examples for step in usual) * len(steps) / len(usual)
    return compute_s, examples


def _peak_bytes(device: torch.device) -> int:
    """Return the most memory that this process has used on a device, as far as that kind of device can tell."""
    module = torch.get_device_module(device)
    if hasattr(module, "max_memory_allocated"):
        return int(module.max_memory_allocated(device))
    if hasattr(module, "driver_allocated_memory"):  # MPS
        return int(module.driver_allocated_memory())
    return peak_bytes()
