"""A worker's side of `preset = "auto"`: report timings, and follow the coordinator's plan.

A run with this preset starts by averaging gradients at every step, on parameter servers. The *coordinator*, which
directs the run, answers the workers' timings with *plans*. If averaging takes too long, a plan switches to *local
steps* (local SGD). Each worker then steps its own optimizer, and every few steps sends a *model delta*, the change of
its weights since the last exchange. Later plans change that interval and the compression, but never switch back.

`AutotunedExchange` is what `optimizer.step()` calls, through `contribute`, and it makes the switch. It uses:

- `TunerClient`, which times the steps and receives the plans. `protocol/autotune/` makes them.
- `OverlappedLocalSGD`, which takes the steps after the switch.
"""

import functools
from collections.abc import Callable, Sequence
from typing import Any

from torch import nn
from torch.optim import Optimizer

from paceline.client.connection import Client
from paceline.job import Job
from paceline.protocol import messages as m
from paceline.store.events.time_breakdown import Meter
from paceline.train.exchange.interfaces import Contribution, Exchange, JoinResult, StepResult, SwitchableExchange
from paceline.workers.local_sgd.overlapped import OverlappedLocalSGD
from paceline.workers.local_sgd.worker import LocalStepper
from paceline.workers.tuner_client import TunerClient


class AutotunedExchange:
    """Stands in for an `Exchange`, the object through which a worker sends gradients and receives weights.

    It forwards all calls to the active exchange. That is `backend` at first, and after the switch an
    `OverlappedLocalSGD` that sends its deltas through `backend`. A backend that is no `SwitchableExchange` stays
    synchronous, and only its timings are reported.

    Args:
        job: The run's settings.
        client: The connection to the coordinator and the servers.
        meter: Adds up the time that this worker computes, sends and waits.
        backend: The exchange that averages gradients.
        stepper: Takes the local steps after the switch.
    """

    def __init__(self, job: Job, client: Client, meter: Meter, backend: Exchange, stepper: LocalStepper) -> None:
        self._tuner = TunerClient(job, client, meter)
        self._make_local = functools.partial(OverlappedLocalSGD, job, client, meter, stepper=stepper, tuner=self._tuner)
        self._backend = backend
        self._active = backend

    @property
    def _has_switched(self) -> bool:
        return self._active is not self._backend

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
        # At the very first step, `count_step` also reports the timing and blocks until the first plan has arrived.
        needs_report = self._tuner.count_step(contribution)
        if not self._has_switched:  # After the switch, `OverlappedLocalSGD` reports at each of its exchanges.
            if needs_report:
                self._tuner.report()
            self._follow_plan()  # The first plan may already call for local steps.

        is_gradient_step = not self._has_switched
        result = self._active.contribute(contribution)
        # Later plans arrive with an update that all workers wait for, so all of them switch after the same step.
        self._follow_plan()
        if is_gradient_step and self._has_switched:
            self._count_last_gradient_step(optimizer_index=contribution.part)
        return result

    def _count_last_gradient_step(self, optimizer_index: int) -> None:
        """Advance the backend's `steps`, which the caller does after each step, but only for the active exchange.

        Both counts are needed. The active one counts the script's steps. The backend numbers its messages by its own,
        so without this, the first model delta would get the number of the last gradient.
        """
        self._backend.steps[optimizer_index] += 1

    def _follow_plan(self) -> None:
        """Switch to local steps if the newest plan calls for them."""
        backend = self._backend
        plan = self._tuner.plan
        if self._has_switched or not isinstance(backend, SwitchableExchange):
            return
        if not plan.is_local:
            # An early push sends gradients while backward still runs. After a switch, the servers would mistake them
            # for the first model delta.
            backend.allow_early_push(not plan.may_switch_next)
            return
        local = self._make_local(backend)
        local.activate(self._model, self._optimizers)
        self._active = local
