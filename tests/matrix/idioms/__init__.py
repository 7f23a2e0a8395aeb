"""The corpus. A new idiom is one subclass of `Idiom` in any of these modules."""

from tests.matrix.idioms import (
    averages,
    batches,
    compression,
    evaluation,
    gradients,
    losses,
    optimizers,
    schedules,
    steps,
    weights,
)

KINDS = (weights, gradients, averages, schedules, steps, batches, losses, optimizers, evaluation, compression)
