"""A worker's side of `preset = "auto"`: report timings, and follow the coordinator's plan."""

from __future__ import annotations

import functools
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import Any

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


class TunerClient:
    """Reports this worker's timings to the coordinator, and holds the newest `plan` that came back.

    A step is counted at the optimizer that stepped first, which is `optimizer_index`.
    """

    def __init__(self, job: Job, client: Client, meter: Meter) -> None:
        self.plan = m.SyncPlan()
        self.can_switch = True
        self.optimizer_index: int | None = None
        self._has_plan = False
        self._client = client
        self._meter = meter
        self._is_split = job.parallel.ranks > 1
        self._steps: list[tuple[float, float]] = []
        """The compute time and the examples of each step since the last report."""
        self._compute_s = self._blocked_s = self._max_examples = self._memory_due_s = 0.0
        self._run_steps = 0
        client.route(m.SyncPlan, self._receive, lambda: None)
        meter.drains_queue = True

    def _receive(self, _: int, plan: m.SyncPlan, __: memoryview) -> None:
        self.plan, self._has_plan = plan, True

    def count_step(self, contribution: Contribution) -> bool:
        """Note a step's computation, and return whether `report` has more to send. The first step waits for a plan."""
        meter, is_first = self._meter, self.optimizer_index is None
        if is_first:
            self.optimizer_index = contribution.part
        elif contribution.part != self.optimizer_index:
            return False
        before_s, self._compute_s = self._compute_s, meter.seconds("compute_s")
        examples = contribution.weight if contribution.examples is None else contribution.examples
        self._steps.append((self._compute_s - before_s, examples))
        self._run_steps = contribution.of
        if is_first:
            self.report(is_first=True)
            self._client.wait(lambda: self._has_plan)
        meter.drains_queue = not self.plan.is_final or (meter.queue is not None and not meter.queue.has_events)
        return not is_first

    def report(self, exchange: m.ExchangeTiming | None = None, is_first: bool = False) -> None:
        """Send the times since the last report. Of several steps, the longest may include an evaluation."""
        steps, self._steps = sorted(self._steps), []
        if not steps:
            return
        usual = steps[:-1] if len(steps) > 2 else steps
        compute_s, examples = (sum(column) * len(steps) / len(usual) for column in zip(*usual, strict=True))
        before_s, self._blocked_s = self._blocked_s, self._meter.seconds("send_s", "wait_s")
        if not (is_first or self._is_split) and time.monotonic() >= self._memory_due_s:
            self._max_examples = self._batch_growth() * examples / len(steps)
            self._memory_due_s = time.monotonic() + MEMORY_CHECK_S * (examples > 0)
        timing = m.Timing(
            steps=len(steps),
            compute_s=max(compute_s, 1e-9),
            blocked_s=max(self._blocked_s - before_s, 0.0),
            run_steps=self._run_steps,
            examples=examples,
            max_examples=self._max_examples,
            exchange=exchange,
            is_first=is_first,
            on_cpu=self._meter.queue is None,
            can_switch=self.can_switch,
        )
        self._client.send(timing)

    def _batch_growth(self) -> float:
        """Return the factor by which the batch can grow, even if all memory in use grew with it."""
        devices = self._meter.queue.devices if self._meter.queue is not None else [torch.device("cpu")]
        return min(MAX_GROWTH, *(1 + USABLE_MEMORY * free_bytes(each) / max(_peak_bytes(each), 1) for each in devices))


def _peak_bytes(device: torch.device) -> int:
    module = torch.get_device_module(device)
    if hasattr(module, "max_memory_allocated"):
        return int(module.max_memory_allocated(device))
    return int(module.driver_allocated_memory()) if hasattr(module, "driver_allocated_memory") else peak_bytes()


class AutotunedExchange:
    """An `Exchange` that forwards to `backend` first, and to `OverlappedLocalSGD` over it after the switch.

    Any other backend than a `SwitchableExchange` stays synchronous, and only reports its timings.
    """

    def __init__(self, job: Job, client: Client, meter: Meter, backend: Exchange, stepper: LocalStepper) -> None:
        self._tuner = tuner = TunerClient(job, client, meter)
        self._make_local = functools.partial(OverlappedLocalSGD, job, client, meter, stepper=stepper, tuner=tuner)
        self._backend = self._active = backend

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._active, name)
        return functools.partial(self._forward, name) if callable(found) else found

    def _forward(self, method: str, /, *args: Any, **kwargs: Any) -> Any:
        """Look the method up at each call, because callers keep bound methods across the switch."""
        return getattr(self._active, method)(*args, **kwargs)

    def for_optimizers(self, model: nn.Module, optimizers: Sequence[Optimizer]) -> AutotunedExchange:
        self._backend = self._active = self._backend.for_optimizers(model, optimizers)
        return self

    def join(
        self, model: nn.Module, optimizers: Sequence[Optimizer], data: m.DataSpec, expected_weight: Callable[[], float]
    ) -> JoinResult:
        self._model, self._optimizers = model, optimizers
        self._tuner.can_switch = isinstance(self._backend, SwitchableExchange)
        result = self._backend.join(model, optimizers, data, expected_weight)
        self._follow_plan()
        return result

    def contribute(self, contribution: Contribution) -> StepResult:
        if self._active is self._backend:
            if self._tuner.count_step(contribution):
                self._tuner.report()
            self._follow_plan()
        else:
            self._tuner.count_step(contribution)
        result = self._active.contribute(contribution)
        if self._follow_plan():
            self._backend.steps[contribution.part] += 1  # the worker counts this step on the new exchange only
        return result

    def _follow_plan(self) -> bool:
        """Return True if this call switched to local steps."""
        backend, plan = self._backend, self._tuner.plan
        if self._active is not backend or not isinstance(backend, SwitchableExchange):
            return False
        if not plan.is_local:
            # A gradient that left during backward would be mistaken for the first model delta after a switch.
            backend.allow_early_push(plan.is_final)
            return False
        local = self._make_local(backend)
        local.activate(self._model, self._optimizers)
        self._active = local
        return True


class OverlappedLocalSGD(LocalSGD):
    """Local steps with the coordinator's interval and codec. New weights are merged as soon as they have arrived, so a
    worker only waits if they are still missing when its next exchange is due."""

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
        self._warns_of_edits = True
        self._began_s: float | None = None
        """When the exchange began that has not been reported yet."""

    def activate(self, model: nn.Module, optimizers: Sequence[Optimizer]) -> None:
        """Move the optimizer state from the servers into the script's optimizers, and exchange deltas from now on."""
        backend, plan = self._backend, self._tuner.plan
        is_late = backend.version > plan.since
        states = [
            optimizer.state if is_late else backend.optimizer_state(index) for index, optimizer in enumerate(optimizers)
        ]
        backend.publish_edits()
        for optimizer, state in zip(optimizers, states, strict=True):
            optimizer.state = defaultdict(dict, {p: kept for p, kept in state.items() if OUTER not in kept})
        self._outers = self.set_up(model, optimizers, backend.spec, widen=False)
        self.steps[:] = backend.steps
        self._intervals = [self._planned_interval()] * len(self._outers)
        self._use_codec(plan.codec)
        self._stepper.take_over()

    def _planned_interval(self) -> int:
        return self._tuner.plan.intervals.get(self._client.rank, self._tuner.plan.every)

    def _use_codec(self, codec: str) -> None:
        self._codec = codec
        self._backend.exchange_deltas(self._model.anchor, self._outers, codec)

    def synchronise(self, contribution: Contribution, fragments: Sequence[Fragment]) -> StepResult | None:
        result = None
        for fragment in fragments:
            fragment.steps += 1
            is_due = fragment.steps >= self._intervals[fragment.outer_index]
            is_ready = not fragment.is_sent or self._backend.has_arrived(fragment.outer_index)
            if fragment.merge_at is not None and (is_due or is_ready):
                result = self.merge(fragment)
            if is_due:
                self._stepper.catch_up()
                self.receive_all()  # now all workers know the same plan
                every = self._planned_interval()
                result = self.send(fragment, every if every > 1 else 0) or result
        return result

    def send(self, fragment: Fragment, delay: int = 0) -> StepResult | None:
        """Report the previous exchange, and make this one by the newest plan."""
        self._stepper.catch_up()
        self.receive_all()
        is_timed = fragment.optimizer_index == self._tuner.optimizer_index
        if is_timed:
            self._tuner.report(self._last_exchange())
        self._intervals[fragment.outer_index] = self._planned_interval()
        if self._tuner.plan.codec != self._codec:
            self._backend.publish_edits()
            self._use_codec(self._tuner.plan.codec)
            self._began_s = None
        if is_timed:
            self._began_s = time.perf_counter()
        return super().send(fragment, delay)

    def _last_exchange(self) -> m.ExchangeTiming | None:
        if self._began_s is None:
            return None
        times = self._backend.exchange_times()
        spans = (self._began_s, times.arrived_s), (self._began_s, times.sent_s), (times.released_s, times.arrived_s)
        return m.ExchangeTiming(self._codec, *(max(0.0, end_s - start_s) for start_s, end_s in spans))

    def flush(self) -> bool:
        with self._meter.waiting():
            return super().flush()

    def rejoin(self) -> JoinResult | None:
        self._began_s = None
        return super().rejoin()

    def outer_settings(self) -> dict[str, Any]:
        plan = self._tuner.plan
        return overlapped_settings((self.version - plan.since) // len(self._fragments), plan.every) | {OUTER: True}
