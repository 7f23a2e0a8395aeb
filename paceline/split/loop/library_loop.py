"""What a split worker does for the loop of a library, such as Hugging Face's Trainer."""

from collections.abc import Sequence
from typing import Any

from paceline.model.passes.trials import is_auditing
from paceline.split.loop.step import SplitStepper
from paceline.train.library_loop import RunLoop


class SplitLoop(RunLoop):
    """Tells a pipeline how many passes a step has. See `LibraryLoop`."""

    _stepper: SplitStepper

    def expect_passes(self, count: int, batches: Sequence[Any] = ()) -> None:
        if self._context.model is not None and self._stepper.split.shared is not None:
            self._stepper.split.shared.gradients.expected_passes = count

    @property
    def is_in_trial(self) -> bool:
        return is_auditing()

    @property
    def has_deferred_gradients(self) -> bool:
        return self._context.model is not None and self._stepper.split.mesh.backlog.is_accumulating
