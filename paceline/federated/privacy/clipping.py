"""Bound one client's influence on a round's sum."""

import numpy as np

from paceline.federated.settings import Settings
from paceline.federated.update_layout import UpdateLayout


def clip(vector: np.ndarray, layout: UpdateLayout, settings: Settings) -> np.ndarray:
    """Scale a finite update's parameters to an L2 norm of at most `clip_norm`, in place. Buffers do not count."""
    values = vector[: layout.buffers_start]
    if settings.clip_norm and (largest := np.abs(values).max(initial=0.0)):
        scaled = values / largest  # The squares of the values themselves can overflow.
        if (allowed := settings.clip_norm / np.linalg.norm(scaled)) < largest:
            np.multiply(scaled, allowed, out=values)
    return vector
