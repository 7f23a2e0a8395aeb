"""A library's loop on `machines`, where the program may guard code for its main process, and outlive the others."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any, TypeVar

from paceline.parallel.link_mesh import LinkMesh
from paceline.parallel.meetings import Phase
from paceline.parallel.turns.evaluation import EvaluationInTurns
from paceline.split_worker.loop.in_flight_batches import SplitInFlightBatches
from paceline.split_worker.loop.step import SplitStepper
from paceline.train.context import WorkerContext
from paceline.train.library_loop import RunLoop

Result = TypeVar("Result")


class MachinesLoop(RunLoop):
    """Adds the solo calls of `parallel/solo/`. Inside one, this machine acts as the only process."""

    _stepper: SplitStepper
    _in_flight: SplitInFlightBatches

    def __init__(self, context: WorkerContext, stepper: SplitStepper, mesh: LinkMesh) -> None:
        super().__init__(context, stepper, rank=0, world=1)
        self._meetings = mesh.meetings
        self._in_flight.always_sends_random_states = context.job.main_process == "first"

    def begin_training(self) -> None:
        self._meetings.enable()
        self._continue_training()

    def begin_epoch(self) -> None:
        self._continue_training()
        self._in_flight.share_random_states()

    def _continue_training(self) -> None:
        self._meetings.phase = Phase.TRAINING
        if self._context.model is not None:
            self._stepper.split.check_has_stages("more training")

    def end_training(self, is_certain: bool) -> None:
        if self._stepper.count:
            self._meetings.phase = Phase.OVER if is_certain else Phase.PAUSED

    @property
    def has_only_copy(self) -> bool:
        shared = None if self._context.model is None else self._stepper.split.shared
        return shared is None or not shared.placement.sharers

    def expect_examples(self, examples: int | None) -> None:
        super().expect_examples(examples)
        self._meetings.is_in_batch = examples is not None

    def maybe_solo(self, name: str, function: Callable[[], Result], can_repeat: bool = True) -> Result:
        return self._meetings.run(name, function, can_repeat)

    def align(self, batch: Any) -> Any:
        return batch if self._meetings.is_solo else super().align(batch)

    def from_all_ranks(self, value: Any) -> list[Any]:
        if self._meetings.is_solo:
            return [value]
        return self._meetings.surviving(functools.partial(super().from_all_ranks, value))

    def from_leader(self, value: Any) -> Any:
        return value if self._meetings.is_solo else super().from_leader(value)

    def share_evaluation(self) -> EvaluationInTurns | None:
        return None if self._meetings.is_solo else super().share_evaluation()
