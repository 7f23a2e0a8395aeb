"""One optimizer step of a split worker."""

from __future__ import annotations

import dataclasses

from paceline.exchange.interfaces import Contribution
from paceline.parallel.split_model import SplitModel
from paceline.split_worker.exchange.worker import SplitExchange
from paceline.split_worker.loop.in_flight_batches import SplitInFlightBatches
from paceline.split_worker.loop.timeline import record_timeline
from paceline.train.step import Stepper


class SplitStepper(Stepper):
    """Checks that the ranks make the same step. `prepare` sets `split`."""

    split: SplitModel
    _in_flight: SplitInFlightBatches

    def step(self, optimizer_index: int, skipped: bool = False) -> None:
        calls = self._in_flight.model_calls
        place = f"step() of optimizer {optimizer_index}" if optimizer_index else "optimizer.step()"
        exchange, inspection = self._context.exchange, None
        assert isinstance(exchange, SplitExchange)
        if self._job.machines > 1 and not self._is_accumulating:  # The gradients are final, and this saves a wait.
            self.split.finish_gradients()
            inspection = exchange.inspect(optimizer_index)
        inputs, skips, inspections = zip(*self._in_flight.pool(place, [calls.inputs, skipped, inspection]), strict=True)
        exchange.inspections = () if inspection is None else inspections
        calls.on_step(inputs)
        self.split.finish_gradients()
        if self.split.pipeline is not None:
            record_timeline(self.split.pipeline.take_spans(), self.split.mesh, self._context.log, self.count)
        super().step(optimizer_index, any(skips))

    def _build_contribution(self, optimizer_index: int, weight: float) -> Contribution | None:
        """Leave accumulated gradients in `.grad`, where the exchange reads them. A joint clip applies its own limit."""
        if (contribution := super()._build_contribution(optimizer_index, weight)) is None:
            return None
        window = self.windows[optimizer_index]
        for name, gradient in (contribution.gradients or {}).items():
            window.parameters[name].grad = gradient.to(window.parameters[name].dtype)
        return dataclasses.replace(contribution, gradients=None, max_norm=None if window.joint else window.max_norm)
