"""Run a pipeline on a few rows for an audit of its gradients: in two micro-batches, and in one.

Both runs pass through the stages, so no rank needs another's weights, and a model of any size can be audited.
"""

import dataclasses
from collections.abc import Callable
from typing import Any

from torch import Tensor

from paceline.errors import ModelError, PacelineError
from paceline.model import trees
from paceline.model.passes.micro_batches import Workload, take_rows
from paceline.split.audit.gradients import Recorder, Rehearsal
from paceline.split.pipeline import plain_loop
from paceline.split.pipeline.plan import Plan
from paceline.split.pipeline.probe import small_samples
from paceline.split.pipeline.schedule import Task
from paceline.split.pipeline.stages import StageRunner
from paceline.split.sharing.delays import nodes_of
from paceline.split.sharing.shared_model import SharedModel

Objective = Callable[[int, Tensor], Tensor]

FAILED = "failed"
"""A stage sends this in place of activations or gradients after an error, so that no other stage waits."""


class PipelineRehearsal(Rehearsal):
    """Leaves out the code after the last unit in the plain loop, because that runs on the whole batch anyway."""

    def __init__(self, shared: SharedModel, work: Workload, plan: Plan) -> None:
        self.module = shared.model
        self.function = work.function
        self._shared = shared
        self._plan = plan
        self._parts = small_samples(work)
        self._work = dataclasses.replace(
            work, batch=take_rows(work.batch, plan.batched, slice(0, self._parts[-1].stop))
        )

    def run_shared(self, recorder: Recorder) -> None:
        self._run(self._parts, recorder)

    def run_plainly(self, recorder: Recorder) -> None:
        self._run([slice(0, self._parts[-1].stop)], recorder)

    def _run(self, parts: list[slice], recorder: Recorder) -> None:
        work = dataclasses.replace(self._work, batch=trees.detach(self._work.batch), parts=parts)
        recorder.watch_inputs(work.batch)
        objective = self._objective(work, recorder.scale) if work.is_loss else None
        runner = _Runner(recorder, work, self._plan, self._shared, objective)
        runner.run("forward")
        if not work.is_loss:
            runner.attempt(runner.set_output_gradients)
        runner.run("backward")
        if runner.error is not None:
            raise runner.error

    def _objective(self, work: Workload, scale: float) -> Objective:
        weights = [work.weigh(self._plan.batched, rows) for rows in work.parts]
        return lambda index, loss: loss * (scale * weights[index] / (sum(weights) or 1))


class _Runner(StageRunner):
    """Follows the schedule to its end, even after an error.

    Attributes:
        error: The first one on this rank.
    """

    def __init__(
        self, recorder: Recorder, work: Workload, plan: Plan, shared: SharedModel, objective: Objective | None
    ) -> None:
        super().__init__(shared, work, plan, lambda _: None, objective)
        self.error: Exception | None = None
        self._recorder = recorder
        self._has_failed = False

    def attempt(self, function: Callable[[], Any]) -> Any:
        """Return the function's result, or `FAILED` once any stage has failed."""
        if self._has_failed:
            return FAILED
        try:
            return function()
        except Exception as error:
            if isinstance(error, PacelineError) and not isinstance(error, ModelError):
                raise  # The run itself has failed.
            self.error = error
            self._has_failed = True
            return FAILED

    def set_output_gradients(self) -> None:
        layout = plain_loop.gradient_layout(self)
        outputs = trees.differentiable(plain_loop.join_results(self))
        gradients = [self._recorder.output_gradient(index, each) for index, each in enumerate(outputs)]
        plain_loop.set_gradients(self, layout, gradients)

    def replay(self, batch: Any, micro_batch: int, known: list[Any], stop: int | None) -> Any:
        """Give all micro-batches one seed, so that they agree on a number that Python draws for the whole call."""
        inputs = nodes_of(trees.differentiable((batch, known)))
        output = super().replay(batch, 0, known, stop)
        self._recorder.shield(trees.differentiable(output), inputs)
        return output

    def _compute(self, task: Task, received: Any) -> Any:
        self._has_failed |= isinstance(received, str)
        compute = super()._compute
        return self.attempt(lambda: compute(task, received))
