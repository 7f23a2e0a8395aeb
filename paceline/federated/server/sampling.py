"""Draw cohorts. Both functions keep the order of their candidates."""

from collections.abc import Sequence

import numpy as np


def fixed(candidates: Sequence[str], size: int, generator: np.random.Generator) -> list[str]:
    """Draw `size` clients without replacement. Return all if `size` is 0 or exceeds their number."""
    if not 0 < size < len(candidates):
        return list(candidates)
    return [candidates[index] for index in np.sort(generator.choice(len(candidates), size, replace=False)).tolist()]


def poisson(candidates: Sequence[str], rate: float, generator: np.random.Generator) -> list[str]:
    """Draw each client independently with probability `rate`. The result may be empty."""
    return [candidates[index] for index in np.flatnonzero(generator.random(len(candidates)) < rate).tolist()]
