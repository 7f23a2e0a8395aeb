"""The local steps that `preset = "auto"` switches to, during which the last exchange completes in the background.

Each worker steps its own optimizer. Every few steps it sends a *model delta*: the difference between its weights and
the *anchor*, a copy of the model with the weights of the last exchange. The servers apply the average delta with an
*outer* optimizer, and answer with new weights. The run's coordinator sets the interval and the compression (the
*codec*) in a *plan*, which it may replace at any time. With an interval of 4:

    step 4   The worker *sends* its delta, and trains on.
    step 6   The answer has arrived. The worker *receives* it into the anchor, and *merges* it into the model.
    step 8   It sends the next delta. Only if the answer were still missing would it have to wait here.

`AutotunedExchange` calls `activate` once. At each `optimizer.step()`, the base class then takes the local step and
calls `synchronise`.
"""

import time
from collections import defaultdict
from collections.abc import Sequence
from typing import Any

from torch import nn
from torch.optim import Optimizer

from paceline.client.connection import Client
from paceline.config.local_sgd.outer_optimizer import overlapped_settings
from paceline.job import Job
from paceline.model.optimizers.outer_step import OUTER
from paceline.protocol import messages as m
from paceline.store.events.time_breakdown import Meter
from paceline.train.exchange.interfaces import Contribution, JoinResult, StepResult, SwitchableExchange
from paceline.workers.local_sgd.worker import Fragment, LocalSGD, LocalStepper
from paceline.workers.tuner_client import TunerClient


class OverlappedLocalSGD(LocalSGD):
    """Local SGD with the plan's interval and codec, which merges new weights as soon as they have arrived.

    The base class provides `send`, `receive_all` and `merge`. They move a *fragment*, a group of parameters that has
    its own outer optimizer, whose number is its `outer_index`.

    Args:
        job: The run's settings.
        client: The connection to the coordinator and the servers.
        meter: Adds up the time that this worker computes, sends and waits.
        backend: The exchange that has sent gradients so far, and carries the deltas from now on.
        stepper: Takes the local steps. If the model is split over devices, it steps their slices, and exchanges use a
            whole copy. Its `catch_up` then updates that copy, and `take_over` the slices. Otherwise they do nothing.
        tuner: Holds the newest plan, and reports timings.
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
        # The base class warns a script that edits the weights itself, because the outer momentum scales such edits.
        self._warns_of_edits = True
        self._exchange_began_s: float | None = None
        """The start of the last exchange, for the next report, or None if there is none to report."""

    def activate(self, model: nn.Module, optimizers: Sequence[Optimizer]) -> None:
        """Move the optimizer state from the servers into the script's optimizers, and exchange deltas from now on."""
        backend = self._backend
        plan = self._tuner.plan
        # `version` counts the servers' updates, and `since` is the one at which local steps began. If that was earlier,
        # the servers hold only the outer optimizer's state, so none is fetched.
        has_run_switched = backend.version > plan.since
        states = []
        for index, optimizer in enumerate(optimizers):
            states.append(optimizer.state if has_run_switched else backend.optimizer_state(index))
        backend.publish_edits()  # `_use_codec` requires that the servers have the script's own edits of the weights.
        for optimizer, state in zip(optimizers, states, strict=True):
            # An entry with the key `OUTER` is the outer optimizer's momentum, which the script's optimizer cannot use.
            inner_state = {parameter: entry for parameter, entry in state.items() if OUTER not in entry}
            optimizer.state = defaultdict(dict, inner_state)

        # `set_up` builds the anchor and the fragments. The anchor will replace the model in the backend, so its
        # half-precision weights are not widened to float32.
        self._outer_optimizers = self.set_up(model, optimizers, backend.spec, widen=False)
        self.steps[:] = backend.steps  # Each optimizer's step count continues.
        self._intervals = [self._planned_interval()] * len(self._outer_optimizers)
        """For each fragment, the number of steps from its last exchange to its next."""
        self._use_codec(plan.codec)
        self._stepper.take_over()

    def _planned_interval(self) -> int:
        """Return this worker's steps between two exchanges. A plan may give faster workers more than the others."""
        plan = self._tuner.plan
        return plan.intervals.get(self._client.rank, plan.every)

    def _use_codec(self, codec: str) -> None:
        """Make the backend exchange the anchor's deltas with this codec. No exchange may be in flight."""
        self._codec = codec
        self._backend.exchange_deltas(self._model.anchor, self._outer_optimizers, codec)

    def synchronise(self, contribution: Contribution, fragments: Sequence[Fragment]) -> StepResult | None:
        """After a local step, merge the new weights that have arrived, and send the fragments that are due."""
        result = None
        for fragment in fragments:
            fragment.steps += 1
            is_due = fragment.steps >= self._intervals[fragment.outer_index]
            awaits_merge = fragment.merge_at is not None  # The base class sets it in `send`, and clears it in `merge`.
            if awaits_merge and (self._has_answer(fragment) or is_due):
                result = self.merge(fragment)  # It waits if the answer is still missing.
            if is_due:
                self._finish_exchange()  # Plans arrive with answers, so all workers now know the same one.
                every = self._planned_interval()
                delay = every if every > 1 else 0  # With an exchange at every step, the worker waits for each answer.
                result = self.send(fragment, delay) or result
        return result

    def _has_answer(self, fragment: Fragment) -> bool:
        """Return whether a fragment that awaits its merge can be merged without waiting."""
        is_in_anchor = not fragment.is_sent  # `receive_all` clears this flag when it takes the answer.
        return is_in_anchor or self._backend.has_arrived(fragment.outer_index)

    def _finish_exchange(self) -> None:
        """Wait until the anchor holds the answer to the exchange in flight. A second call finds nothing to do."""
        self._stepper.catch_up()
        self.receive_all()

    def send(self, fragment: Fragment, delay: int = 0) -> StepResult | None:
        """Report the previous exchange, and start the next by the newest plan.

        Args:
            fragment: The parameters whose delta is sent.
            delay: The most steps that the worker takes before it merges the answer. With 0, it waits for it here.
        """
        # The previous exchange must be over before it is reported or the codec changes. `synchronise` has seen to that,
        # but `flush` calls this method too.
        self._finish_exchange()
        is_timed = fragment.optimizer_index == self._tuner.optimizer_index  # The tuner follows only one optimizer.
        if is_timed:
            self._tuner.report(self._last_exchange())
        self._intervals[fragment.outer_index] = self._planned_interval()
        has_new_codec = self._tuner.plan.codec != self._codec
        if has_new_codec:
            self._backend.publish_edits()
            self._use_codec(self._tuner.plan.codec)

        if is_timed:
            self._exchange_began_s = time.perf_counter()
        elif has_new_codec:  # The timed optimizer's last exchange must not be reported under the new codec.
            self._exchange_began_s = None
        return super().send(fragment, delay)

    def _last_exchange(self) -> m.ExchangeTiming | None:
        if self._exchange_began_s is None:
            return None
        times = self._backend.exchange_times()  # The servers have "released" an answer once it is ready to download.
        return m.ExchangeTiming(
            codec=self._codec,
            total_s=max(0.0, times.arrived_s - self._exchange_began_s),
            send_s=max(0.0, times.sent_s - self._exchange_began_s),
            download_s=max(0.0, times.arrived_s - times.released_s),
        )

    def flush(self) -> bool:
        """Exchange all steps that have not been sent yet. That time counts as waiting, and not as computation."""
        with self._meter.waiting():
            return super().flush()

    def rejoin(self) -> JoinResult | None:
        """Enter the run again after a timeout, which has broken off the last exchange."""
        self._exchange_began_s = None
        return super().rejoin()

    def outer_settings(self) -> dict[str, Any]:
        """Return the outer step's hyperparameters. `OUTER` makes the servers take it in place of the script's step."""
        plan = self._tuner.plan
        exchanges = (self.version - plan.since) // len(self._fragments)  # Each fragment's update is one version.
        return overlapped_settings(exchanges, plan.every) | {OUTER: True}
