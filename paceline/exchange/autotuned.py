"""A worker's side of `preset = "auto"`: report timings, and follow the coordinator's plan.

A run with this preset starts by averaging gradients at every step. If that takes too long, the coordinator sends a
*plan* that switches to *local steps* (local SGD). Each worker then steps its own optimizer. Every few steps it sends a
*model delta*, the change of its weights since the last exchange, and the servers apply the average with an *outer*
optimizer. Later plans change that interval and the compression (the *codec*), but never return to gradients.

- `AutotunedExchange` is what `optimizer.step()` calls, through `contribute`. It makes the switch.
- `TunerClient` times the steps, and receives the plans. `protocol/autotune/` makes them.
- `OverlappedLocalSGD` takes the steps after the switch.
"""

from __future__ import annotations

import functools
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.optim import Optimizer

from paceline.artifacts.events.peak_memory import peak_bytes
from paceline.artifacts.events.time_breakdown import Meter
from paceline.config.local_sgd.outer_optimizer import overlapped_settings
from paceline.exchange.client.connection import Client
from paceline.exchange.interfaces import Contribution, Exchange, JoinResult, StepResult, SwitchableExchange
from paceline.exchange.local_sgd.worker import Fragment, LocalSGD, LocalStepper
from paceline.job import Job
from paceline.model.optimizers.outer_step import OUTER
from paceline.parallel.free_memory import free_bytes
from paceline.protocol import messages as m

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
        self._is_split = job.parallel.ranks > 1
        """Whether this worker's model is split over several devices."""
        self._steps: list[StepTiming] = []
        """The steps since the last report."""
        self._total_compute_s = 0.0
        """The meter's total at the last step."""
        self._total_blocked_s = 0.0
        """The meter's total at the last report."""
        self._max_examples = 0.0
        """The largest batch that should fit in memory. 0 tells the coordinator to keep the batch size."""
        self._memory_due_s = 0.0
        self._run_steps = 0
        """The length of the run, or 0 if it is unknown."""
        client.route(m.SyncPlan, self._receive, reset=lambda: None)
        meter.drains_queue = True  # A GPU runs asynchronously, so the meter must wait for it to time a step.

    def _receive(self, _: int, plan: m.SyncPlan, __: memoryview) -> None:
        # This may run in the network thread. The flag comes last, because `count_step` waits for it.
        self.plan = plan
        self._has_plan = True

    def count_step(self, contribution: Contribution) -> bool:
        """Note a step's computation. The very first step is reported at once, and waits for the first plan.

        Returns:
            Whether the step was counted and has yet to be reported.
        """
        is_first = self.optimizer_index is None
        if is_first:
            self.optimizer_index = contribution.part
        elif contribution.part != self.optimizer_index:
            return False
        total_compute_s = self._meter.seconds("compute_s")
        examples = contribution.weight if contribution.examples is None else contribution.examples
        self._steps.append(StepTiming(total_compute_s - self._total_compute_s, examples))
        self._total_compute_s = total_compute_s
        self._run_steps = contribution.of
        if is_first:
            self.report(is_first=True)
            self._client.wait(lambda: self._has_plan)
        # Waiting for the GPU slows a step down. Once the plan is final, timing it one step later with events will do.
        queue = self._meter.queue
        lacks_events = queue is not None and not queue.has_events
        self._meter.drains_queue = not self.plan.is_final or lacks_events
        return not is_first

    def report(self, exchange: m.ExchangeTiming | None = None, is_first: bool = False) -> None:
        """Send the times of the steps since the last report, and those of the last `exchange` of model deltas."""
        steps = self._steps
        self._steps = []
        if not steps:
            return
        compute_s, examples = _usual_totals(steps)
        total_blocked_s = self._meter.seconds("send_s", "wait_s")
        blocked_s = total_blocked_s - self._total_blocked_s
        self._total_blocked_s = total_blocked_s
        if not is_first and not self._is_split:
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
        if time.monotonic() < self._memory_due_s:
            return
        self._max_examples = self._batch_growth() * examples / steps
        pause_s = MEMORY_CHECK_S if examples > 0 else 0.0  # Steps without examples give no estimate.
        self._memory_due_s = time.monotonic() + pause_s

    def _batch_growth(self) -> float:
        """Return the factor by which the batch can grow, even if all memory in use grew with it."""
        queue = self._meter.queue
        devices = [torch.device("cpu")] if queue is None else queue.devices
        growth = MAX_GROWTH
        for device in devices:
            usable_bytes = USABLE_MEMORY * free_bytes(device)
            growth = min(growth, 1 + usable_bytes / max(_peak_bytes(device), 1))
        return growth


def _usual_totals(steps: Sequence[StepTiming]) -> tuple[float, float]:
    """Return the compute time and the examples of all these steps.

    Of three or more steps, the longest counts as an average one, because it may include an evaluation.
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


class AutotunedExchange:
    """Stands in for an `Exchange`, the object through which a worker sends gradients and receives weights.

    It forwards all calls to the active exchange. That is `backend` at first, and after the switch an
    `OverlappedLocalSGD` that sends its deltas through `backend`. A backend that is no `SwitchableExchange` stays
    synchronous, and only its timings are reported.
    """

    def __init__(self, job: Job, client: Client, meter: Meter, backend: Exchange, stepper: LocalStepper) -> None:
        self._tuner = TunerClient(job, client, meter)
        self._make_local = functools.partial(OverlappedLocalSGD, job, client, meter, stepper=stepper, tuner=self._tuner)
        self._backend = backend
        self._active = backend

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._active, name)
        return functools.partial(self._forward, name) if callable(found) else found

    def _forward(self, method: str, /, *args: Any, **kwargs: Any) -> Any:
        """Look the method up at each call, because callers keep bound methods across the switch."""
        return getattr(self._active, method)(*args, **kwargs)

    def for_optimizers(self, model: nn.Module, optimizers: Sequence[Optimizer]) -> AutotunedExchange:
        """Let the backend replace itself by one that suits these optimizers. This comes before `join`."""
        self._backend = self._backend.for_optimizers(model, optimizers)
        self._active = self._backend
        return self

    def join(
        self, model: nn.Module, optimizers: Sequence[Optimizer], data: m.DataSpec, expected_weight: Callable[[], float]
    ) -> JoinResult:
        """Join the run, and switch at once if it already takes local steps."""
        self._model = model
        self._optimizers = optimizers
        self._tuner.can_switch = isinstance(self._backend, SwitchableExchange)
        result = self._backend.join(model, optimizers, data, expected_weight)
        self._follow_plan()
        return result

    def contribute(self, contribution: Contribution) -> StepResult:
        """Take one optimizer step with the active exchange, and switch before or after it if the plan says so."""
        is_unreported = self._tuner.count_step(contribution)
        if self._active is self._backend:  # After the switch, `OverlappedLocalSGD` reports at each of its exchanges.
            if is_unreported:
                self._tuner.report()
            self._follow_plan()  # The first plan, for which `count_step` has waited, may already call for local steps.
        result = self._active.contribute(contribution)
        # Later plans arrive with an update that all workers wait for, so all of them switch after the same step.
        has_switched = self._follow_plan()
        if has_switched:
            # The caller counts this step on the active exchange only, but it was the backend that made it.
            self._backend.steps[contribution.part] += 1
        return result

    def _follow_plan(self) -> bool:
        """Switch to local steps if the plan calls for them, and return whether this call has done so."""
        backend = self._backend
        plan = self._tuner.plan
        if self._active is not backend or not isinstance(backend, SwitchableExchange):
            return False
        if not plan.is_local:
            # A gradient that left during backward would be mistaken for the first model delta after a switch. A final
            # plan promises that the next one makes no switch.
            backend.allow_early_push(plan.is_final)
            return False
        local = self._make_local(backend)
        local.activate(self._model, self._optimizers)
        self._active = local
        return True


class OverlappedLocalSGD(LocalSGD):
    """Local steps with the plan's interval and codec, during which the last exchange completes in the background.

    New weights are merged into the model as soon as they have arrived. A worker therefore only waits if they are still
    missing when its next exchange is due.

    The base class takes each local step, and then calls `synchronise`. It exchanges parameters in groups, called
    *fragments*, and keeps the weights of the last exchange in a copy of the model, the *anchor*.
    """

    def __init__(
        self,
        job: Job,
        client: Client,
        meter: Meter,
        backend: SwitchableExchange,
        stepper: LocalStepper,
        tuner: TunerClient,
    ) -> None:
        super().__init__(job, client, meter, backend, stepper)
        self._backend = backend
        self._tuner = tuner
        self._warns_of_edits = True  # The outer momentum scales the changes that a script makes to the weights.
        self._began_s: float | None = None
        """The start of the last exchange, for the next report, or None if there is none to report."""

    def activate(self, model: nn.Module, optimizers: Sequence[Optimizer]) -> None:
        """Move the optimizer state from the servers into the script's optimizers, and exchange deltas from now on."""
        backend = self._backend
        plan = self._tuner.plan
        # If the run has switched earlier, the servers hold only the outer optimizer's state, so none is fetched.
        has_run_switched = backend.version > plan.since
        states = []
        for index, optimizer in enumerate(optimizers):
            states.append(optimizer.state if has_run_switched else backend.optimizer_state(index))
        backend.publish_edits()  # `exchange_deltas` requires that the servers have the script's changes to the model.
        for optimizer, state in zip(optimizers, states, strict=True):
            # An entry with the key `OUTER` is the outer optimizer's momentum, which the script's optimizer cannot use.
            inner_state = {parameter: entry for parameter, entry in state.items() if OUTER not in entry}
            optimizer.state = defaultdict(dict, inner_state)
        self._outers = self.set_up(model, optimizers, backend.spec, widen=False)
        self.steps[:] = backend.steps
        self._intervals = [self._planned_interval()] * len(self._outers)
        """For each fragment, the number of steps from its last exchange to its next."""
        self._use_codec(plan.codec)
        self._stepper.take_over()

    def _planned_interval(self) -> int:
        """Return this worker's steps between two exchanges. A plan may give faster workers more than the others."""
        plan = self._tuner.plan
        return plan.intervals.get(self._client.rank, plan.every)

    def _use_codec(self, codec: str) -> None:
        self._codec = codec
        self._backend.exchange_deltas(self._model.anchor, self._outers, codec)

    def synchronise(self, contribution: Contribution, fragments: Sequence[Fragment]) -> StepResult | None:
        """After a local step, merge the new weights that have arrived, and send the fragments that are due."""
        result = None
        for fragment in fragments:
            fragment.steps += 1
            is_due = fragment.steps >= self._intervals[fragment.outer_index]
            has_arrived = not fragment.is_sent or self._backend.has_arrived(fragment.outer_index)
            awaits_merge = fragment.merge_at is not None
            if awaits_merge and (has_arrived or is_due):
                result = self.merge(fragment)
            if is_due:
                self._stepper.catch_up()
                self.receive_all()  # Plans arrive with updates, so all workers now know the same one.
                every = self._planned_interval()
                delay = every if every > 1 else 0  # With an exchange at every step, the worker waits for each result.
                result = self.send(fragment, delay) or result
        return result

    def send(self, fragment: Fragment, delay: int = 0) -> StepResult | None:
        """Report the previous exchange, and make this one by the newest plan. Without a `delay`, wait for it."""
        self._stepper.catch_up()
        self.receive_all()  # The previous exchange must be over before it is reported or the codec changes.
        is_timed = fragment.optimizer_index == self._tuner.optimizer_index
        if is_timed:
            self._tuner.report(self._last_exchange())
        self._intervals[fragment.outer_index] = self._planned_interval()
        if self._tuner.plan.codec != self._codec:
            self._backend.publish_edits()
            self._use_codec(self._tuner.plan.codec)
            self._began_s = None  # An exchange with the old codec must not be reported under the new one.
        if is_timed:
            self._began_s = time.perf_counter()
        return super().send(fragment, delay)

    def _last_exchange(self) -> m.ExchangeTiming | None:
        if self._began_s is None:
            return None
        times = self._backend.exchange_times()
        return m.ExchangeTiming(
            codec=self._codec,
            total_s=max(0.0, times.arrived_s - self._began_s),
            send_s=max(0.0, times.sent_s - self._began_s),
            download_s=max(0.0, times.arrived_s - times.released_s),
        )

    def flush(self) -> bool:
        """Exchange all steps that have not been sent yet. That time counts as waiting, and not as computation."""
        with self._meter.waiting():
            return super().flush()

    def rejoin(self) -> JoinResult | None:
        self._began_s = None  # The timeout has broken off the last exchange.
        return super().rejoin()

    def outer_settings(self) -> dict[str, Any]:
        """Return the outer step's hyperparameters. `OUTER` makes the servers take it in place of the script's step."""
        plan = self._tuner.plan
        exchanges = (self.version - plan.since) // len(self._fragments)  # Each fragment's update is one version.
        return overlapped_settings(exchanges, plan.every) | {OUTER: True}
