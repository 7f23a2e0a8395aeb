"""Follow how far a script's loop has come. Only lengths that the script, a library or a loader has stated are used."""

from collections.abc import Iterator

from paceline.store.events.event_types import Position


class LoopProgress:
    """Collects what a worker's loops and loader know. They all restore their own positions on resume.

    Attributes:
        stated_steps: The number given to `worker.expect_steps` for this training phase, or 0.
        library_step: The number of a library's current step, from 1, and its total.
    """

    def __init__(self) -> None:
        self.stated_steps = 0
        self.library_step: tuple[int, int] | None = None
        self._epoch: tuple[int, int] | None = None
        """The number of the current iteration of `worker.epochs`, from 1, and its total."""
        self._step: tuple[int, int] | None = None
        """The same for `worker.steps`."""
        self._batch: Position | None = None
        self._share = 0.0
        self._has_stepped = False

    def on_batch(self, epoch: int, share: float | None, is_common: bool = False) -> None:
        """Record that the loop gets a batch, which completes a `share` of the loader's epoch if that has a length."""
        self._batch = Position("epoch", epoch + 1, 0, share and round(min(share, 1.0), 7), is_common)

    def expect(self, steps: int) -> None:
        self.stated_steps = steps
        self._has_stepped = False

    def epochs(self, epochs: range) -> Iterator[int]:
        """Yield the iterations of `worker.epochs`. A loop within another counted loop says nothing about the run."""
        if self._epoch or self._step:
            yield from epochs
            return
        try:
            for number, epoch in enumerate(epochs, 1):
                self._epoch = (number, len(epochs))
                self._batch = None
                self._share = 0.0
                yield epoch
        finally:
            self._epoch = None

    def steps(self, steps: range, remaining: Iterator[int]) -> Iterator[int]:
        """Yield the `remaining` iterations of `worker.steps`."""
        try:
            for step in remaining:
                self._step = steps.index(step) + 1, len(steps)
                yield step
        finally:
            self._step = None

    def after_step(self, steps: int) -> Position | None:
        """Return the position after an optimizer step. `steps` is their number in this training phase."""
        self._has_stepped = True
        if self.library_step is not None:
            return Position("step", *self.library_step)
        if steps <= self.stated_steps:
            return Position("step", steps, self.stated_steps)
        if self._epoch is None:
            return Position("step", *self._step) if self._step else self._batch
        batch = self._batch or Position("epoch", 0, 0, None)
        share = round(self._step[0] / self._step[1], 7) if self._step else batch.share
        self._share = max(self._share, share or 0.0)  # An iteration may make several passes.
        return Position("epoch", *self._epoch, share and self._share, batch.is_common and not self._step)

    def after_epoch(self) -> Position | None:
        """Return the position at the end of an iteration of `worker.epochs`, unless another loop describes the run."""
        if self._epoch is None or self._step or self.library_step or self.stated_steps:
            return None
        return Position("epoch", *self._epoch, 1.0, self._batch is not None and self._batch.is_common)

    def begin_phase(self) -> None:
        """Forget the training phase that has ended. A length that was stated after its last step is the next one's."""
        self.stated_steps = 0 if self._has_stepped else self.stated_steps
        self.library_step = self._batch = None
