"""The checkpointer of machines. If their number may change, the leader also copies its state before every step.

With that copy, `StepStarts` can write a checkpoint after another machine was lost.
"""

import contextlib
import functools
import time
from collections.abc import Callable, Sequence, Sized
from typing import Any

from torch.optim import Optimizer

from paceline.job import Job
from paceline.machines.exchange.step_start import StepStarts
from paceline.machines.exchange.worker import MachinesExchange
from paceline.model.serialization.state_dicts import EncodedState
from paceline.protocol import messages as m
from paceline.split.loop.checkpointer import SplitCheckpointer
from paceline.split.loop.client import SplitClient
from paceline.split.loop.worker_state import SplitWorkerState
from paceline.train.exchange.interfaces import Exchange
from paceline.train.resume.checkpointer import keep_nothing
from paceline.train.resume.components import ERROR_FEEDBACK


class MachinesCheckpointer(SplitCheckpointer):
    """All machines must also call `copy_step_start` together."""

    _client: SplitClient
    _step_starts: StepStarts | None = None
    """Only a range of `machines` has them."""

    def attach(self, exchange: Exchange, optimizers: Sequence[Optimizer], job: Job, has_loader: bool) -> None:
        super().attach(exchange, optimizers, job, has_loader)
        if job.has_elastic_machines:
            assert isinstance(exchange, MachinesExchange)
            if self._step_starts is None:
                self._step_starts = StepStarts(self._client, self._offer_step_start)
            self._step_starts.attach(exchange)

    def copy_step_start(self, position: Callable[[], Any], loader: Sized, drawn: int) -> Callable[[], None]:
        step_starts = self._step_starts
        if step_starts is None or self._mesh.size == 1 or self._replay.is_active or self.refusal:
            return keep_nothing
        start = step_starts.copy(lambda: self._own_state_dict(position()))
        if start is None:
            return keep_nothing
        with contextlib.suppress(TypeError):  # The loader may have no length.
            # If a batch is sure to follow, the copy counts at once. A due snapshot comes before that batch, and would
            # wait for a lost machine.
            if drawn < len(loader):
                step_starts.keep(start)
                return keep_nothing
        return functools.partial(step_starts.keep, start)

    def _state_dict(self, position: Any) -> dict[str, Any]:
        self._mesh.closing_audits.catch_up(True)  # A checkpoint holds only the agreed weights.
        return super()._state_dict(position)

    def _own_state_dict(self, position: Any) -> dict[str, Any]:
        """Return this rank's state. It leaves out the error feedback, which is as large as the gradients."""
        state = self._components.state_dict(position)
        for name in ERROR_FEEDBACK:
            state["parts"].pop(name, None)
        return state

    def _on_due(self, server: int, message: m.CheckpointDue, payload: memoryview) -> None:
        super()._on_due(server, message, payload)
        if message.alone and self._step_starts is not None:
            self._capture_began_s = time.monotonic()
            self._step_starts.save_alone(message.number)

    def _offer_step_start(self, state: EncodedState, stages: m.CheckpointSaved) -> None:
        self._offer(self._capture(state, stages), edits=0.0)


class MachinesWorkerState(SplitWorkerState):
    """The state of a split worker, with the machines' checkpointer."""

    _checkpointer_class = MachinesCheckpointer
