"""A worker's side of `preset = "auto"`: start synchronously, and switch to local steps if the coordinator says so."""

from __future__ import annotations

import functools
from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import Any

from torch import nn
from torch.optim import Optimizer

from paceline.artifacts.events.time_breakdown import Meter
from paceline.config.local_sgd.outer_optimizer import overlapped_settings
from paceline.exchange.client.connection import Client
from paceline.exchange.interfaces import Contribution, Exchange, JoinResult, StepResult, SwitchableExchange
from paceline.exchange.local_sgd.worker import Fragment, LocalSGD, LocalStepper
from paceline.job import Job
from paceline.log import notice
from paceline.model.optimizers.outer_step import OUTER
from paceline.protocol import messages as m


class TunerClient:
    """Reports this worker's timings to the coordinator, and holds the newest `plan` that came back."""

    def __init__(self, client: Client, meter: Meter) -> None:
        self.plan = m.SyncPlan()
        self._has_plan = False
        self._client = client
        self._meter = meter
        self._reported = m.Timing(0, 0.0, 0.0)
        client.route(m.SyncPlan, self._receive, lambda: None)

    def _receive(self, _: int, plan: m.SyncPlan, __: memoryview) -> None:
        self.plan, self._has_plan = plan, True

    def report(self, run_steps: int) -> None:
        """Send the times since the last report. The first call of a run waits for a plan."""
        meter, last = self._meter, self._reported
        steps = int(meter.totals["steps"]) + 1
        now = self._reported = m.Timing(steps, meter.seconds("compute_s"), meter.seconds("send_s", "wait_s"))
        if not self.plan.is_final:
            spent = max(now.compute_s - last.compute_s, 1e-9), max(now.blocked_s - last.blocked_s, 0.0)
            self._client.send(m.Timing(max(1, steps - last.steps), *spent, run_steps))
        if not self._has_plan:
            self._client.wait(lambda: self._has_plan)


class AutotunedExchange:
    """An `Exchange` that forwards to `backend` first, and to `OverlappedLocalSGD` over it after the switch."""

    def __init__(
        self, job: Job, client: Client, meter: Meter, backend: SwitchableExchange, stepper: LocalStepper
    ) -> None:
        self._rank = client.rank
        self._tuner = TunerClient(client, meter)
        self._backend = backend
        self._local = OverlappedLocalSGD(job, client, meter, backend, stepper, self._tuner)
        self._active: Exchange = backend

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._active, name)
        return functools.partial(self._forward, name) if callable(found) else found

    def _forward(self, method: str, /, *args: Any, **kwargs: Any) -> Any:
        """Look the method up at each call, because callers keep bound methods across the switch."""
        return getattr(self._active, method)(*args, **kwargs)

    def for_optimizers(self, model: nn.Module, optimizers: Sequence[Optimizer]) -> AutotunedExchange | Exchange:
        exchange = self._backend.for_optimizers(model, optimizers)
        if exchange is self._backend:
            return self
        if self._rank == 0:
            notice(
                "auto: synchronous training, because only torch.optim optimizers can switch to local steps "
                "during a run. On a slow link, replace the preset with a fixed interval such as every = 16"
            )
        return exchange

    def join(
        self, model: nn.Module, optimizers: Sequence[Optimizer], data: m.DataSpec, expected_weight: Callable[[], float]
    ) -> JoinResult:
        self._model, self._optimizers = model, optimizers
        result = self._backend.join(model, optimizers, data, expected_weight)
        self._follow_plan()
        return result

    def contribute(self, contribution: Contribution) -> StepResult:
        if self._active is self._backend:
            self._tuner.report(contribution.of)
            self._follow_plan()
        result = self._active.contribute(contribution)
        if self._follow_plan():
            self._backend.steps[contribution.part] += 1  # the worker counts this step on the new exchange only
        return result

    def _follow_plan(self) -> bool:
        """Return True if this call switched to local steps."""
        if self._active is self._local:
            return False
        plan = self._tuner.plan
        if not plan.is_local:
            # A gradient that left during backward would be mistaken for the first model delta after a switch.
            self._backend.allow_early_push(plan.is_final)
            return False
        self._local.activate(self._model, self._optimizers)
        self._active = self._local
        return True


class OverlappedLocalSGD(LocalSGD):
    """Local steps at the coordinator's interval. New weights are merged as soon as they have arrived, so a worker only
    waits if they are still missing when its next exchange is due."""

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
        outers = self.set_up(model, optimizers, backend.spec, widen=False)
        self.steps[:] = backend.steps
        self._intervals = [plan.every] * len(outers)
        backend.exchange_deltas(self._model.anchor, outers, plan.codec)
        self._stepper.take_over()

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
                self._intervals[fragment.outer_index] = every = self._tuner.plan.every
                if fragment.outer_index == 0:
                    self._tuner.report(contribution.of)
                self.send(fragment, every)
        return result

    def outer_settings(self) -> dict[str, Any]:
        plan = self._tuner.plan
        return overlapped_settings((self.version - plan.since) // len(self._fragments), plan.every) | {OUTER: True}
