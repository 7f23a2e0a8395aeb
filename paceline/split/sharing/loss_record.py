"""Record what the script's own loss contributes to a step, so that the machines can compare it before the update.

Every machine runs the script's code after the model's call, and each uses its own result for its share of the backward
pass. That code acts on the weights only through the gradients that it gives the model's outputs, so the record samples
those. Large outputs stay on one machine, which alone computes their gradients. For them, the record has the constants
and tensors that this machine's script has passed to each operation.
"""

import functools
import math
from collections.abc import Callable, Iterable, Sequence

import numpy as np
import torch
from msgspec import Struct
from torch import Tensor

from paceline.model.passes.trials import is_auditing
from paceline.split.sharing.lazy_tensor import LazyTensor, Origin, is_unfetched, origins_of

SAMPLED_ELEMENTS = 4096
PROJECTIONS = 4
"""A tensor is reduced to the norm of its sampled elements, and to so many sums of them with random weights."""

MAX_TENSORS = 64
MAX_NUMBERS = 256
"""A step's record ends after so many entries, which bounds the size of its message."""

TOLERANCE = 1e-3
LOW_PRECISION_TOLERANCE = 5e-2
"""The relative difference that rounding explains in a tensor. A loss may use the outputs of a frozen model."""

NUMBER_TOLERANCE = 1e-3


class LossSummary(Struct, array_like=True):
    """One machine's record of one step.

    Attributes:
        numbers: The constants of its operations.
        tensors: For each tensor, the norm of its sample and then the sums. One that this machine has skipped has none.
        has_half_precision: Whether any tensor had 16 bits or fewer.
    """

    numbers: list[float] = []
    tensors: list[list[float]] = []
    has_half_precision: bool = False

    def differs_from(self, other: LossSummary, tolerance: float) -> bool:
        """Return whether two machines have computed different losses. A value that is not finite is left out.

        >>> one = LossSummary([0.5], [[2.0, 1.0, -1.0, 2.0, 0.0]])
        >>> [one.differs_from(LossSummary([0.5], [[2.0, 1.0, -1.0, x, 0.0]]), 1e-3) for x in (2.001, 2.1)]
        [False, True]
        """
        if len(self.numbers) != len(other.numbers) or len(self.tensors) != len(other.tensors):
            return True
        for ours, theirs in zip(self.numbers, other.numbers, strict=True):
            if abs(ours - theirs) > NUMBER_TOLERANCE * max(abs(ours), abs(theirs)):
                return True
        pairs = [pair for pair in zip(self.tensors, other.tensors, strict=True) if all(pair)]
        for (our_norm, *our_sums), (their_norm, *their_sums) in pairs:
            if math.dist(our_sums, their_sums) > tolerance * max(our_norm, their_norm):
                return True
        return False


class LossRecord:
    """Collects a `LossSummary`. Adding waits for neither a device nor another machine.

    Attributes:
        is_on: Whether anything is recorded. Whoever sets it must call `take` in every step.
    """

    def __init__(self) -> None:
        self.is_on = False
        self._numbers: list[float] = []
        self._samples: list[Callable[[], Tensor | None]] = []
        self._is_comparable = True

    def add(self, values: Iterable[object]) -> None:
        """Record the numbers and tensors among `values`. All machines must add theirs in the same order."""
        if not self.is_on or is_auditing():
            return
        for value in values:
            if isinstance(value, Tensor):
                self._add_tensor(value)
            elif isinstance(value, int | float) and not isinstance(value, bool) and len(self._numbers) < MAX_NUMBERS:
                self._numbers.append(float(value))

    def _add_tensor(self, tensor: Tensor) -> None:
        if len(self._samples) == MAX_TENSORS or tensor.layout is not torch.strided or tensor.is_complex():
            return
        if not isinstance(tensor, LazyTensor):
            sample = _sample(tensor)
            self._samples.append(lambda: sample)
        elif tensor.elements.origin is not None and tensor.elements.origin.is_computed:
            self._add_tensor(tensor.held_here())  # A later sample would keep all of its values until then.
        elif not is_unfetched(tensor):
            self._samples.append(functools.partial(_sample_unless_skipped, tensor.reader(), origins_of(tensor)))

    def skip_step(self) -> None:
        """Leave this step out, because the machines have drawn different noise on purpose."""
        self._is_comparable = False

    def take(self) -> LossSummary | None:
        """Return the summary of this step, or None if there is nothing to compare. The next step starts afresh."""
        numbers = self._numbers
        samples = self._samples
        is_comparable = self._is_comparable
        self._numbers = []
        self._samples = []
        self._is_comparable = True
        if not (self.is_on and is_comparable):
            return None
        tensors = [read() for read in samples]
        has_half_precision = any(
            each is not None and each.is_floating_point() and each.itemsize < 4 for each in tensors
        )
        return LossSummary(numbers, [[] if each is None else _reduce(each) for each in tensors], has_half_precision)


def _sample_unless_skipped(read: Callable[[], Tensor], origins: Sequence[Origin]) -> Tensor | None:
    """A skipped call need not be made for a comparison, if another machine has made it with the same inputs."""
    skipped = [each for each in origins if not (each.has_arrived or each.is_computed)]
    return None if skipped and all(each.is_announced for each in skipped) else _sample(read())


def _sample(tensor: Tensor) -> Tensor:
    """Copy evenly spaced elements. An even stride would often visit only a few columns."""
    stride = tensor.numel() // SAMPLED_ELEMENTS | 1
    return tensor.detach().reshape(-1)[::stride][:SAMPLED_ELEMENTS].clone()


def _reduce(sample: Tensor) -> list[float]:
    values = sample.cpu().double().numpy()
    with np.errstate(invalid="ignore", over="ignore"):  # A mask or an overflow may have infinite elements.
        return [float(np.linalg.norm(values)), *(_projection()[:, : len(values)] @ values).tolist()]


@functools.cache
def _projection() -> np.ndarray:
    """Return weights under which two samples' sums are about as far apart as the samples are."""
    return np.random.default_rng(0).standard_normal((PROJECTIONS, SAMPLED_ELEMENTS)) / math.sqrt(PROJECTIONS)
