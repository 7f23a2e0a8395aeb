"""The arithmetic of clipping by norm, which the coordinator shares with the workers."""

import math
from typing import Any

NORM_EPSILON = 1e-6
"""`torch.nn.utils.clip_grad_norm_` adds this to the norm before it divides."""


def clip_factor(max_norm: float, norm: Any, if_nan: float = 1.0) -> float:
    """Return the factor, at most 1, that limits gradients of this `norm` to `max_norm`.

    Args:
        max_norm: The limit.
        norm: A float, or a scalar tensor, in whose precision the factor is then computed.
        if_nan: The result if the quotient is not a number.

    >>> round(clip_factor(1.0, 4.0), 6), clip_factor(1.0, 0.5), clip_factor(1.0, math.nan, if_nan=0.0)
    (0.25, 1.0, 0.0)
    """
    factor = float(max_norm / (norm + NORM_EPSILON))
    return if_nan if math.isnan(factor) else min(factor, 1.0)
