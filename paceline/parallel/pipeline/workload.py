"""One request to the pipeline: a function that calls the model, and the batch to run it on."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from typing import Any

from paceline.errors import ScriptError
from paceline.parallel.pipeline.micro_batches import take_rows


@dataclass
class Workload:
    """A call of the model in the plain loop, or of a loss function under `Pipeline.backward`."""

    function: Callable[[Any], Any]
    batch: Any
    is_loss: bool = False
    weight: Callable[[Any], Any] | None = None
    parts: list[slice] = field(default_factory=list)
    """The rows of each micro-batch, once the ranks have agreed on their number."""
    seed: int = 0

    def weigh(self, batched: Collection[int], rows: slice) -> float:
        """Return the number of examples or tokens that a micro-batch's loss is a mean of."""
        if self.weight is None:
            return rows.stop - rows.start
        weight = float(self.weight(take_rows(self.batch, batched, rows)))
        if not 0 <= weight < math.inf:
            raise ScriptError(f"the weight of a micro-batch is {weight}", "return a finite count, 0 or more")
        return weight
